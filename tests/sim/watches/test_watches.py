"""Watches and scans on simulated hosts: their cost, their choice of replica, and their errors."""

from __future__ import annotations

from typing import Any

import pytest

from shardraft.config import HostConfig, Limits
from shardraft.errors import Compacted, InvalidArgument, PermissionDenied, Unavailable
from shardraft.host.events import RequestReceived
from shardraft.requests import ChangesRequest, Consistency, OrderedScanRequest
from shardraft.shards.keyspace import prefix_range
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft_router.core import RouterLimits
from shardraft_router.core.watches.cohorts import Watcher
from shardraft_router.core.watches.start import LISTING_PAGES_MAX
from tests.router.scanning import start_scan
from tests.sim.cluster import Cluster

LEARNER = 101
SHORT_LOG = HostConfig(limits=Limits(log_bytes_max=2_000, log_held_bytes_max=2_000, flush_age_ms_max=20))


def watch(cluster: Cluster, prefix: bytes = b"w/", via: int | None = None, **options: Any) -> Watcher:
    client = cluster.client(via)
    watcher = client.core.watches.open(prefix_range(prefix), lambda: None, **options)
    client.pump()
    cluster.run_until(lambda: watcher.is_started or watcher.is_ended)
    return watcher


def take(cluster: Cluster, watcher: Watcher, count: int) -> list[tuple[bytes, bytes | None]]:
    changes = []
    for _ in range(count):
        cluster.run_until(lambda: bool(watcher.backlog) or watcher.is_ended)
        assert watcher.error is None
        changes.append(watcher.pop())
        cluster.client().pump()
    return [(change.key, change.value) for change in changes]


def token_of_now(cluster: Cluster) -> str:
    watcher = watch(cluster)
    watcher.close()
    return watcher.token


def cut_logs(cluster: Cluster) -> None:
    for _ in range(6):
        cluster.write(b"filler", bytes(1500))
        cluster.run(seconds=0.05)


def requests_to(cluster: Cluster, node: int, kind: type) -> list[Any]:
    """Return a list that collects the requests of type ``kind`` that ``node`` receives from now on."""
    seen: list[Any] = []
    steps = cluster.host(node)._steps
    step = steps[RequestReceived]

    def note(event: RequestReceived) -> None:
        if isinstance(event.request, kind):
            seen.append(event.request)
        step(event)

    steps[RequestReceived] = note
    return seen


def test_a_small_prefix_takes_one_request_for_all_shards_of_a_host() -> None:
    cluster = Cluster(hosts=1, shards=2)
    client = cluster.client()
    wanted = [b"config/a", b"config/b", b"config/c"]
    keys = wanted + [b"%c%d" % (b"az"[number % 2], number) for number in range(3000)]
    written = client.core.put_many(keys, keys, client.clock.now_us() + 10_000_000)
    client.pump()
    cluster.wait(written)
    scans = requests_to(cluster, 1, OrderedScanRequest)
    scan = start_scan(
        client.core,
        prefix=b"config/",
        start=None,
        end=None,
        limit=None,
        ordered=True,
        consistency=Consistency.LINEARIZABLE,
    )
    while (call := scan.step(client.clock.now_us() + 10_000_000)) is not None:
        client.pump()
        cluster.wait(call)
    assert scan.take() == [(key, key) for key in wanted]
    assert [len(each.parts) for each in scans] == [2]


@pytest.mark.heavy
def test_ten_thousand_watchers_share_a_few_polls_and_name_their_keys_once() -> None:
    cluster = Cluster(hosts=1, shards=4, learners=(1,))
    cluster.settle()
    client, watchers = cluster.client(), []
    for wave in range(50):
        prefixes = [prefix_range(b"w/%d/%d/" % (wave, number)) for number in range(200)]
        watchers += [client.core.watches.open(keys, lambda: None) for keys in prefixes]
        client.pump()
        cluster.run(seconds=0.05)
    cluster.run(seconds=30)
    polls, held = requests_to(cluster, LEARNER, ChangesRequest), cluster.host(LEARNER).polls
    cluster.write(b"w/1/7/key", b"")
    cluster.run(seconds=12)
    assert [number for number, watcher in enumerate(watchers) if watcher.backlog] == [207]
    assert 3 <= len({poll.subscription for poll in polls}) <= 4
    assert len(polls) <= 10
    assert all(not poll.bounds and len(poll.cursors) in (0, 4) for poll in polls)
    assert held.size_bytes < 250 * len(watchers)


def test_a_watch_leaves_a_replica_that_is_cut_off_and_comes_back_later() -> None:
    cluster = Cluster(learners=(1,))
    cluster.settle()
    watcher = watch(cluster)
    cluster.run_until(lambda: cluster.host(LEARNER).polls.count == 1)
    cluster.isolate(LEARNER)
    cluster.write(b"w/a", b"1")
    cluster.run_until(lambda: bool(watcher.backlog), seconds_max=5)
    cluster.heal()
    cluster.run_until(lambda: cluster.host(LEARNER).polls.count == 1, seconds_max=40)
    assert cluster.client().hosts_dropped == 0


