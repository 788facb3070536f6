"""The split and reshape procedures against simulated hosts."""

import attrs
import pytest

from shardraft.admin import operations, splits
from shardraft.admin.health.verdict import health_of, needs_planner_state
from shardraft.admin.members import MemberChange, change_hosts
from shardraft.admin.procedure import request_all
from shardraft.admin.splits import reshape, split
from shardraft.admin.view import is_mid_split, view_of
from shardraft.errors import Conflict, DeadlineExceeded, InvalidArgument, Unavailable
from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.kv.transactions.steps import Apply
from shardraft.placement.maps import map_of
from shardraft.placement.splits import starting_request
from shardraft.placement.state import state_of
from shardraft.requests import StatusReply, StatusRequest
from shardraft.requests.splits import MeasureRequest
from shardraft.shards.keyspace import slot_of
from shardraft.shards.marks import MarkKind
from shardraft.shards.splits import SHARDS_MAX
from shardraft.sim.faults.transactions import carries
from shardraft.sim.operators.procedures import SimAdmin
from tests.drills.drill import cleared, drill, reported
from tests.sim.cluster import Cluster

ENDPOINTS = [f"node{host}:7000" for host in (1, 2, 3)]


def started(**options):
    cluster = Cluster(splits=True, **options)
    cluster.settle()
    admin = SimAdmin(cluster.world, ENDPOINTS)
    admin.run(reshape(True))
    admin.run(operations.set_mark(MarkKind.PLANNER_OFF, 0, 1))
    return cluster, admin


def key_in(slot):
    return next(key for number in range(100_000) if slot_of(key := b"%d" % number, 1024) == slot)


def record(admin, shard, slot):
    """Record a split without finishing it, like a command that is interrupted after its first step."""
    request = starting_request(admin.run(operations.host_reports()), shard, slot.to_bytes(2, "big"), 1_000)
    admin.run(operations.request_leader(1, request))


def observe(admin):
    replies = admin.run(operations.host_reports())
    statuses = [each for each in admin.run(request_all(ENDPOINTS, StatusRequest(0))) if isinstance(each, StatusReply)]
    return view_of(statuses, map_of(replies)), state_of(replies)


def findings(admin):
    view, state = observe(admin)
    return {each.code: each for each in health_of(view, None, state if needs_planner_state(view) else None).findings}


def test_a_split_at_a_key_is_idempotent_and_reaches_every_host():
    cluster, admin = started(spares=1)
    first = admin.run(split(1, key_in(300)))
    assert (first.shard, first.new_shard, first.slot, first.already_done) == (1, 2, 300, False)
    assert cluster.leader(2) is not None
    assert len(cluster.host(4).addresses.shard_map.shards) == 2
    assert admin.run(split(2)).slot == 662
    assert admin.run(split(1, key_in(300))) == attrs.evolve(first, already_done=True)
    assert admin.run(operations.transfer(3, cluster.followers(3)[0]))


def test_a_bad_request_names_the_remedy_and_changes_nothing(monkeypatch):
    cluster, admin = started(shards=2)
    for shard, key, message in [
        (9, None, "shard 9 is not in this cluster"),
        (1, key_in(600), "slot 600, which is in shard 2: split that shard"),
        (1, key_in(0), "slot 0, where it already begins"),
        (2, key_in(512), "slot 512, where it already begins"),
    ]:
        with pytest.raises(InvalidArgument, match=message):
            admin.run(split(shard, key))
    assert SHARDS_MAX == 1024
    monkeypatch.setattr(splits, "SHARDS_MAX", 2)
    with pytest.raises(Conflict, match=r"maximum of 2 shards.*add hosts"):
        admin.run(split(1))
    assert (admin.run(reshape(False)), admin.run(reshape(None))) == (False, False)
    with pytest.raises(Conflict, match="shardraft reshape --on"):
        admin.run(split(1))
    assert len(cluster.world.shard_map.shards) == 2


