"""Drills for hosts that are down, behind, emptied or unreachable."""

import re
from contextlib import closing

import attrs
import pytest

from shardraft.host.turn import StateBatch
from shardraft.kv.state_machine import MachineImage
from shardraft.storage.store import open_store
from shardraft_router.runtime.dialing import Destinations
from tests.drills.drill import commands_in, drill

pytestmark = pytest.mark.slow


def replace_host_3(site, finding):
    site.join(4)
    for command in commands_in(finding.remedy):
        site.run(*command)


def diverge(site, process):
    """Change the revision in the stored state of one process, as if it had applied a write that the others refused."""
    assert site.processes[process].stop() == 0
    with closing(open_store(site.processes[process].data_dir, cluster_id=None, host=None, is_offline=True)) as store:
        state = store.recover().shards[0].state
        store.commit_state(StateBatch(0, (MachineImage(attrs.evolve(state, revision=state.revision + 1), {}),)))
    site.configure(hash_check_entries=1, flush_age_ms_max=100)
    site.start(process)
    # An election or the planner may append an entry, whose check finds the difference before the process is ready.
    site.wait(lambda: (readiness := site.status(process).readiness).ready or readiness.code == "diverged")
    site.write()


@drill("host-unreachable", "replicas-missing", "would-lose-quorum")
def test_a_stopped_host_is_started(site):
    site.found()
    site.kill(3)
    site.reported("host-unreachable", "start it")
    site.reported("replicas-missing", "start it")
    site.reported("would-lose-quorum", "wait until the other voters are running", can_stop=2)
    site.write()
    site.start(3)
    site.cleared("host-unreachable", "replicas-missing")
    site.cleared("would-lose-quorum", can_stop=2)
    site.kill(2)
    site.check_writes()


@pytest.mark.nightly
@drill("host-unreachable", "replicas-missing")
def test_a_lost_host_is_replaced(site):
    site.found(shards=2)
    site.erase(3)
    site.reported("host-unreachable", "shardraft member")
    replace_host_3(site, site.reported("replicas-missing", "start a new host with --join"))
    site.cleared("host-unreachable", "replicas-missing")


@pytest.mark.nightly
@drill("diverged")
def test_a_diverged_host_is_replaced(site):
    site.configure(hash_check_entries=1)
    site.found()
    diverge(site, 3)
    finding = site.reported("diverged", "stop it")
    site.processes[3].stop()
    replace_host_3(site, finding)
    site.cleared("diverged")


@pytest.mark.nightly
@drill("no-quorum", "cluster-unreachable")
def test_a_stopped_majority_is_started(site):
    site.found()
    site.kill(2, 3)
    site.reported("no-quorum", "bring these hosts back")
    site.kill(1)
    site.reported("cluster-unreachable", "that the hosts are running")
    site.start(1, 2, 3)
    site.cleared("no-quorum", "cluster-unreachable")


@pytest.mark.nightly
@drill("no-quorum", "low-redundancy")
def test_a_lost_majority_is_recovered_and_grows_again(site):
    site.found()
    site.run("transfer", "--shard=1", "--to=1")  # The survivor has all writes, so the recovery must discard none.
    site.erase(2, 3)
    (command,) = commands_in(site.reported("no-quorum", "run `shardraft recover`").remedy)
    site.run(*command, *re.search(r"add: (.+)", site.output(*command)[1])[1].split())
    site.cleared("no-quorum")
    for host in (4, 5):
        site.reported("low-redundancy", "start hosts with --join until three are in use")
        site.join(host)
    site.cleared("low-redundancy")


@pytest.mark.nightly
@drill("replicas-behind", "catching-up")
def test_a_host_that_needs_a_snapshot_is_awaited(site):
    site.configure(snapshot_bytes_per_second_max=100_000, snapshot_chunk_bytes=20_000, log_hold_ms_max=1)
    site.found()
    site.kill(3)
    site.write(100, 10_000)
    site.wait(lambda: site.output("compact")[1].count("-> 0 B") == 2)
    site.start(3)
    site.reported("replicas-behind", "wait")
    site.reported("catching-up", "wait until it is ready")
    site.cleared("replicas-behind", "catching-up")


