"""Watches and in-memory replicas of several shards never show half of a transaction (docs/protocol/cuts.md)."""

from __future__ import annotations

from itertools import count

import pytest

from shardraft.config import HostConfig, Limits
from shardraft.errors import ShardraftError
from shardraft.host.transactions.messages import decode_items
from shardraft.kv.commands import ANY_REVISION, DELETE, PUT
from shardraft.kv.transactions.steps import Apply
from shardraft.requests import Consistency, OrderedScanRequest
from shardraft.shards.keyspace import KeyRange, prefix_range, slot_range
from shardraft_router.core import RouterLimits
from shardraft_router.core.sealing import WATCH_TOKEN, unsealed
from shardraft_router.core.watches import cohorts
from shardraft_router.core.watches.local_replica import ReplicaOptions
from shardraft_router.core.watches.positions import decode_progress, progress_after
from tests.sim.cluster import Cluster
from tests.sim.watches.test_watches import watch


class Scene:
    """A cluster in which the test decides when the participants of transactions write their parts."""

    def __init__(self, shards=2, **options):
        self.cluster = Cluster(shards=shards, **options)
        self.cluster.settle()
        self._numbers = count()
        self._stalled = set()
        self._withheld = []
        self.cluster.world.step_filters.append(self._passes)
        self.cluster.write(b"other", b"")
        self.cluster.run_until(lambda: self.cluster.client().core.uses_cuts)

    def key(self, shard, prefix=b"w/"):
        keys = (b"%s%d" % (prefix, number) for number in self._numbers)
        return next(key for key in keys if self.cluster.world.shard_map.locate(key)[0].shard == shard)

    def begin(self, *keys, kind=PUT):
        client = self.cluster.client()
        writes = [(kind, key, b"", ANY_REVISION) for key in keys]
        call = client.track(client.core.write_atomic(writes, client.clock.now_us() + 50_000_000))
        client.pump()
        return call

    def write(self, *keys):
        call = self.begin(*keys)
        self.cluster.wait(call)
        assert call.error is None

    def write_half(self, written, withheld):
        """Begin a transaction, and run until only its coordinator, which has the key ``written``, has its part."""
        self.stall(withheld)
        call = self.begin(written, withheld)
        self.cluster.run(seconds=0.2)
        assert (self.cluster.get_everywhere(written), self.cluster.get_everywhere(withheld)) == (b"", None)
        return call

    def stall(self, key):
        self._stalled.add(self.cluster.world.shard_map.routing_key(key))

    def finish(self, call, still_stalled=()):
        self._stalled.intersection_update(map(self.cluster.world.shard_map.routing_key, still_stalled))
        withheld, self._withheld = self._withheld, []
        for message, send in reversed(withheld):
            if self._passes(message, send):
                send()
        self.cluster.wait(call)
        assert call.error is None
        self.cluster.run(seconds=0.2)

    def _passes(self, message, send):
        steps = [item for item in decode_items(message.payload) if isinstance(item, Apply)]
        is_stalled = any(self._stalled.intersection(step.batch.keys) for step in steps)
        if is_stalled:
            self._withheld.append((message, send))
        return not is_stalled

    def watch(self, **options):
        """Open a whole watch. Returns it, and the list that gets each of its groups as a list of changes."""
        watcher, groups = watch(self.cluster, **{"is_whole": True, **options}), []
        assert watcher.error is None

        def take():
            if watcher.backlog:
                groups.append([watcher.pop() for _ in range(len(watcher.backlog))])

        take()
        watcher.on_ready = take
        return watcher, groups


def keys_of(groups):
    return [{change.key for change in group} for group in groups]


def is_together(groups, *keys):
    return any(set(keys) <= group for group in keys_of(groups))


def test_a_transaction_and_what_follows_it_wait_for_its_slowest_shard():
    scene = Scene()
    cluster, (watcher, groups), (_, torn) = scene.cluster, scene.watch(), scene.watch(is_whole=False)
    first, second, behind, beside = scene.key(1), scene.key(2), scene.key(1), scene.key(2)
    single = cluster.client().core.watches.open(KeyRange(first, first + b"\0"), lambda: None, is_whole=True)
    cluster.run(seconds=3)  # The polls stand.
    call, began_us = scene.write_half(first, second), cluster.client().clock.now_us()
    cluster.write(behind, b"")
    cluster.write(beside, b"")
    cluster.run(seconds=3)
    assert keys_of(groups) == [{beside}]
    assert watcher.as_of_us < began_us
    assert keys_of(torn) == [{first}, {behind}, {beside}]
    assert [change.key for change in single.backlog] == [first]
    scene.finish(call)
    assert keys_of(groups) == [{beside}, {first, second, behind}]
    cluster.run(seconds=3)
    assert watcher.as_of_us > began_us + 3_000_000


