"""A router marks the requests that continue earlier work, and holds back new calls after a host has refused one."""

from random import Random

import pytest

from shardraft.errors import DeadlineExceeded, Overloaded
from shardraft.host.serving.overload import overloaded_error
from shardraft.kv.commands import ANY_REVISION, DELETE, KEEP, PUT, with_ttl
from shardraft.requests import Consistency, OrderedScanRequest
from shardraft.shards.keyspace import RENEWAL_MARKER_SUFFIX, prefix_range
from shardraft_router.core import Call, RouterLimits
from shardraft_router.core.locks.claims import Terms
from shardraft_router.core.locks.repeatable import RepeatableClaim
from shardraft_router.core.overload import CALM_US, Backoff
from shardraft_router.core.scans.ordered_pages import ScanOptions
from shardraft_router.core.scans.plans import plan_scan
from tests.router.cluster import FakeCluster, World, at, never, writes


def refuse_new_requests(world, only_at=None):
    def refuse(endpoint, request):
        is_new = getattr(request, "continues", True) is False
        return overloaded_error(1) if is_new and only_at in (None, endpoint) else None

    world.refuse = refuse
    return world


def one_shard():
    return World(FakeCluster(shards=1)).ready()


def accept_all(world):
    world.refuse = lambda endpoint, request: None


def test_an_overloaded_host_refuses_a_new_claim_but_not_a_renewal_marker():
    world = refuse_new_requests(one_shard())
    for suffix, is_served in ((b"", False), (RENEWAL_MARKER_SUFFIX, True)):
        put = world.core.locks.write(PUT, b"claim" + suffix, b"", ANY_REVISION, world.now_us + 10_000_000)
        world.pass_time(1)
        assert (put.done, put.error) == (is_served, None)


def test_an_overloaded_host_refuses_a_new_claim_with_an_id():
    world = refuse_new_requests(one_shard())
    attempt = RepeatableClaim(world.core.locks, Terms(b"{job}", b"", 60_000, 10**7, 0), list, b"id")
    world.pass_time(1)
    assert (attempt.fencing, attempt.error) == (0, None)


def test_refused_writes_share_a_later_batch_and_are_applied_once():
    world = refuse_new_requests(one_shard())
    calls = []
    for number in range(5):
        calls.append(world.put(b"key %d" % number, b"%d" % number))
        world.pass_time(0.05)
    accept_all(world)
    world.pass_time(2)
    assert [call.error for call in calls if call.done] == [None] * 5
    assert [len(batch.keys) for batch in world.cluster.batches] == [5]


@pytest.mark.parametrize("continues", [False, True])
def test_during_a_backoff_a_write_between_two_batches_is_sent_and_each_is_applied_once(continues):
    world = refuse_new_requests(one_shard())
    cluster = world.cluster
    refused = world.put(b"key")
    world.settle()
    accept_all(world)
    world.pass_time(1)
    core, deadline_us = world.core, world.deadline()
    guard = (KEEP, b"absent", b"", 0 if continues else ANY_REVISION)
    calls = [
        core.write_atomic([guard, (PUT, b"a", b"first", ANY_REVISION)], deadline_us),
        core.write(DELETE, b"key", b"", refused.revision if continues else ANY_REVISION, deadline_us),
        core.write_atomic([guard, (PUT, b"b", b"second", ANY_REVISION)], deadline_us),
    ]
    world.pass_time(2)
    assert [(call.done, call.error) for call in calls] == [(True, None)] * 3
    assert (cluster.applied[b"first"], cluster.stored(b"key"), cluster.applied[b"second"]) == (1, None, 1)


def test_the_core_crashes_instead_of_sending_a_call_in_two_batches():
    world = one_shard()
    world.holding = True
    call = world.put(b"key")
    world.settle()
    world.core.submit_routed(call)
    with pytest.raises(AssertionError, match="two live batches"):
        world.pass_time(0.5)


@pytest.mark.parametrize("start", [World.put, World.read])
def test_a_call_that_is_always_refused_times_out_unapplied_after_few_attempts_and_names_the_overload(start):
    world = refuse_new_requests(one_shard())
    call = start(world, b"key", seconds=4)
    world.pass_time(4)
    assert (type(call.error), call.error.applied, type(call.error.__cause__)) == (DeadlineExceeded, "no", Overloaded)
    assert len(world.sent) <= 10
    assert len({endpoint for endpoint, _ in world.sent}) == 1


