"""Every host learns of a removal, and of the readmission of a removed id."""

import attrs
import pytest

from shardraft.admin.members import remove_hosts
from shardraft.admin.operations import host_reports, set_address, set_mark, transfer
from shardraft.admin.procedure import request_one
from shardraft.errors import Conflict
from shardraft.placement.coordinator import Coordinator
from shardraft.requests import AddressReply
from shardraft.requests.placement import PushMapRequest
from shardraft.shards.marks import MarkKind
from shardraft.shards.removals import REMOVALS_MAX, Removal, newest_removals
from shardraft.wire.client import decode_reply, encode_reply
from tests.admin.test_procedures import ENDPOINTS, started


def accepting(cluster, host):
    """Return those of the hosts 1 to 4 that accept a hello from ``host``."""
    return [each for each in range(1, 5) if cluster.host(each).addresses.accepts_host(host, f"node{host}:7000")]


def without_host_5():
    cluster, admin = started(hosts=5, splits=True)  # With splits, the placement coordinator runs.
    cluster.run_until(lambda: all(cluster.host(host).levels.in_use for host in range(1, 6)))
    cluster.crash(5)
    cluster.elect_other_than(5)
    return cluster, admin


@pytest.mark.parametrize("state", ["down", "isolated", "stopped replica"])
def test_a_host_learns_of_a_removal_and_remembers_it(state):
    cluster, admin = without_host_5()
    absent = cluster.followers()[0]
    if state == "stopped replica":
        cluster.host(absent).voters[1].stopped = True
    else:
        (cluster.crash if state == "down" else cluster.isolate)(absent)
    events = []
    admin.run(remove_hosts(5, on_progress=events.append))
    assert events[-1].message == "host 5 holds no replicas: it can be stopped"
    cluster.heal()  # The removed host returns too, with its outdated map.
    cluster.run_until(lambda: not accepting(cluster, 5))
    cluster.run(seconds=1)
    cluster.crash(absent)
    cluster.restart(absent)
    assert not accepting(cluster, 5)


def test_a_host_that_was_down_learns_of_a_readmission():
    cluster, admin = without_host_5()
    admin.run(remove_hosts(5))
    cluster.crash(4)
    admin.run(set_address(5, "node5:7000"))
    cluster.restart(4)
    cluster.run_until(lambda: accepting(cluster, 5) == [1, 2, 3, 4])


def test_a_removal_that_the_hosts_of_a_shard_refuse_is_undone():
    cluster, admin = started(spares=1, splits=True)
    with pytest.raises(Conflict, match="may hold a replica"):
        admin.run(set_address(3, ""))
    cluster.run_until(lambda: cluster.host(4).addresses.present.removals == (Removal(3, 2),))
    assert accepting(cluster, 3) == [1, 2, 4]


@pytest.mark.parametrize("leader", [2, 6])
def test_a_refused_removal_is_undone_although_the_coordinator_accepted_it(leader):
    cluster, admin = started(hosts=6, shards=2, splits=True)
    cluster.run_until(lambda: all(cluster.host(host).levels.in_use for host in range(1, 7)))
    admin.run(set_mark(MarkKind.PLANNER_OFF, 0, 1))
    for shard, host in ((1, 1), (2, leader)):
        admin.run(transfer(shard, host))
    assert (cluster.members(1), cluster.members(2)) == ([1, 2, 3, 4, 5], [2, 3, 4, 5, 6])
    with pytest.raises(Conflict, match="may hold a replica"):
        admin.run(set_address(6, ""))
    addresses = cluster.host(1).addresses
    cluster.run_until(lambda: addresses.knows(6) and addresses.present.removals == (Removal(6, 2),), seconds_max=60)


def test_only_a_newer_configuration_brings_a_removed_host_back():
    cluster, admin = without_host_5()
    before = cluster.host(1).addresses.present
    admin.run(remove_hosts(5))
    after = cluster.host(1).addresses.present
    assert after.joined_with(before) is after
    assert before.joined_with(after).hosts == after.hosts
    newer = attrs.evolve(before, shards=(attrs.evolve(before.shards[0], membership_index=10**6),))
    for pushed in (before, newer):
        admin.run(request_one(ENDPOINTS[0], PushMapRequest(0, pushed), AddressReply))
        assert cluster.host(1).addresses.knows(5) == (pushed is newer)


def test_records_are_pushed_to_a_host_that_lacks_them():
    cluster, admin = without_host_5()
    admin.run(remove_hosts(5))
    cluster.run(seconds=5)
    first, *others = [decode_reply(encode_reply(each)) for each in admin.run(host_reports())]
    first = attrs.evolve(first, shard_map=attrs.evolve(first.shard_map, removals=()))
    assert 1 in Coordinator(cluster.leader(), first.config).decide([first, *others], 0).behind


def test_the_number_of_records_is_limited():
    records = [Removal(host, 1) for host in range(1, REMOVALS_MAX + 2)]
    assert newest_removals(reversed(records)) == tuple(records[1:])