def test_the_search_for_an_awaited_hold_counts_against_the_budget_of_a_turn():
    scene = Scene()
    cluster, _ = scene.cluster, scene.watch()
    first, withheld = scene.key(1), scene.key(2)
    unwatched = [scene.key(2, b"other/") for _ in range(500)]
    scene.stall(withheld)
    scene.begin(first, *unwatched, withheld)
    cluster.run(seconds=0.5)
    held = [(cluster.host(host).polls, poll) for host in (1, 2, 3) for poll in cluster.host(host).polls._held.values()]
    ((polls, poll, search),) = [(*each, search) for each in held for search in each[1].searches if search.awaited]
    bytes_before = polls._turn_bytes
    polls._outlines.check_awaited(poll, search)
    assert bytes_before - polls._turn_bytes >= len(unwatched) * 256


def test_a_transaction_does_not_wait_for_a_period_if_its_other_shard_has_no_watched_change():
    scene = Scene()
    _, groups = scene.watch()
    scene.cluster.run(seconds=3)
    for _ in range(3):
        key = scene.key(1)
        scene.write(key, scene.key(2, b"unwatched/"))
        scene.cluster.run(seconds=0.1)
        assert keys_of(groups)[-1] == {key}


def test_the_token_of_each_change_resumes_exactly_once_and_completes_its_transaction():
    scene = Scene(shards=3, router=RouterLimits(page_entries_max=2))
    cluster, (watcher, groups) = scene.cluster, scene.watch()
    transactions = [[scene.key(1), scene.key(2), scene.key(3), scene.key(3)], [scene.key(2), scene.key(2)]]
    for keys in transactions:
        scene.write(*keys)
        cluster.write(scene.key(1), b"")
    cluster.run(seconds=1)
    watcher.close()
    changes = [change for group in groups for change in group]
    assert len(changes) == 8
    for number, change in enumerate(changes, 1):
        resumed, later = scene.watch(token=change.token)
        cluster.run(seconds=2)
        resumed.close()
        state = {each.key for each in changes[:number]}
        assert sorted(each.key for group in later for each in group) == sorted(each.key for each in changes[number:])
        for group in keys_of(later):
            state |= group
            assert all(state.issuperset(keys) or state.isdisjoint(keys) for keys in transactions)


def test_only_tokens_inside_an_atomic_write_have_the_new_encoding():
    scene = Scene()
    cluster, (_, groups) = scene.cluster, scene.watch()
    client, keys = cluster.client(), [scene.key(1) for _ in range(3)]
    call = client.track(client.core.put_many(keys, [b""] * 3, client.clock.now_us() + 10_000_000, 0))
    client.pump()
    cluster.wait(call)
    scene.write(scene.key(1), scene.key(2))
    cluster.run(seconds=1)
    is_old = [[unsealed(WATCH_TOKEN, change.token) is not None for change in group] for group in groups]
    assert is_old == [[True, True, True], [False, True]]


@pytest.mark.parametrize("is_whole", [True, False])
def test_at_the_limit_a_part_is_fetched_alone_and_is_not_delivered_again(is_whole):
    scene = Scene(router=RouterLimits(watch_backlog_bytes_max=600, page_entries_max=2))
    cluster, (watcher, groups) = scene.cluster, scene.watch()
    first, second = scene.key(1), scene.key(2)
    call = scene.write_half(first, second)
    blocked = [[scene.key(1), scene.key(2)] for _ in range(15)]
    for keys in blocked:
        scene.write(*keys)
    held = []
    gate, on_ready = watcher.cohort.gate, watcher.on_ready
    cluster.run_until(lambda: held.append(gate.held_bytes) or len(held) > 100)
    assert (groups, max(held) < 2_000) == ([], True)
    watcher.on_ready = lambda: (on_ready(), watcher.close())
    scene.finish(call)
    (group,) = keys_of(groups)
    assert group.issuperset([first, second])
    assert len(group) < 10
    assert decode_progress(watcher.token, watcher.cluster_id, watcher.keys).parts
    _, later = scene.watch(token=watcher.token, is_whole=is_whole)
    cluster.run(seconds=5)
    delivered = [change.key for each in groups + later for change in each]
    assert sorted(delivered) == sorted([first, second, *[key for keys in blocked for key in keys]])
    assert not is_whole or all(is_together(groups + later, *keys) for keys in blocked)