def test_renewals_releases_and_commits_pass_a_paused_lane_at_once():
    world = one_shard()
    held = world.put(b"held")
    world.settle()
    refused = refuse_new_requests(world).put(b"new")
    world.pass_time(1)
    core, deadline_us = world.core, world.deadline()
    for start in [
        lambda: core.write(KEEP, b"held", with_ttl(1000), ANY_REVISION, deadline_us),
        lambda: core.write(DELETE, b"held", b"", held.revision, deadline_us),
        lambda: core.write_atomic([(PUT, b"held", b"", 0)], deadline_us),
        lambda: core.locks.write(DELETE, b"held", b"", ANY_REVISION, deadline_us),
    ]:
        call = start()
        world.settle()
        assert (call.done, call.error) == (True, None)
    assert not refused.done


def test_the_retry_of_a_batch_that_may_be_in_the_log_is_not_refused():
    world = one_shard()
    world.lose_reply = writes
    call = world.put(b"key")
    world.settle()
    refuse_new_requests(world).lose_reply = never
    world.pass_time(1)
    assert (call.done, call.error, world.cluster.applied[b"v"]) == (True, None, 1)


def test_a_claim_that_was_never_accepted_needs_no_release():
    world = refuse_new_requests(one_shard())
    world.put(b"starts the backoff")
    world.settle()
    claim = world.core.locks.claim(b"lock", b"", 10_000, 5_000_000, world.deadline(), lambda: None)
    world.pass_time(0.5)
    claim.release()
    world.settle()
    assert claim.is_released
    assert not world.cluster.batches


def test_calls_with_little_time_left_wait_behind_newer_calls():
    backoff = Backoff(Random(1))
    old, new, patient = Call(500_000), Call(800_000), Call(10_000_000)
    backoff.refused(overloaded_error(1), [old, patient], 27, 0, 100)
    assert backoff.choose([old, patient, new], 0, 300_000) == [patient, new]
    assert backoff.choose([old], 1, 310_000) == []
    assert backoff.choose([old], 0, 320_000) == [old]


def test_one_overloaded_host_does_not_slow_down_the_calls_for_the_others():
    world = refuse_new_requests(World(FakeCluster(shards=3)).ready(), only_at=at(1))
    keys = [b"key %d" % number for number in range(20)]
    for _ in range(2):
        calls = [world.put(key) for key in keys]
        world.settle()
        leaders = [world.cluster.leaders[world.cluster.shard_map.locate(key)[0].shard] for key in keys]
        assert [call.done for call in calls] == [leader != 1 for leader in leaders]
        world.pass_time(1)


def test_the_backoff_ends_after_a_calm_period():
    world = refuse_new_requests(one_shard())
    world.put(b"key", seconds=2)
    world.pass_time(2 + CALM_US / 1e6)
    accept_all(world)
    for _ in range(3):
        call = world.put(b"key")
        world.settle()
        assert call.done


def test_the_limit_falls_once_per_round_of_refusals_and_grows_with_answers():
    backoff = Backoff(Random(1))
    call = Call(10_000_000)
    for _ in range(10):
        backoff.refused(overloaded_error(1), [], 27, 0, 100)
    assert [backoff.choose([call], in_flight, 100) for in_flight in (5, 6)] == [[call], []]
    for _ in range(12):
        backoff.answered(200)
    assert [backoff.choose([call], in_flight, 200) for in_flight in (6, 7)] == [[call], []]


def scanning_world():
    world = World(FakeCluster(shards=3), limits=RouterLimits(page_entries_max=2)).ready()
    for number in range(20):
        world.put(b"key/%02d" % number)
    world.settle()
    world.sent.clear()
    return world


def start_scan(world, options):
    cursor = plan_scan(world.core, world.core.shard_map, prefix_range(b"key/"), options)
    return cursor, cursor.step(world.deadline())


def finish_scan(world, cursor):
    rows = []
    for _ in range(100):
        world.settle()
        cursor.step(world.deadline())
        rows += cursor.take_rows()
    return len(rows)


@pytest.mark.parametrize("ordered", [True, False])
def test_only_the_first_page_of_a_scan_can_be_refused(ordered):
    world = scanning_world()
    cursor, _ = start_scan(world, ScanOptions(Consistency.LINEARIZABLE, ordered=ordered))
    world.settle()
    assert not any(request.continues for _, request in world.sent)
    assert finish_scan(refuse_new_requests(world), cursor) == 20


