"""``health`` warns if the connections would not fit after the loss of one machine, and only then."""

import attrs
import pytest

from shardraft.admin.health.failover import connection_shortages, failover_findings
from shardraft.admin.view import ClusterView, ShardView
from shardraft.shards.shard_map import HostAddress
from tests.admin.test_view import process
from tests.gateway.reports import ReportedCluster

LIMIT = 4096
SHARD_MAP = ReportedCluster(shards=1)._map()


def clients(renewing=0, multi_shard=0, others=0, peers=2, limit=LIMIT):
    total = {"connections": renewing + multi_shard + others + peers, "connections_max": limit}
    return total | {"connections_renewing": renewing, "connections_multi_shard": multi_shard}


def view_with(*gauges, machines=(1, 2, 3), groups=((1, 2, 3),), leaders=(1, 2, 3)):
    """Return a view in which host N has the Nth of ``gauges``, or is down if that is None."""
    hosts = {host: each for host, each in enumerate(gauges, 1) if each is not None}
    replies = tuple(attrs.evolve(process(host), counters=tuple(each.items())) for host, each in hosts.items())
    shards = tuple(
        ShardView(leader, leader, 1, 0, 0, 0, 0, (), group, missing=tuple(set(group) - set(hosts)))
        for group in groups
        for leader in group
        if leader in leaders
    )
    addresses = tuple(HostAddress(host, f"10.0.0.{machine}:{7400 + host}") for host, machine in enumerate(machines, 1))
    return ClusterView(replies, shards, (), processes=replies, shard_map=attrs.evolve(SHARD_MAP, hosts=addresses))


def needs(*gauges, **layout):
    return {each.host: each.needed for each in connection_shortages(view_with(*gauges, **layout))}


@pytest.mark.parametrize("machines", [(1, 2, 3), (1, 1, 1)], ids=["three machines", "one machine"])
def test_one_host_must_have_room_for_the_registered_programs_of_another(machines):
    assert needs(clients(2048), clients(2047), clients(1000), machines=machines) == {}
    assert needs(clients(2048), clients(2048), clients(1000), machines=machines) == {1: LIMIT + 1, 2: LIMIT + 1}


def test_the_warning_names_the_worst_case_and_all_hosts_that_lack_room():
    (finding,) = failover_findings(view_with(clients(21, limit=41), clients(22, limit=41), clients(13, limit=35)))
    assert (finding.severity, finding.hosts) == ("warning", (1, 2, 3))
    assert finding.reason.startswith("if host 2 fails, host 1 may need 44 connections, but accepts 41")


def test_programs_that_use_all_shards_need_no_further_connection():
    assert needs(*[clients(multi_shard=4000)] * 3) == {}
    assert needs(*[clients(multi_shard=4000, renewing=50)] * 3) == dict.fromkeys((1, 2, 3), 4101)


def test_programs_that_use_all_shards_need_a_connection_to_a_host_that_has_not_led():
    assert needs(clients(multi_shard=3000), clients(others=1500), clients(others=1000), leaders=(1,)) == {2: 4501}
    assert needs(*[clients(multi_shard=3000)] * 3, leaders=(1,)) == {}


def test_watchers_spread_over_the_remaining_hosts():
    assert needs(*[clients(others=2700)] * 3) == {}
    assert needs(*[clients(others=2800)] * 3) == dict.fromkeys((1, 2, 3), 4201)


def test_the_only_leader_passes_its_programs_to_a_host_that_has_none():
    assert needs(clients(4000), clients(0), clients(0), leaders=(1,)) == {}
    assert needs(clients(4000), clients(0), clients(0, limit=740), leaders=(1,)) == {3: 4001}


def test_all_processes_of_a_machine_fail_together():
    layout = {"machines": (1, 2, 3) * 2, "groups": ((1, 2, 3), (4, 5, 6)), "leaders": range(1, 7)}
    assert needs(*[clients(1300, peers=5)] * 6, **layout) == {}
    (finding,) = failover_findings(view_with(*[clients(1400, peers=5)] * 6, **layout))
    assert finding.reason.startswith("if machine 10.0.0.2 fails, host 1 may need 4,203 connections")


def test_a_loss_that_costs_a_quorum_is_not_a_matter_of_connections():
    assert needs(clients(3000), clients(3000), None, leaders=(1, 2)) == {}
    assert needs(clients(4000, peers=0), groups=((1,),)) == {}


def test_a_host_that_reports_no_connections_is_not_taken_for_idle():
    assert connection_shortages(view_with(clients(2100), {}, clients(0))) is None
