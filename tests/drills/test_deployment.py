"""Drills that follow the remedies' commands for a deployment."""

import json
import shutil
import ssl
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from http.client import HTTPSConnection

import pytest

from shardraft.admin.health.verdict import Finding
from shardraft.cli.main import run
from shardraft.errors import ShardraftError
from shardraft.tls.authority import Authority
from tests.drills.deployed_site import DeployedSite
from tests.drills.drill import await_findings, cleared, commands_in, drill, reported
from tests.drills.test_hosts import diverge
from tests.drills.test_learners import await_parts, hanging

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    site = DeployedSite(tmp_path)
    yield site
    site.destroy()


@drill("host-unreachable", "replicas-missing")
def test_a_dead_machine_is_replaced(site):
    site.found()
    site.erase(3)
    finding = site.reported("host-unreachable", "replace each machine")
    site.follow(site.reported("replicas-missing", finding.remedy), new="127.0.0.4", case="gone for good")
    site.cleared("host-unreachable", "replicas-missing")
    assert not (site.directory / "prod/127.0.0.3").exists()
    site.kill(1)
    site.check_writes()


@drill("host-unreachable")
def test_a_machine_that_has_lost_its_data_rejoins(site):
    site.found()
    site.erase(3)
    site.follow(site.reported("host-unreachable", "127.0.0.3 --rejoin"), case="if only its data is lost")
    site.cleared("host-unreachable")
    site.kill(1)
    site.check_writes()


@drill("too-few-voters", "host-unreachable")
def test_machines_are_added_and_one_without_voters_is_removed(site):
    site.found(hosts=1)
    finding = site.reported("too-few-voters", "add each machine", can_stop=1)
    site.run("plan", "--off")
    site.follow(finding, new="127.0.0.2")
    site.kill(2)
    site.follow(site.reported("host-unreachable", "if the whole machine is gone"))
    site.cleared("host-unreachable")
    site.run("plan", "--on")
    for address in ("127.0.0.3", "127.0.0.4"):
        site.follow(finding, new=address)
    site.cleared("too-few-voters", can_stop=1)


@drill("host-unreachable")
def test_a_founder_that_has_not_started_is_rolled_out(site):
    site.describe(hosts=3)
    site.deploy("rollout", "prod", "127.0.0.1", "127.0.0.2", "--found")
    finding = site.reported("host-unreachable", "with the same peers")
    assert "founder 3 has not started" in finding.reason
    site.follow(finding, case="to start it")
    site.cleared("host-unreachable")
    with site.router() as router:
        router.lock("job", ttl_seconds=60).acquire().release()


@drill("ca-mismatch", "revocation-list-outdated")
def test_a_missed_revocation_and_the_last_step_of_a_ca_rotation_are_rolled_out(site):
    site.found()
    site.deploy("update", "prod", "--client=shop")
    assert run(["certificates", "revoke", "--dir=prod/ca", "shop"]) == 0
    site.deploy("update", "prod")
    site.follow(site.reported("revocation-list-outdated", "deploy rollout"))
    site.cleared("revocation-list-outdated")
    leaked = shutil.copytree(site.certificates, site.directory / "leaked")
    for step in ("start", "switch"):
        site.deploy("update", "prod", f"--rotate-ca={step}")
        site.deploy("rollout", "prod")
        await_findings(site.findings, lambda found: not any(each.code == "ca-mismatch" for each in found))
    shutil.copy(site.certificates / "ca.crt", leaked)

    def admits_the_former_ca():
        try:
            with site.router(certificates=leaked, timeout_seconds=3) as router:
                return hasattr(router.status_of(site.endpoints[2]), "shards")
        except ShardraftError:
            return False

    site.deploy("update", "prod", "--rotate-ca=finish")
    site.deploy("rollout", "prod", "127.0.0.1", "127.0.0.2")
    found = await_findings(site.findings, lambda found: ("ca-mismatch", (3,)) in [(f.code, f.hosts) for f in found])
    # Only host 3 lacks a list, that of the new CA. The others must not be told to copy the former one.
    assert {each.hosts for each in found if each.code == "revocation-list-outdated"} == {(3,)}
    site.wait(admits_the_former_ca)
    site.follow(site.reported("ca-mismatch", "complete the current step"))
    site.cleared("ca-mismatch")
    assert not admits_the_former_ca()