def test_a_page_that_one_host_has_answered_is_finished_by_the_others():
    world = refuse_new_requests(scanning_world(), only_at=at(1))
    cursor, _ = start_scan(world, ScanOptions(Consistency.LINEARIZABLE))
    assert finish_scan(world, cursor) == 20


def test_after_a_refusal_scans_start_one_at_a_time_on_all_hosts():
    world = refuse_new_requests(scanning_world())
    pages = [start_scan(world, ScanOptions(Consistency.LINEARIZABLE, limit))[1] for limit in (1, 1, 1)]
    world.pass_time(1)
    accept_all(world)
    world.holding = True
    while not any(isinstance(request, OrderedScanRequest) for _, request in world.outbox):
        world.pass_time(0.01)
    assert sorted(endpoint for endpoint, _ in world.outbox) == [at(1), at(2), at(3)]
    world.holding = False
    world.pass_time(5)
    assert [(page.done, page.error) for page in pages] == [(True, None)] * 3


def start_page(world, seconds, prefix=b"key/"):
    cursor = plan_scan(world.core, world.core.shard_map, prefix_range(prefix), ScanOptions(Consistency.LINEARIZABLE))
    return cursor.step(world.deadline(seconds))


def tag_in(world, shard):
    return next(tag for n in range(100) if world.core.shard_map.locate(tag := b"{%d}" % n)[0].shard == shard)


@pytest.mark.parametrize("is_refusing", [True, False])
def test_pages_for_a_healthy_host_do_not_wait_behind_those_for_an_overloaded_one(is_refusing):
    world = World(FakeCluster(shards=3), limits=RouterLimits(pages_in_flight_max=16)).ready()
    if is_refusing:
        refuse_new_requests(world, only_at=at(1))
    world.holding, healthy = True, []
    for _ in range(300):  # Host 1 answers 100 pages a second of 300. Host 2 answers all.
        for _ in range(3):
            start_page(world, 0.5, tag_in(world, 1))
        healthy.append(start_page(world, 0.05, tag_in(world, 2)))
        world.pass_time(0.01)
        slow = [sent for sent in world.outbox if sent[0] == at(1)]
        answered, world.outbox = [sent for sent in world.outbox if sent[0] != at(1)] + slow[:1], slow[1:]
        for sent in answered:
            world.deliver(*sent)
    assert world.core._exchange.page_starts.backoff.is_active
    assert [(page.done, page.error) for page in healthy] == [(True, None)] * 300


def test_pages_that_are_exempt_from_the_backoff_are_not_sent_just_before_their_deadlines():
    world = refuse_new_requests(World(FakeCluster(shards=3), limits=RouterLimits(pages_in_flight_max=16)).ready())
    start_page(world, 0.001, tag_in(world, 1))
    world.pass_time(0.01)
    accept_all(world)
    world.holding, pages = True, []
    for _ in range(150):  # Host 2 answers 400 pages a second, and the program starts 800.
        pages += [start_page(world, 0.5, tag_in(world, 2)) for _ in range(8)]
        world.pass_time(0.01)
        answered, world.outbox = world.outbox[:4], world.outbox[4:]
        for sent in answered:
            world.deliver(*sent)
    assert world.core._exchange.page_starts.backoff.is_active
    assert not world.core._exchange.page_starts.is_overloaded(2)
    assert sum(page.done and page.error is None for page in pages) >= 570


@pytest.mark.parametrize("shards", [1, 3])
def test_pages_succeed_beside_a_surplus_that_waits_unnoticed_in_the_sockets_of_the_hosts(shards):
    world = World(FakeCluster(shards=shards), limits=RouterLimits(pages_in_flight_max=16)).ready()
    world.holding, pages = True, []
    for _ in range(300):  # The hosts answer 100 pages a second, and the program starts 300.
        pages += [start_page(world, 0.5) for _ in range(3)]
        world.pass_time(0.01)
        for sent in dict(reversed(world.outbox)).items():
            world.outbox.remove(sent)
            world.deliver(*sent)
    assert sum(page.done and page.error is None for page in pages[300:]) >= 150


@pytest.mark.parametrize("late_pages", [1, RouterLimits().pages_in_flight_max])
def test_one_stall_or_an_impatient_caller_begins_no_backoff(late_pages):
    world = one_shard()
    world.holding = True
    for _ in range(late_pages):
        start_page(world, 0.01)
    pages = [start_page(world, 1) for _ in range(1000)]
    while not all(page.done for page in pages):
        world.pass_time(0.05)
        sent, world.outbox = world.outbox, []
        for each in sent:
            world.deliver(*each)
    assert not any(page.error for page in pages)