def test_a_watch_fails_after_its_outage_limit_and_a_watch_without_a_limit_continues() -> None:
    cluster = Cluster()
    hasty, patient = watch(cluster, outage_us_max=5_000_000), watch(cluster)
    cluster.run(seconds=10)
    cluster.crash(1, 2)
    cluster.run(seconds=4)
    assert hasty.error is None
    cluster.run_until(lambda: isinstance(hasty.error, Unavailable))
    cluster.heal()
    cluster.write(b"w/a", b"1")
    assert take(cluster, patient, 1) == take(cluster, watch(cluster, token=hasty.token), 1) == [(b"w/a", b"1")]


def test_a_token_outlives_a_restart_of_all_hosts_after_a_flush() -> None:
    cluster = Cluster(config=HostConfig(limits=Limits(flush_age_ms_max=20)))
    token = token_of_now(cluster)
    cluster.write(b"w/a", b"1")
    cluster.wait(cluster.put(b"w/a", b"refused", if_revision=77))
    cluster.wait(cluster.delete(b"w/a"))
    cluster.run(seconds=1)
    assert all(cluster.host(node).flusher.idle for node in (1, 2, 3))
    cluster.crash(1, 2, 3)
    cluster.restart(1, 2, 3)
    assert take(cluster, watch(cluster, token=token), 2) == [(b"w/a", b"1"), (b"w/a", None)]


def test_a_token_that_is_too_old_raises_and_does_not_affect_other_watches() -> None:
    cluster = Cluster(config=SHORT_LOG)
    old = token_of_now(cluster)
    cut_logs(cluster)
    young = cluster.client().core.watches.open(prefix_range(b"w/"), lambda: None, token=token_of_now(cluster))
    late = watch(cluster, token=old)
    cluster.write(b"w/a", b"1")
    cluster.run_until(lambda: isinstance(late.error, Compacted))
    assert take(cluster, young, 1) == [(b"w/a", b"1")]


@pytest.mark.sweep
@pytest.mark.parametrize("rank", range(2, 7))
def test_a_token_resumes_at_the_only_learner_that_has_its_history(rank: int) -> None:
    # In about one seed of ten, the router gets a directory without the cut-off learner, and so cannot ask it.
    cluster = Cluster(learners=(7,), config=SHORT_LOG, seed=2)
    cluster.settle()
    token = token_of_now(cluster)
    cluster.write(b"w/a", b"1")
    cluster.run(seconds=1)
    holder = [link.host for group in cluster.client().core._replicas.ranking.groups for link in group if link.tier][
        rank
    ]
    for node in {*cluster.members(), *cluster.learners()} - {holder}:
        cluster.cut_one_way(node, holder)  # Without new entries, this learner does not compact its log.
    cut_logs(cluster)
    assert take(cluster, watch(cluster, token=token), 1) == [(b"w/a", b"1")]


def test_dead_learners_do_not_keep_a_watch_from_raising() -> None:
    cluster = Cluster(learners=(7,), config=SHORT_LOG)
    cluster.settle()
    token = token_of_now(cluster)
    cut_logs(cluster)
    cluster.crash(*cluster.learners()[2:])
    watcher = watch(cluster, token=token)
    cluster.run_until(lambda: isinstance(watcher.error, Compacted), seconds_max=20)


def test_a_watch_whose_position_precedes_an_installed_snapshot_raises() -> None:
    cluster = Cluster(learners=(1,), config=SHORT_LOG, router=RouterLimits(watch_hold_ms=8_000))
    cluster.settle()
    watcher = watch(cluster)
    cluster.isolate(LEARNER)
    cluster.write(b"w/a", b"1")
    cut_logs(cluster)
    cluster.run(seconds=2)
    assert cluster.host(LEARNER).polls.count == 1
    cluster.heal()
    cluster.run_until(lambda: isinstance(watcher.error, Compacted), seconds_max=20)
    assert cluster.world.snapshots_installed


def test_a_token_of_another_cluster_is_refused() -> None:
    error = watch(Cluster(hosts=1, seed=2), token=token_of_now(Cluster(hosts=1))).error
    assert isinstance(error, InvalidArgument)
    assert "another cluster" in str(error)


def test_a_slow_consumer_delays_no_other_watch_and_misses_no_change() -> None:
    cluster = Cluster(hosts=1, router=RouterLimits(watch_backlog_bytes_max=1_000))
    slow, quick = watch(cluster), watch(cluster)
    cluster.run(seconds=6)
    assert slow.cohort is quick.cohort
    for number in range(20):
        cluster.write(b"w/a", b"%d" % number)
        assert take(cluster, quick, 1) == [(b"w/a", b"%d" % number)]
    assert len(slow.backlog) == 4
    assert take(cluster, slow, 20) == [(b"w/a", b"%d" % number) for number in range(20)]