def test_a_backlog_is_whole_after_all_hosts_have_restarted():
    config = HostConfig(limits=Limits(flush_age_ms_max=20))
    scene = Scene(config=config, router=RouterLimits(page_entries_max=1))
    cluster, (watcher, _) = scene.cluster, scene.watch()
    watcher.close()
    first, second = scene.key(1), scene.key(2)
    call = scene.write_half(first, second)
    for _ in range(10):
        cluster.write(scene.key(2), b"")
    scene.finish(call)
    cluster.run(seconds=2)
    cluster.crash(1, 2, 3)
    cluster.restart(1, 2, 3)
    cluster.settle()
    _, groups = scene.watch(token=watcher.token)
    cluster.run_until(lambda: sum(map(len, groups)) == 12)
    assert is_together(groups, first, second)


def test_writes_that_a_later_split_has_divided_stay_whole():
    scene = Scene(splits=True, router=RouterLimits(page_entries_max=1))
    cluster, (watcher, _) = scene.cluster, scene.watch()
    watcher.close()
    writes = [[scene.key(2) for _ in range(8)], [scene.key(1), *[scene.key(2) for _ in range(8)]]]
    for keys in writes:
        scene.write(*keys)
    child = cluster.split(2, slot_range(768, 1024).start)
    cluster.settle()
    writes.append([scene.key(1), scene.key(child)])
    scene.write(*writes[-1])
    assert all(child in {cluster.world.shard_map.locate(key)[0].shard for key in keys} for keys in writes)
    _, groups = scene.watch(token=watcher.token)
    cluster.run_until(lambda: sum(map(len, groups)) == 19)
    assert all(is_together(groups, *keys) for keys in writes)


def test_a_watch_does_not_wait_for_the_shards_of_another_watch():
    scene = Scene()
    cluster, (_, groups) = scene.cluster, scene.watch()
    tagged = next(b"w/{%d}" % n for n in count() if cluster.world.shard_map.locate(b"w/{%d}" % n)[0].shard == 1)
    within_shard = watch(cluster, tagged, is_whole=True)
    cluster.run(seconds=10)  # The cohorts could merge.
    scene.write_half(tagged + b"a", scene.key(2))
    assert (groups, [change.key for change in within_shard.backlog]) == ([], [tagged + b"a"])


def test_a_replica_keeps_its_last_whole_state_with_a_growing_age():
    scene = Scene()
    cluster, client = scene.cluster, scene.cluster.client()
    listed, first, second = scene.key(1), scene.key(1), scene.key(2)
    cluster.write(listed, b"")
    replica, states = client.core.open_replica(ReplicaOptions(b"w/", Consistency.STALE, 1_000_000), lambda: None), []
    replica.on_update = lambda: replica.is_loaded and states.append(set(replica.store.values))
    client.pump()
    cluster.run(seconds=2)
    call, began_us = scene.write_half(first, second), client.clock.now_us()
    cluster.run(seconds=3)
    assert states == [{listed}]
    assert began_us - 2_000_000 < replica.as_of_us < began_us
    assert replica.shard_for(first, Consistency.STALE, client.clock.now_us()) is not None
    scene.finish(call)
    cluster.run(seconds=1)
    assert states == [{listed}, {listed, first, second}]
    assert replica.as_of_us > began_us + 3_000_000


def test_streams_that_began_below_the_level_of_cuts_hold_back_its_first_transaction():
    scene = Scene()
    cluster, client = scene.cluster, scene.cluster.client()
    client.core._exchange.uses_cuts = False  # As after a map from before the level rose.
    watcher, groups = scene.watch()
    replica = client.core.open_replica(ReplicaOptions(b"w/", Consistency.STALE, 1_000_000), lambda: None)
    client.pump()
    cluster.run(seconds=3)
    assert (watcher.cohort.gate, replica.is_loaded, replica.uses_cuts) == (None, True, False)
    first, second = scene.key(1), scene.key(2)
    call = scene.write_half(first, second)
    assert (groups, replica.store.values) == ([], {})
    scene.finish(call)
    assert (keys_of(groups), set(replica.store.values)) == ([{first, second}], {first, second})


def test_follow_starts_before_a_transaction_that_is_half_written():
    scene = Scene()
    listed, first, second = scene.key(1), scene.key(1), scene.key(2)
    scene.cluster.write(listed, b"")
    call = scene.write_half(first, second)
    _, groups = scene.watch(follows=True, policy=Consistency.STALE)
    assert keys_of(groups) == [{listed}]
    scene.finish(call)
    assert keys_of(groups) == [{listed}, {first, second}]