@drill("certificate")
def test_an_expiring_certificate_is_renewed(site):
    site.found(hosts=1)
    authority = Authority(site.directory / "prod/ca")
    expiring = authority.issue("host-1", "host", host=1, begins=datetime.now(UTC) - timedelta(360))
    for copy in ("prod", "machines"):
        shutil.copytree(expiring, site.directory / copy / "127.0.0.1/host-1", dirs_exist_ok=True)
    site.follow(site.reported("certificate", "--renew all"), case="renew them")
    site.cleared("certificate")


@drill("certificate")
def test_an_expiring_ca_is_replaced(site):
    site.describe(hosts=1)
    authority, begins = Authority(site.directory / "prod/ca"), datetime.now(UTC) - timedelta(3640)
    expiring = Authority.create(site.directory / "expiring", authority.cluster, begins=begins, renews=authority)
    for trusted in site.directory.glob("prod/**/ca.crt"):
        shutil.copy(expiring.folder / "ca.crt", trusted)
    site.deploy("update", "prod")
    site.deploy("rollout", "prod", "--found")
    site.write()
    site.follow(site.reported("certificate", "in three steps"), case="if the CA itself expires")
    site.deploy("rollout", "prod")
    for step in ("switch", "finish"):
        site.wait(lambda step=step: run(["deploy", "update", "prod", f"--rotate-ca={step}"]) == 0)
        site.deploy("rollout", "prod")
    site.cleared("certificate")


@drill("connections-low")
def test_a_limit_is_raised(site):
    site.configure(connections_max=20)
    site.found(hosts=1)
    with ExitStack() as stack:
        routers = [stack.enter_context(site.router()) for _ in range(16)]
        assert all(router.get(b"0") for router in routers)
        finding = site.reported("connections-low", "change the setting in the machine's directory")
        site.change_settings("127.0.0.1", "limits.connections_max = 100\n")
        site.follow(finding)
        assert all(router.get(b"0") for router in routers)
        site.cleared("connections-low")


@drill("no-quorum")
def test_a_cluster_that_was_rolled_out_without_found_is_founded(site):
    site.describe(hosts=3)
    site.deploy("rollout", "prod")
    finding = site.reported("no-quorum", "only if it is new")
    site.reported("joining", finding.remedy)
    assert "recover" not in site.output("health")[1]
    site.follow(finding)
    site.cleared("no-quorum")


@drill("host-unreachable")
def test_a_machine_that_falls_silent_is_not_blamed_on_the_network_of_the_client(site):
    site.found(shards=1)
    for _ in range(10):  # The hosts soon close a silent connection, so on a busy machine `health` can come too late.
        with hanging(site.processes[3].pid):  # Like a power failure, this closes no connection.
            finding = site.reported("host-unreachable", "start it")
            if "a connection to it is still open" in finding.reason:
                site.kill(3)
                break
        site.cleared("host-unreachable")
    assert "a connection to it is still open" in finding.reason
    site.start(3)
    site.cleared("host-unreachable")


@drill("low-redundancy", "too-few-voters")
def test_the_planner_is_awaited_after_a_manual_change(site):
    site.configure(planner={"manual_ms": 15_000})
    site.found()
    site.run("member", "remove", "--shard=2", "--host=3")
    finding = site.reported("low-redundancy", "wait for the planner")
    site.reported("too-few-voters", finding.remedy, can_stop=1)
    assert "rebalancing is paused" in site.run(*commands_in(finding.remedy)[0])
    site.cleared("low-redundancy")
    site.cleared("too-few-voters", can_stop=1)


@drill("domain-majority")
def test_a_machine_is_added_in_a_third_zone(site):
    site.found(zones="aab", shards=1)
    site.follow(site.reported("domain-majority", "at least three failure domains"), new="127.0.0.4", zone="c")
    site.cleared("domain-majority")
    site.kill(1, 2)
    site.check_writes()


@drill("host-unreachable")
def test_a_fenced_machine_is_replaced(site):
    site.configure(planner={"manual_ms": 600_000})
    site.found()
    # Only shard 2 needs the recovery, so shard 1 keeps its voter on the fenced host.
    site.run("member", "remove", "--shard=2", "--host=1")
    site.erase(3)
    site.reported("no-quorum", "run `shardraft recover`")
    site.run("recover", "--lost=3")
    site.follow(site.reported("host-unreachable", "fenced host 3, which cannot return"), new="127.0.0.4")
    site.cleared("host-unreachable")
    assert not (site.directory / "prod/127.0.0.3").exists()