@pytest.mark.nightly
@drill("addresses-unreachable")
def test_the_check_is_repeated_from_the_network_of_the_cluster(site, monkeypatch):
    site.found(shards=3)
    destination_of = Destinations.of

    def only_host_3(self, endpoint):
        if endpoint != site.endpoints[2]:
            raise OSError("no route to host")
        return destination_of(self, endpoint)

    with monkeypatch.context() as firewall:
        firewall.setattr(Destinations, "of", only_host_3)
        site.reported("addresses-unreachable", "check again from the cluster's own network")
    site.cleared("addresses-unreachable")


@pytest.mark.nightly
@drill("joining")
def test_an_emptied_host_rejoins_once_the_others_run(site):
    site.found("--rejoin-if-empty")
    site.erase(3)
    site.kill(2)
    site.start(3)
    site.reported("joining", "start the hosts that are down")
    site.start(2)
    site.cleared("joining")


@pytest.mark.nightly
@pytest.mark.parametrize("kept", ["old", "new"])
@drill("founding-conflict")
def test_one_of_two_clusters_is_kept(site, kept):
    """The steps are those of docs/troubleshooting/disks.md."""
    site.found()
    site.run("transfer", "--shard=1", "--to=3")
    site.kill(3)
    volume = site.processes[3].data_dir
    unmounted = volume.rename(site.directory / "unmounted")
    site.erase(1, 2)
    old_writes, site.acknowledged = site.acknowledged, {}
    site.start(1, 2, 3)
    site.write(prefix=b"new/")
    site.await_healthy()
    site.erase(3)
    unmounted.rename(volume)
    site.start(3)
    site.endpoints = site.endpoints[2:] if kept == "old" else site.endpoints[:2]
    site.reported("founding-conflict", "decide which cluster to keep; see docs/troubleshooting/disks.md")
    site.reported("host-unreachable", "keep that data")
    assert not any(re.search("replace|remove|drain", each.remedy) for each in site.findings())
    if kept == "old":
        site.acknowledged = old_writes
        site.kill(1, 2)
        site.run("recover", "--lost=1,2")
    else:
        site.erase(3)
        site.processes[3].more_arguments = ("--rejoin-if-empty",)
        site.start(3)
    site.cleared("founding-conflict")


@pytest.mark.nightly
@drill("host-unreachable")
def test_the_network_of_the_client_is_repaired(site, monkeypatch):
    site.found()
    site.run("transfer", "--shard=1", "--to=1")
    destination_of = Destinations.of

    def all_but_host_3(self, endpoint):
        if endpoint == site.endpoints[2]:
            raise OSError("no route to host")
        return destination_of(self, endpoint)

    with monkeypatch.context() as firewall:
        firewall.setattr(Destinations, "of", all_but_host_3)
        assert site.reported("host-unreachable", "check this client's network").hosts == (3,)
    site.cleared("host-unreachable")


@pytest.mark.nightly
@drill("host-unreachable")
def test_hosts_with_a_longer_list_of_peers_found_nothing_and_join_instead(site):
    site.found(machines=(1,))
    first = site.endpoints[0]
    site.kill(1)
    site.prepare_peers_of(1, 2, 3)
    site.start(2, 3)
    site.endpoints = [str(site.processes[2].endpoint)]
    assert "founder 1 has not started" in site.reported("host-unreachable", "start host 1 with the same peers").reason
    site.start(1)
    site.reported("host-unreachable", "another cluster answers for host 1")
    assert [
        each for each in site.findings() if re.search(r"(replace|remove|drain|shardraft recover)\b", each.remedy)
    ] == []
    site.erase(2, 3)
    site.endpoints = [first]
    for host in (2, 3):
        site.join(host)
    site.cleared("host-unreachable")


@pytest.mark.nightly
@drill("strict-probe-failed")
def test_two_empty_founders_name_the_host_that_they_wait_for(site):
    site.prepare()
    site.start(1, 2)
    site.reported("strict-probe-failed", "start or reconnect the hosts that it waits for")
    waits = re.compile("is empty: .*start or check these hosts: 3")
    site.wait(lambda: {each.hosts for each in site.findings() if waits.search(each.reason)} == {(1,), (2,)})
    site.start(3)
    site.cleared("strict-probe-failed")
