"""A watch's backlog never ends inside a batch, and a listing of ``follow`` shows no part of one."""

from __future__ import annotations

import attrs
import pytest

from shardraft.config import HostConfig, Limits
from shardraft.errors import Unavailable
from shardraft.host.events import RequestReceived
from shardraft.kv.commands import ANY_REVISION, DELETE, PUT
from shardraft.requests import ChangesStatus, Consistency, ShardChanges
from shardraft.shards.keyspace import prefix_range
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.sim.network import LinkQuality
from shardraft_router.core import RouterLimits
from shardraft_router.core.watches.cohorts import CohortCursor
from tests.sim.cluster import Cluster
from tests.sim.watches.test_watches import LEARNER, SHORT_LOG, cut_logs, token_of_now, watch

SMALL_PAGES = RouterLimits(page_entries_max=3)
KEYS = [b"w/{tag}%02d" % number for number in range(20)]


def write_batch(cluster, value, keys=KEYS, deleted=()):
    client = cluster.client(1)
    writes = [(PUT, key, value, ANY_REVISION) for key in keys] + [(DELETE, key, b"", ANY_REVISION) for key in deleted]
    call = client.core.write_atomic(writes, client.clock.now_us() + 10_000_000)
    client.pump()
    cluster.wait(call)
    assert call.error is None


def record_sizes(watcher):
    """Return a list that collects the length of the backlog each time that it has grown."""
    sizes = []
    watcher.on_ready = lambda: sizes.append(len(watcher.backlog))
    return sizes


def drain(cluster, watcher):
    changes = [watcher.pop() for _ in range(len(watcher.backlog))]
    cluster.client().pump()
    return [(change.key, change.value) for change in changes]


@pytest.mark.parametrize("learners", [(), (1,)])
def test_a_batch_of_many_pages_arrives_at_once(learners):
    cluster = Cluster(learners=learners, shards=2, router=SMALL_PAGES)
    cluster.settle()
    sizes = record_sizes(watch(cluster))
    cluster.run(seconds=3)  # The poll stands.
    write_batch(cluster, b"1")
    cluster.run(seconds=1)
    assert sizes == [20]


@pytest.mark.heavy
def test_the_largest_batch_arrives_at_once_even_above_the_limits_on_pages_and_backlogs():
    config = HostConfig(limits=Limits(page_bytes_max=1 << 20))
    cluster = Cluster(hosts=1, config=config, router=RouterLimits(watch_backlog_bytes_max=1))
    sizes = record_sizes(watch(cluster))
    write_batch(cluster, bytes(1000), [b"w/%04d" % number for number in range(4096)])
    cluster.run_until(lambda: bool(sizes))
    assert sizes == [4096]


def test_a_watch_that_catches_up_delivers_each_batch_before_the_later_ones_have_arrived():
    cluster = Cluster(hosts=1, router=SMALL_PAGES)
    token = token_of_now(cluster)
    for value in b"1", b"2", b"3":
        write_batch(cluster, value)
    sizes = record_sizes(watch(cluster, token=token))
    cluster.run(seconds=1)
    assert sizes == [20, 40, 60]


def test_a_held_part_is_not_in_the_token_and_is_completed_by_another_replica():
    cluster = Cluster(learners=(1,), router=SMALL_PAGES)
    cluster.settle()
    watcher = watch(cluster)
    sizes, token = record_sizes(watcher), watcher.token
    cluster.run_until(lambda: cluster.host(LEARNER).polls.count == 1)
    write_batch(cluster, b"1")
    cluster.run_until(lambda: bool(watcher.cohort.cursors[0].held))
    cluster.crash(LEARNER)
    assert (watcher.token, sizes) == (token, [])
    cluster.run_until(lambda: bool(sizes))
    assert drain(cluster, watcher) == [(key, b"1") for key in KEYS]


def page(status, revisions, end=None, unfinished=None):
    keys = [b"k"] * len(revisions)
    return ShardChanges(status, True, 1, end or revisions[-1], keys, keys, revisions, None, unfinished)


def taken(cursor, page):
    changes, reached = cursor.take_whole(page)
    return [revision for _, _, revision in changes], reached


@pytest.fixture
def cursor():
    return CohortCursor(ShardMap.bootstrap(bytes(16), (HostAddress(1, "127.0.0.1:7400"),), 1).shards[0], 0)


def test_a_replica_that_lacks_the_unfinished_entry_does_not_release_it(cursor):
    assert taken(cursor, page(ChangesStatus.BEHIND, [1, 2], unfinished=2)) == ([], 0)
    assert taken(cursor, page(ChangesStatus.CURRENT, [], end=2)) == ([], 0)
    assert taken(cursor, page(ChangesStatus.BEHIND, [3, 6], unfinished=1)) == ([1, 2, 3], 5)


def test_a_page_that_ends_after_its_last_change_holds_nothing_back(cursor):
    assert taken(cursor, page(ChangesStatus.BEHIND, [1], end=2, unfinished=1)) == ([1], 2)


def follow_and_interrupt(cluster, action, **options):
    """Open a ``follow``, and run ``action`` between the first two pages of its listing."""
    client = cluster.client()
    watcher = client.core.watches.open(prefix_range(b"w/{tag}"), lambda: None, follows=True, **options)
    client.pump()
    interrupt_listing(cluster, action)
    return watcher


def interrupt_listing(cluster, action):
    """Delay the second request for a page until ``action`` has run."""
    steps, pages = cluster.host(1)._steps, []
    step = steps[RequestReceived]

    def delay(event):
        if "Scan" in type(event.request).__name__:
            pages.append(event)
            if len(pages) == 2:
                return
        step(event)

    steps[RequestReceived] = delay
    cluster.run_until(lambda: len(pages) == 2)
    action()
    step(pages[1])
    cluster.write(b"other", b"")  # The host replies at the end of its next turn.