@drill("diverged")
def test_a_diverged_machine_is_replaced(site):
    site.configure(hash_check_entries=1)
    site.found(shards=1)
    diverge(site, 3)
    finding = site.reported("diverged", "after the copy, replace each machine")
    site.processes[3].stop()
    site.follow(finding, new="127.0.0.4")
    site.cleared("diverged")


@drill("learner-stale")
def test_a_learner_gets_another_parent(site):
    site.configure(parent_search_ms_max=600_000)
    site.found(hosts=1)
    site.deploy_learner("127.0.0.2")
    site.endpoints.append(str(site.deploy_learner("127.0.0.3", "--parent=127.0.0.3=127.0.0.2").endpoint))
    site.kill(102, 101)
    site.start(102)
    site.follow(site.reported("learner-stale", "change its parents"), learner="127.0.0.3", parent="127.0.0.1")
    site.cleared("learner-stale")
    assert site.status(102).parent == 1


@drill("learner-unreachable")
def test_a_slow_learner_is_replaced_by_one_with_more_processes(site, monkeypatch):
    monkeypatch.setattr("shardraft.admin.health.learners.IN_SYNC_LAG_ENTRIES_MAX", 0)
    site.found(hosts=1)
    with hanging(site.deploy_learner("127.0.0.2").pid):
        site.write()
        finding = site.reported("learner-unreachable", "--learner-processes")
    site.follow(finding, new="127.0.0.3", count="2")
    await_parts(site)
    site.processes[101].stop()
    site.deploy("update", "prod", "--forget=127.0.0.2")
    site.deploy("rollout", "prod")
    site.cleared("learner-unreachable")


@drill("diverged")
def test_a_diverged_learner_rejoins(site):
    site.configure(hash_check_entries=1)
    site.found(hosts=1, shards=1)
    site.deploy_learner("127.0.0.2")
    diverge(site, 101)
    site.wait(lambda: site.status(101).shards[0].flushed_index == site.status(1).shards[0].commit_index)
    site.restart(101)  # A parent compares the hash of its child when the child attaches.
    finding = site.reported("diverged", "empty its data directory, and run")
    site.erase(101)
    site.follow(finding, address="127.0.0.2")
    site.wait(lambda: site.status(101).readiness.ready)
    site.cleared("diverged")


@drill("learner-stranded", "learner-missing")
def test_learners_rejoin_after_a_restore(site):
    site.found(hosts=1)
    remedies = {"127.0.0.2": "learner-stranded", "127.0.0.3": "learner-missing"}
    learners = [site.deploy_learner(address).host for address in remedies]
    site.run("expect", *learners)
    site.run("backup", "backup")
    site.erase(1)
    assert run(["restore", "backup", "--id=1", f"--data-dir={site.processes[1].data_dir}"]) == 0
    site.start(1)
    site.wait(lambda: all(any(each["event"] == "stranded" for each in site.processes[n].events) for n in learners))
    for address, code in remedies.items():
        site.follow(site.reported(code, "ADDRESS --rejoin"), address=address)
    site.cleared("learner-stranded", "learner-missing")


@drill("access-token")
def test_an_expiring_access_token_is_replaced_on_the_machines(site):
    def tokens(*arguments):
        assert run(["tokens", *arguments, "--file=prod/tokens.json"]) == 0

    def findings():
        context = ssl.create_default_context(cafile=site.certificates / "ca.crt")
        context.load_cert_chain(site.certificates / "tls.crt", site.certificates / "tls.key")
        port = json.loads((site.directory / "prod/cluster.json").read_text())["http_port"]
        with closing(HTTPSConnection("127.0.0.1", port, context=context, timeout=60)) as gateway:
            gateway.request("GET", "/v1/health")
            return [Finding(**each) for each in json.load(gateway.getresponse())["findings"]]

    site.describe(hosts=1)
    tokens("create", "old", "--grant=read", "--days=1")
    site.deploy("update", "prod", "--tokens")
    site.deploy("rollout", "prod", "--found")
    site.write()
    finding = reported(findings, "access-token", remedy="after each change to prod/tokens.json")
    for change in (("create", "new", "--grant=read"), ("revoke", "old")):
        tokens(*change)
        site.follow(finding)
    cleared(findings, "access-token")
    site.check_writes()