@pytest.mark.heavy
def test_an_unfinished_split_is_reported_blocks_others_and_is_not_repeated():
    cluster, admin = started(shards=2)
    cluster.world.silenced.add(2)
    cluster.run_until(lambda: not any(cluster.leads(host, 2) for host in (1, 2, 3)))
    with pytest.raises(Unavailable, match="shard 2 was not split, because it has no leader"):
        admin.run(split(2))
    record(admin, 2, 700)
    assert findings(admin)["split-stuck"].shards == (2,)
    with pytest.raises(DeadlineExceeded, match="split of shard 2 is recorded but not finished"):
        admin.run(split(1))
    cluster.heal()
    assert admin.run(split(2)).slot == 700
    assert len(cluster.world.shard_map.shards) == 3


def test_the_pending_split_of_another_shard_is_finished_first():
    cluster, admin = started(shards=2)
    record(admin, 2, 700)
    assert admin.run(split(1, key_in(100))).new_shard == 4
    assert [each.parent for each in cluster.world.shard_map.splits] == [2, 1]


@pytest.mark.heavy
def test_a_new_shard_that_does_not_start_is_reported():
    cluster, admin = started()
    cluster.world.silenced.add(2)
    events = []
    assert admin.run(split(1, on_progress=events.append)).new_shard == 2
    assert "shard 2 has no leader yet" in events[-1].message
    assert is_mid_split(observe(admin)[0])
    assert "has not started since it was split from shard 1" in findings(admin)["split-stuck"].reason
    cluster.heal()
    cluster.settle()
    cluster.run(seconds=1)
    assert not is_mid_split(observe(admin)[0])
    assert findings(admin) == {}


def test_the_search_for_the_middle_eventually_times_out(monkeypatch):
    def never_answered(shard, request, shard_map):
        assert isinstance(request, MeasureRequest)
        yield splits.Sleep(10_000_000)
        raise DeadlineExceeded("timed out")

    _, admin = started()
    monkeypatch.setattr(splits, "request_leader", never_answered)
    monkeypatch.setattr(splits, "MEASURE_US_MAX", 15_000_000)
    with pytest.raises(DeadlineExceeded, match="name a boundary with --at"):
        admin.run(split(1))


def test_health_suggests_reshaping_only_while_it_is_off():
    cluster, admin = started(shards=2)
    for number in range(3):
        cluster.write(b"{one tag}%d" % number, bytes(500_000))
    assert findings(admin) == {}
    admin.run(reshape(False))
    finding = findings(admin)["shard-dominant"]
    assert (finding.severity, "shardraft reshape --on" in finding.remedy) == ("warning", True)


def test_a_member_change_includes_a_shard_that_is_created_meanwhile():
    cluster, admin = started(spares=1)

    def split_before_the_first_request(event):
        if len(cluster.world.shard_map.shards) == 1:
            cluster.split(1, b"\x02\x00")

    results = admin.run(change_hosts(MemberChange(add=4), on_progress=split_before_the_first_request))
    assert [(each.shard, each.voters) for each in results] == [(1, (1, 2, 3, 4)), (2, (1, 2, 3, 4))]


@pytest.mark.heavy
@drill("split-cancelled")
def test_a_split_is_retried_until_the_timeout_while_transactions_are_open():
    cluster, admin = started(shards=2)
    client, leader = cluster.client(), cluster.host(cluster.leader(1)).voters[1]
    writes = [(PUT, key_in(slot), b"new", ANY_REVISION) for slot in (400, 600)]
    call = client.core.write_atomic(writes, client.clock.now_us() + 60_000_000)
    call.waiter = None
    client.pump()
    records = leader.machine.transactions.records
    cluster.world.step_filters.append(lambda message, _: not carries(message, Apply))
    cluster.run_until(lambda: any(record.is_committed for record in records.values()))
    with pytest.raises(Conflict, match="open transactions"):
        admin.run(split(1, key_in(300)))
    remedy = "remove the cause, and repeat `shardraft split`"
    finding = reported(lambda: findings(admin).values(), "split-cancelled", remedy=remedy, wait=cluster.run_until)
    assert "cancelled, because it has open transactions" in finding.reason

    def heal_after_a_cancellation(event):
        if "trying again" in event.message:
            cluster.heal()

    assert admin.run(split(1, key_in(300), heal_after_a_cancellation)).slot == 300
    cleared(lambda: findings(admin).values(), "split-cancelled", wait=cluster.run_until)
    assert cluster.read(key_in(400)) == cluster.read(key_in(600)) == b"new"