def test_a_listing_includes_a_batch_that_was_written_between_its_pages():
    cluster = Cluster(hosts=1, router=SMALL_PAGES)
    write_batch(cluster, b"1")
    added = b"w/{tag}"
    watcher = follow_and_interrupt(cluster, lambda: write_batch(cluster, b"2", [added, *KEYS[1:]], KEYS[:1]))
    cluster.run_until(lambda: watcher.is_started)
    token = watcher.backlog[-1].token
    assert drain(cluster, watcher) == [(key, b"2") for key in [added, *KEYS[1:]]]
    resumed = watch(cluster, b"w/{tag}", token=token)
    write_batch(cluster, b"3")
    cluster.run(seconds=1)
    assert drain(cluster, watcher) == drain(cluster, resumed) == [(key, b"3") for key in KEYS]
    assert list(cluster.client().core.watches.watchers) == [watcher, resumed]


def test_writes_to_other_keys_do_not_delay_a_listing_by_a_poll_period():
    cluster = Cluster(hosts=1, router=SMALL_PAGES)
    write_batch(cluster, b"1")
    watcher = follow_and_interrupt(cluster, lambda: cluster.write(b"other", b""))
    cluster.run_until(lambda: watcher.is_started, seconds_max=0.2)
    assert drain(cluster, watcher) == [(key, b"1") for key in KEYS]


def test_a_first_listing_starts_again_if_the_changes_between_its_pages_are_lost():
    cluster = Cluster(hosts=1, config=SHORT_LOG, router=SMALL_PAGES)
    write_batch(cluster, b"1")
    watcher = follow_and_interrupt(cluster, lambda: (write_batch(cluster, b"2"), cut_logs(cluster)))
    cluster.run_until(lambda: watcher.is_started or watcher.is_ended)
    assert drain(cluster, watcher) == [(key, b"2") for key in KEYS]


def test_a_repeated_listing_is_whole_too():
    cluster = Cluster(hosts=1, config=SHORT_LOG, router=attrs.evolve(SMALL_PAGES, watch_backlog_bytes_max=1))
    watcher = watch(cluster, b"w/{tag}", follows=True)
    write_batch(cluster, b"1")
    cluster.run_until(lambda: watcher.is_paused)
    write_batch(cluster, b"2")
    cut_logs(cluster)
    drain(cluster, watcher)
    interrupt_listing(cluster, lambda: write_batch(cluster, b"3"))
    cluster.run_until(lambda: bool(watcher.backlog))
    assert drain(cluster, watcher) == [(key, b"3") for key in KEYS]


def test_a_listing_that_cannot_catch_up_fails_after_its_timeout():
    cluster = Cluster(hosts=1, router=SMALL_PAGES)
    write_batch(cluster, b"1")
    watcher = follow_and_interrupt(cluster, lambda: write_batch(cluster, b"2"), timeout_us=5_000_000)
    watchers = cluster.client().core.watches.watchers
    cluster.run_until(lambda: len(watchers) == 2)
    cluster.crash(1)
    cluster.run_until(lambda: watcher.is_ended, seconds_max=20)
    assert isinstance(watcher.error, Unavailable)
    assert (len(watcher.backlog), watchers) == (0, {})


@pytest.mark.parametrize("lagging", [0, 1])
@pytest.mark.parametrize(("learners", "is_outage"), [((), True), ((2,), False), ((2,), True)])
def test_a_stale_listing_does_not_wait_for_a_replica_that_is_cut_off(learners, is_outage, lagging):
    cluster = Cluster(learners=learners, router=SMALL_PAGES)
    cluster.settle()
    for key in KEYS:
        cluster.write(key, b"1")
    cluster.run(seconds=3)
    watch(cluster, b"w/{tag}", follows=True, policy=Consistency.STALE).close()
    cluster.isolate((cluster.learners() or cluster.followers())[lagging])
    cluster.write(b"other", b"")
    cluster.run(seconds=0.2)
    if is_outage:
        cluster.crash(*([1, 2, 3] if learners else [cluster.leader()]))
    cluster.run(seconds=1)
    for _ in range(20):  # Only some listings have pages from both replicas.
        began_ms = cluster.now_ms
        watcher = watch(cluster, b"w/{tag}", follows=True, policy=Consistency.STALE)
        assert cluster.now_ms - began_ms < 100
        assert drain(cluster, watcher) == [(key, b"1") for key in KEYS]
        watcher.close()


@pytest.mark.parametrize("shards", [1, 3])
def test_a_listing_may_take_longer_than_the_history_reaches_back(shards):
    limits = Limits(log_bytes_max=30_000, log_held_bytes_max=30_000, flush_age_ms_max=20)
    cluster = Cluster(hosts=1, shards=shards, config=HostConfig(limits=limits), router=SMALL_PAGES)
    keys = [b"w/{tag}%03d" % number for number in range(200)]
    write_batch(cluster, b"0", keys)
    cluster.write(b"w/untagged", b"")
    client, version = cluster.client(), 0
    cluster.world.network.special[client.node, 1] = LinkQuality(delay_us=50_000)
    watcher = client.core.watches.open(prefix_range(b"w/"), lambda: None, follows=True)
    client.pump()
    while not watcher.is_started:
        version += 1
        assert version < 200, "the first listing was not delivered"
        write_batch(cluster, (b"%d" % version).ljust(300), [keys[0], keys[-1], b"other/{tag}"])
        cluster.run(seconds=0.05)
    listed = dict(drain(cluster, watcher))
    assert listed.keys() == {*keys, b"w/untagged"}
    assert listed[keys[0]] == listed[keys[-1]] != b"0"
    assert list(client.core.watches.watchers) == [watcher]
