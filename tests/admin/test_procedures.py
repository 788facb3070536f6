"""Administrative procedures against simulated hosts, with failures at chosen moments."""

import pytest

from shardraft.admin.backup import back_up
from shardraft.admin.inventory import CHUNKS_IN_FLIGHT_MAX, fetch_snapshot
from shardraft.admin.members import CONCURRENT_SHARDS_MAX, MemberChange, change_hosts
from shardraft.admin.operations import change_members, set_address, transfer
from shardraft.admin.procedure import GetDeadline, GetMap, Receive, Send, request_one
from shardraft.errors import DeadlineExceeded, NotLeader, Overloaded, ShardraftError, Unavailable, WrongShard
from shardraft.host.control.backups import APPLY_US_MAX
from shardraft.requests import ChangeMembersReply
from shardraft.requests.recovery import FetchRequest, RecoveryReply
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.sim.operators.procedures import SimAdmin
from shardraft.types import Membership
from tests.sim.cluster import Cluster

ENDPOINTS = [f"node{host}:7000" for host in (1, 2, 3)]


def started(**options):
    cluster = Cluster(**options)
    cluster.write(b"key", b"value" * 2000)
    cluster.settle()
    return cluster, SimAdmin(cluster.world, ENDPOINTS)


@pytest.mark.heavy
def test_a_dead_host_is_replaced_in_a_limited_number_of_shards_at_a_time():
    shards = CONCURRENT_SHARDS_MAX + 1
    cluster, admin = started(spares=1, shards=shards)
    cluster.world.crash(3)
    events = []
    results = admin.run(change_hosts(MemberChange(4, 3), on_progress=events.append))
    assert [each.voters for each in results] == [(1, 2, 4)] * shards
    first_result = next(number for number, event in enumerate(events) if event.result)
    assert sum("replacing" in event.message for event in events[:first_result]) == CONCURRENT_SHARDS_MAX
    assert admin.run(change_hosts(MemberChange(4, 3))) == ()


def test_a_change_continues_after_the_wait_times_out():
    cluster, admin = started(spares=1)
    links = [(4, host) for host in (1, 2, 3)]
    cluster.world.cut(links)
    with pytest.raises(DeadlineExceeded, match=r"not done yet \(staging 4 .*continues in the background"):
        admin.run(change_hosts(MemberChange(add=4), within_seconds=1))
    cluster.world.uncut(links)
    cluster.run_until(lambda: cluster.members() == [1, 2, 3, 4])


@pytest.mark.parametrize("seed", range(3))
def test_removing_a_leader_succeeds_and_warns_first_about_two_voters(seed):
    cluster, admin = started(shards=4, seed=seed)
    for shard in range(1, 5):
        admin.run(transfer(shard, 3))
    events = []
    results = admin.run(change_hosts(MemberChange(remove=3), on_progress=events.append))
    assert [each.voters for each in results] == [(1, 2)] * 4
    assert events[0].message.startswith("warning: without host 3, shards 1-4 will have 2 voters")
    events.clear()
    admin.run(change_hosts(MemberChange(remove=2), shard=4, on_progress=events.append))
    assert events[0].message.startswith("warning: without host 2, shard 4 will have 1 voter instead of 3")
    assert cluster.members() == [1, 2]


def test_a_request_outlasts_redirects_to_a_leader_that_has_removed_itself():
    hosts = tuple(HostAddress(host, ENDPOINTS[host - 1]) for host in (1, 2, 3))
    done = ChangeMembersReply(0, 9, Membership.of({1: 1, 2: 2}))
    outcomes = iter([NotLeader(leader=3), WrongShard("not here")] * 3 + [done])
    procedure, result = change_members(1, 0, 3, ShardMap.bootstrap(b"id", hosts, 1)), None
    with pytest.raises(StopIteration) as end:  # noqa: PT012
        while True:
            effect = procedure.send(result)
            result = [next(outcomes)] if isinstance(effect, Receive) else 10**7 * isinstance(effect, GetDeadline)
    assert end.value.value == done


def test_a_removal_fails_if_no_replica_of_a_shard_is_reachable():
    cluster, _ = started(spares=1)
    for host in (1, 2, 3):
        cluster.world.crash(host)
    with pytest.raises(ShardraftError, match="timed out"):
        SimAdmin(cluster.world, ["node4:7000"]).run(change_hosts(MemberChange(remove=3)))


def test_a_backup_switches_to_another_replica_when_its_source_crashes():
    cluster, admin = started()
    calls = []

    class Sink:
        def __getattr__(self, name):
            return lambda *arguments: name == "record_stale" or calls.append(name)

    def crash_the_source(event):
        if calls == ["begin", "write"]:
            cluster.world.crash(next(each.node for each in cluster.world.voters() if each.host.backups.fetches))

    admin.run(back_up(ENDPOINTS, Sink(), 0, stale=False, on_progress=crash_the_source))
    assert [name for name in calls if name != "write"] == ["begin", "discard_shard", "commit_shard", "finish"]


def test_a_long_request_waits_for_a_live_host_but_not_for_a_frozen_one():
    cluster, admin = started()
    world, never_applied = cluster.world, FetchRequest(0, 1, 0, index_min=500)
    started_us = world.agenda.now_us
    world.agenda.after(100_000, world.processes[1].pause, 5_000_000)
    with pytest.raises(Unavailable, match="lags behind"):
        admin.run(request_one(ENDPOINTS[0], never_applied, RecoveryReply))
    assert world.agenda.now_us - started_us > 0.9 * APPLY_US_MAX

    world.agenda.after(100_000, world.processes[1].pause, 50_000_000)
    with pytest.raises(Unavailable, match="stopped responding"):
        admin.run(request_one(ENDPOINTS[0], never_applied, RecoveryReply))


def test_chunks_are_pipelined_up_to_a_limit():
    taken, in_flight, value = [], [0], None
    procedure = fetch_snapshot("host", 1, 0, lambda number, chunk: taken.append(chunk[0]) or ())
    while len(taken) < 19:
        effect, value = procedure.send(value), None
        in_flight.append(in_flight[-1] + (1 if isinstance(effect, Send) else -1))
        if not isinstance(effect, Send):
            value = [RecoveryReply(0, chunks=20, data=bytes([effect.sent[0].request.number]))]
    assert (taken, max(in_flight)) == (list(range(19)), CHUNKS_IN_FLIGHT_MAX)


def test_an_unreachable_address_is_reported_also_if_the_deadline_ends_the_last_attempt():
    shard_map = Cluster().world.shard_map
    outcomes = [Overloaded("host 1 cannot reach host 2"), DeadlineExceeded("no reply")]
    procedure, answer = set_address(2, "moved:7000", lambda: ["node2:7000"]), None
    with pytest.raises(DeadlineExceeded, match=r"may still complete \(host 1 cannot reach host 2"):  # noqa: PT012
        while True:
            step = procedure.send(answer)
            if isinstance(step, Receive):
                answer = [outcomes.pop(0)]
            elif isinstance(step, GetMap):
                answer = shard_map
            else:
                answer = 5_000_000 if isinstance(step, GetDeadline) or not outcomes else 0