def test_follow_reports_the_differences_when_history_is_compacted() -> None:
    cluster = Cluster(hosts=1, config=SHORT_LOG, router=RouterLimits(watch_backlog_bytes_max=1))
    cluster.wait(cluster.put(b"w/gone", b"0"), cluster.put(b"w/same", b"0"))
    follower = watch(cluster, follows=True)
    cluster.write(b"w/changed", b"0")
    cluster.run_until(lambda: follower.is_paused)
    cluster.write(b"w/changed", b"1")
    cluster.wait(cluster.put(b"w/changed", b"2"), cluster.delete(b"w/gone"))
    cut_logs(cluster)
    assert take(cluster, follower, 5)[3:] == [(b"w/changed", b"2"), (b"w/gone", None)]
    cluster.write(b"w/next", b"")
    assert take(cluster, follower, 1) == [(b"w/next", b"")]


def test_a_watch_of_more_shards_than_one_listing_reads_at_once_resumes_from_any_change() -> None:
    cluster = Cluster(hosts=1, shards=LISTING_PAGES_MAX + 6)
    cluster.settle()
    watcher, keys = watch(cluster), [b"w/%d" % number for number in range(100)]
    cluster.wait(*[cluster.put(key, b"") for key in keys])
    first = take(cluster, watcher, 40)
    rest = take(cluster, watch(cluster, token=watcher.token), 60)
    assert sorted(key for key, _ in first + rest) == sorted(keys)


def test_history_is_truncated_at_history_bytes_max() -> None:
    cluster = Cluster(hosts=1, config=HostConfig(limits=Limits(history_bytes_max=100)))
    for _ in range(20):
        cluster.wait(cluster.delete(b"absent"))
    assert 13 <= cluster.host(1).replicas[1].history.first_revision() < 20


def test_a_flush_keeps_only_the_newest_history() -> None:
    cluster = Cluster(hosts=1, config=HostConfig(limits=Limits(flush_age_ms_max=20)))
    client = cluster.client()
    for wave in range(2):  # The keys that each wave's expiry deletes take 80 KB of history.
        keys = [b"%d%400d" % (wave, number) for number in range(200)]
        written = client.core.put_many(keys, [b""] * 200, client.clock.now_us() + 10_000_000, 1)
        client.pump()
        cluster.wait(written)
        cluster.run(seconds=2)
    cluster.crash(1)
    cluster.restart(1)
    history = cluster.host(1).replicas[1].history
    assert 200 < history.first_revision() <= 400
    assert set(history.changes_after(799).values) == {None}


def test_a_host_refuses_more_watches_than_it_may_hold_and_forgets_idle_ones() -> None:
    cluster = Cluster(hosts=1, config=HostConfig(limits=Limits(watch_bytes_max=5_000)))
    first = watch(cluster)
    second = watch(cluster, via=1, outage_us_max=3_000_000)
    cluster.run_until(lambda: "watch_bytes_max" in str(second.error))
    first.close()
    third = watch(cluster, via=1)
    cluster.write(b"w/a", b"")
    cluster.run_until(lambda: bool(third.backlog), seconds_max=15)


def test_a_refused_watch_raises_although_another_of_its_router_is_served() -> None:
    cluster = Cluster(hosts=1, config=HostConfig(limits=Limits(watch_bytes_max=5_000)))
    served = watch(cluster)
    refused = watch(cluster, b"x" * 480, outage_us_max=5_000_000)
    cluster.run_until(lambda: "watch_bytes_max" in str(refused.error))
    cluster.write(b"w/a", b"")
    assert take(cluster, served, 1) == [(b"w/a", b"")]


def test_concurrent_additions_are_combined_into_one_write() -> None:
    cluster = Cluster(hosts=1)
    client = cluster.client()
    calls = [client.core.additions.add(b"n", 2, 0, client.clock.now_us() + 10_000_000) for _ in range(200)]
    assert client.core.cancel(calls.pop()) == "no"
    client.pump()
    cluster.wait(*calls)
    assert [call.total for call in calls] == list(range(2, 400, 2))
    assert cluster.host(1).replicas[1].machine.revision == 1


@pytest.mark.seeds
@pytest.mark.parametrize("seed", range(8))
def test_watchers_see_each_change_once_and_in_order_under_all_faults(seed: int) -> None:
    report = simulate(SimulationOptions(seed=seed, watchers=2, seconds=8, spares=seed % 2, learners=(2, 1)))
    assert report.checked["changes_watched"] > 0


@pytest.mark.parametrize("closes_early", [False, True])
def test_a_denied_watch_does_not_end_the_watch_that_shares_its_poll(closes_early) -> None:
    cluster = Cluster(hosts=1, shards=1)
    client, prefixes = cluster.client(), (b"w/", b"private/")
    formers = [watch(cluster, prefix) for prefix in prefixes]
    for former in formers:
        former.close()
    client.denied_bound = b"private/"
    permitted, denied = (
        client.core.watches.open(prefix_range(prefix), lambda: None, token=former.token)
        for prefix, former in zip(prefixes, formers, strict=True)
    )
    client.pump()
    assert client.shared_polls_denied == 1
    if closes_early:
        denied.close()
    cluster.write(b"w/key", b"value")
    assert take(cluster, permitted, 1) == [(b"w/key", b"value")]
    assert isinstance(denied.error, PermissionDenied) != closes_early
