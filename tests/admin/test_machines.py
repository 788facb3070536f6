"""Health, the status page, removal and recovery treat the hosts of a failure domain together."""

import attrs
import pytest

from shardraft.admin.health.verdict import health_of
from shardraft.admin.members import remove_hosts
from shardraft.admin.operations import host_reports
from shardraft.admin.recover import recover
from shardraft.admin.view import Unreachable, view_of
from shardraft.errors import Conflict, InvalidArgument
from shardraft.gateway.ui.overview import overview_of
from shardraft.gateway.ui.rates import Rates
from shardraft.placement.state import state_of
from shardraft.shards.labels import HostLabel
from shardraft.shards.shard_map import HostAddress, ShardMap
from tests.admin.test_health import cluster, losing, ready
from tests.admin.test_procedures import ENDPOINTS, started
from tests.admin.test_view import process

HOSTS = (1, 2, 3, 4, 1003, 1004)
MACHINES = {host: f"machine-{host % 1000}" for host in HOSTS}


def view_without(*down, domains=MACHINES, is_running=False):
    addresses = tuple(HostAddress(host, f"m{host % 1000}:{7400 + host // 1000}") for host in HOSTS)
    labels = tuple(HostLabel(host, 1, domain) for host, domain in domains.items())
    shard_map = attrs.evolve(ShardMap.bootstrap(b"id", addresses, 1, voters_max=3), labels=labels)
    replies = losing([*cluster(), *(ready(process(host)) for host in HOSTS[3:])], *down, is_running=is_running)
    unreachable = [Unreachable(each.host, each.endpoint, "refused") for each in addresses if each.host in down]
    return view_of(replies, shard_map, unreachable)


@pytest.mark.parametrize(
    ("domains", "domain", "name"),
    [
        (MACHINES, "machine-3", "failure domain 'machine-3'"),
        ({}, "m3", "failure domain 'm3'"),
        (dict.fromkeys(HOSTS[2:], "east"), "east", "machine m3 in failure domain 'east'"),
    ],
)
def test_a_dead_machine_is_one_finding(domains, domain, name):
    (finding,) = health_of(view_without(3, 1003, domains=domains)).findings
    assert (finding.severity, finding.code, finding.domain) == ("degraded", "host-unreachable", domain)
    assert (finding.hosts, finding.shards) == ((3, 1003), (1,))
    assert finding.reason.startswith(f"{name} is unreachable, with hosts 3, 1003 (m3:7400: refused)")


def test_each_dead_machine_has_its_own_severity():
    findings = health_of(view_without(*HOSTS[2:])).findings
    assert [(each.domain, each.severity) for each in findings] == [("machine-3", "degraded"), ("machine-4", "warning")]


def test_one_dead_process_is_not_a_dead_machine():
    unreachable, missing = health_of(view_without(3)).findings
    assert unreachable.reason == "host 3 is unreachable (m3:7400: refused); its failure domain is 'machine-3'"
    assert missing.code == "replicas-missing"


def test_a_machine_that_only_the_client_cannot_reach_is_not_to_be_removed():
    findings = health_of(view_without(3, 1003, is_running=True)).findings
    (finding,) = [each for each in findings if each.code == "host-unreachable"]
    assert "cannot be judged from here" in finding.reason
    assert "remove" not in finding.remedy


def test_the_status_page_knows_the_domain_of_a_host_that_it_never_saw():
    hosts = overview_of(view_without(3, 1003), Rates())["hosts"]
    assert {each["id"]: each["domain"] for each in hosts} == MACHINES


def labeled(domains):
    """Return a simulated cluster in which host n has the failure domain ``domains[n - 1]``, and its administrator."""
    cluster, admin = started(hosts=len(domains), splits=True)  # With splits, the placement coordinator runs.
    for host, domain in enumerate(domains, 1):
        cluster.host(host).reporter.domain = domain
    cluster.run_until(lambda: "".join(each.domain for each in cluster.host(1).addresses.present.labels) == domains)
    return cluster, admin


@pytest.mark.sweep
@pytest.mark.parametrize("dead", [(), (5,), (4, 5)])
def test_all_hosts_of_a_domain_are_removed(dead):
    cluster, admin = labeled("abcdd")
    cluster.crash(*dead)
    events = []
    admin.run(remove_hosts("d", on_progress=events.append))
    assert not any("could not tell" in event.message for event in events)
    assert cluster.members() == list(state_of(admin.run(host_reports())).hosts) == [1, 2, 3]


def test_a_domain_whose_name_is_a_number_is_not_confused_with_a_host():
    (finding,) = health_of(view_without(3, 1003, domains={3: "2", 1003: "2"})).findings
    assert "`shardraft member remove --host 3,1003`" in finding.remedy
    cluster, admin = labeled("abc22")
    admin.run(remove_hosts("domain:2"))
    assert cluster.members() == [1, 2, 3]


def test_a_removal_that_cannot_finish_changes_nothing():
    cluster, admin = labeled("aaa")
    with pytest.raises(Conflict, match="shard 1 would have no voter"):
        admin.run(remove_hosts("a"))
    with pytest.raises(InvalidArgument, match="no failure domain 'b': its domains are 'a'"):
        admin.run(remove_hosts("b"))
    with pytest.raises(InvalidArgument, match="there is no host 9"):
        admin.run(remove_hosts([3, 9]))
    with pytest.raises(InvalidArgument, match="0 is not a valid host id"):
        admin.run(remove_hosts("3,0"))
    assert cluster.members() == [1, 2, 3]
    assert not any(each.drain for each in state_of(admin.run(host_reports())).hosts.values())


def test_a_lost_domain_must_be_known_and_unreachable():
    cluster, admin = labeled("aab")
    cluster.crash(2, 3)
    cluster.run(seconds=5)
    with pytest.raises(Conflict, match="host 1 is reachable"):
        admin.run(recover(ENDPOINTS, ["a,b"], 0))
    with pytest.raises(Conflict, match="host 2 is unreachable"):
        admin.run(recover(ENDPOINTS, ["b"], 0))
    with pytest.raises(InvalidArgument, match="no failure domain 'c'"):
        admin.run(recover(ENDPOINTS, [2, "c"], 0))