def open_together(cluster, prefixes, **options):
    """Start a whole watch of each prefix in one turn. Returns them, and the ranges for which cuts were requested."""
    client, requested = cluster.client(), set()
    send = client._send

    def record(endpoint, request):
        if isinstance(request, OrderedScanRequest):
            requested.add(KeyRange(request.start, request.end))
        send(endpoint, request)

    client._send = record
    watches = client.core.watches
    watchers = [watches.open(prefix_range(prefix), lambda: None, is_whole=True, **options) for prefix in prefixes]
    client.pump()
    cluster.run_until(lambda: all(watcher.is_started or watcher.is_ended for watcher in watchers))
    return watchers, requested


@pytest.mark.replaces_code
def test_watches_that_start_together_share_one_cut():
    scene = Scene()
    scene.write(scene.key(1, b"10/"), scene.key(2, b"11/"))
    watchers, requested = open_together(scene.cluster, [b"%d/" % number for number in range(10, 40)])
    assert requested == {KeyRange(b"10/", b"390")}
    first, second, other = scene.key(1, b"10/"), scene.key(2, b"10/"), scene.key(2, b"39/")
    call = scene.write_half(first, second)
    assert not watchers[0].backlog
    scene.finish(call)
    scene.write(other)
    scene.cluster.run(seconds=1)
    assert keys_of([watcher.backlog for watcher in watchers]) == [{first, second}, *[set()] * 28, {other}]


@pytest.mark.replaces_code
def test_a_half_written_transaction_fails_no_start_of_a_watch_of_other_keys():
    scene = Scene()
    call = scene.write_half(scene.key(1, b"b/"), scene.key(2, b"b/"))
    began_ms = scene.cluster.now_ms
    (below, held, above), _ = open_together(scene.cluster, [b"a/", b"b/", b"c/"], timeout_us=2_000_000)
    assert (below.error, above.error) == (None, None)
    assert isinstance(held.error, ShardraftError)
    assert scene.cluster.now_ms - began_ms < 2100
    scene.finish(call)


def test_a_later_listing_reports_a_deletion_by_a_part_above_its_cut_at_that_revision():
    """Under steady transactions nearly every cut has such parts, so ``follow`` must not wait for one without them."""
    scene = Scene(shards=3)
    cluster, watches = scene.cluster, scene.cluster.client().core.watches
    deleted, first, second = [scene.key(1), scene.key(2)], scene.key(2), scene.key(3)
    scene.write(*deleted)
    (watcher, groups), (_, torn) = scene.watch(follows=True), scene.watch(is_whole=False)
    watches.poller.leave(watcher)
    scene.stall(deleted[1])
    deletion = scene.begin(*deleted, kind=DELETE)
    cluster.run(seconds=0.2)
    call = scene.write_half(first, second)
    scene.finish(deletion, still_stalled=[second])
    # A stale listing does not wait for the half-written transaction, so its cut stays below the deletion in shard 2.
    watches._tasks.spawn(watches._list_again(watcher, Consistency.STALE))
    cluster.client().pump()
    cluster.run(seconds=3)
    assert keys_of(groups) == [set(deleted), set(deleted)]
    revisions = {change.key: change.revision for group in torn for change in group}
    assert (groups[1][0].value, groups[1][1].value) == (None, None)
    assert next(change.revision for change in groups[1] if change.key == deleted[1]) == revisions[deleted[1]]
    scene.finish(call)
    assert keys_of(groups)[2:] == [{first, second}]


def test_the_tokens_of_a_large_group_do_not_each_compute_a_position(monkeypatch):
    """That takes a step for each shard, and a gateway needs the token of every change."""
    scene = Scene()
    _, groups = scene.watch()
    scene.write(*[scene.key(shard) for shard in (1, 2) for _ in range(50)])
    scene.cluster.run(seconds=1)
    calls = []
    monkeypatch.setattr(cohorts, "progress_after", lambda *given: calls.append(given) or progress_after(*given))
    assert len({change.token for change in groups[0]}) == 100
    assert len(calls) <= 4


def test_closing_a_watch_ends_the_fetch_of_its_first_group():
    scene = Scene()
    cluster, (watcher, groups) = scene.cluster, scene.watch()
    scene.write(scene.key(1), scene.key(2))
    cluster.run(seconds=1)
    watcher.close()
    cluster.crash(1, 2, 3)
    watches, token = cluster.client().core.watches, groups[0][0].token
    resumed = watches.open(prefix_range(b"w/"), lambda: None, token=token, is_whole=True)
    cluster.client().pump()
    cluster.run(seconds=1)
    assert (resumed.token, len(watches.watchers)) == (token, 2)
    resumed.close()
    assert not watches.watchers
