"""A parent retains entries for a learner after its snapshot, but not at its own cost (docs/protocol/log.md)."""

import pytest

from shardraft.host.disk.compaction import LEARNER_ENTRIES_FACTOR
from shardraft.learner.feed import BACKLOG_FACTOR
from shardraft.sim.network import both_ways
from tests.sim.learners.narrow_link_scenarios import KEYS, LIMITS, SCENARIOS, VALUE_BYTES, VOTERS, Copying

pytestmark = pytest.mark.heavy

UNRETAINED_BYTES_MAX = LIMITS.log_bytes_max + 2 * VALUE_BYTES


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("name", SCENARIOS)
def test_a_learner_becomes_current_after_one_snapshot_while_writes_continue(name, seed):
    SCENARIOS[name](seed)


def test_a_frame_that_takes_longer_than_the_hold_keeps_the_entries_retained():
    cluster, log = after_the_snapshot(room=1.6, feed_bytes_in_flight_max=100_000, log_hold_ms_max=1_500)
    cluster.run(seconds=5)
    assert log.first_index <= cluster.host(101).replicas[1].last_index + 1
    assert log.log_bytes > 3 * LIMITS.log_bytes_max


def after_the_snapshot(room=2, **limits):
    """Return a cluster whose learner has just installed its snapshot, and the log of its parent."""
    cluster = Copying(hosts=1, **limits)
    cluster.join(101, room)
    cluster.await_snapshot(101)
    return cluster, cluster.host(1).replicas[1].log


def samples(cluster, measure, seconds):
    return [cluster.run(seconds=0.2) or measure() for _ in range(5 * seconds)]


@pytest.mark.parametrize("fault", ["dead", "paused", "hung disk"])
def test_nothing_is_retained_for_a_learner_that_has_stopped_advancing(fault):
    cluster, log = after_the_snapshot()
    cluster.run(seconds=1)
    assert log.log_bytes > 3 * LIMITS.log_bytes_max
    if fault == "dead":
        cluster.crash(101)
    elif fault == "paused":
        cluster.process(101).pause(60_000_000)
    else:
        cluster.process(101).disk.hang(log=True, state=True)
    cluster.run(seconds=LIMITS.log_hold_ms_max / 1000 + 1)
    assert log.log_bytes <= UNRETAINED_BYTES_MAX


def test_nothing_is_retained_for_a_learner_that_has_caught_up():
    cluster, log = after_the_snapshot()
    cluster.require_current(101)
    cluster.run(seconds=1)
    cluster.process(101).pause(60_000_000)
    assert max(samples(cluster, lambda: log.log_bytes, 4)) <= UNRETAINED_BYTES_MAX


@pytest.mark.parametrize(
    "limit", [{"host_log_bytes_max": 150 * VALUE_BYTES}, {"host_log_entries_max": 150 // LEARNER_ENTRIES_FACTOR}]
)
def test_a_learner_that_cannot_keep_up_is_dropped_at_the_limit_of_the_host(limit):
    cluster, log = after_the_snapshot(room=0.7, **limit)
    lengths = samples(cluster, lambda: log.last_index - log.first_index + 1, 30)
    assert 140 <= max(lengths) <= 153
    assert min(lengths) <= 10


def test_at_the_limit_of_the_host_a_learner_loses_its_entries_before_a_follower():
    """The follower needs more than an even share of the limit in shard 2, while the learner's backlog is in shard 1."""
    cluster = Copying(shards=2, host_log_bytes_max=400_000, log_hold_ms_max=60_000)
    keys = {cluster.world.shard_map.locate(key)[0].shard: key for key in cluster.keys}
    leader = cluster.elect(2)
    follower = min(set(cluster.followers(1)) - {leader})
    cluster.process(101).parents = (cluster.process(leader).endpoint,)
    cluster.keys = [keys[1]]
    cluster.join(101, room=2)
    cluster.await_snapshot(101)
    cluster.run(seconds=1)
    cluster.crash(101, follower)
    cluster.keys = [keys[2]]
    for_learner, for_follower = (cluster.host(leader).replicas[shard].log for shard in (1, 2))
    needed = for_follower.last_index
    assert for_learner.log_bytes > 100_000
    cluster.run(seconds=16)
    assert for_follower.first_index <= needed + 1
    assert for_learner.log_bytes <= UNRETAINED_BYTES_MAX


def keys_by_shard(cluster):
    keys = {1: [], 2: []}
    for key in [b"%d" % number for number in range(2 * KEYS)]:
        keys[cluster.world.shard_map.locate(key)[0].shard].append(key)
    return keys


def small_beside_large(parent_kind, seed=1):
    """Return a cluster whose writes all go to the only key of shard 1, a learner that is down, and its parent's log."""
    tiers = {"voter": (1,), "neighbor": (2,)}.get(parent_kind, (1, 1))
    cluster = Copying(seed, tiers, hosts=1, shards=2, keys=0, snapshot_chunks_in_flight_max=32)
    learner = cluster.learners()[-1]
    if learner != 101:
        cluster.restart(101)
    keys = keys_by_shard(cluster)
    cluster.run(seconds=1)
    for key in keys[2]:
        cluster.write(key, bytes(VALUE_BYTES))
    cluster.keys = keys[1][:1]
    cluster.run(seconds=3)
    assert not cluster.installs, "a parent that is a learner must grow from empty"
    if parent_kind == "restarted learner":
        cluster.crash(101)
        cluster.restart(101)
        cluster.run(seconds=1)
    return cluster, learner, cluster.host(101 if "learner" in parent_kind else 1).replicas[1].log


@pytest.mark.parametrize("parent_kind", ["voter", "learner", "restarted learner", "neighbor"])
def test_a_small_busy_shard_beside_a_large_one_needs_one_snapshot_if_the_link_keeps_up(parent_kind):
    cluster, learner, log = small_beside_large(parent_kind)
    cluster.join(learner, room=1.4)
    log_bytes = samples(cluster, lambda: log.log_bytes, 25)
    cluster.require_current(learner)
    assert parent_kind == "neighbor" or max(log_bytes) > 2 * LIMITS.log_bytes_max


def test_a_snapshot_still_explains_a_backlog_after_its_shard_has_shrunk():
    cluster, learner, _ = small_beside_large("voter")
    cluster.join(learner, room=1.4)
    cluster.run(seconds=1)
    cluster.wait(*[cluster.delete(key) for key in keys_by_shard(cluster)[2]])
    cluster.run_until(lambda: cluster.host(1).replicas[2].machine.estimate_size() < VALUE_BYTES)
    assert not cluster.installs[learner, 2]
    cluster.require_current(learner)


@pytest.mark.parametrize("parent_kind", ["voter", "learner", "restarted learner"])
def test_a_slow_learner_copies_a_small_shard_again_instead_of_replaying_a_burst(parent_kind):
    cluster, learner, log = small_beside_large(parent_kind)
    cluster.join(learner, room=10)
    cluster.require_current(learner)
    cluster.limit_links(learner, room=0.5)
    assert max(samples(cluster, lambda: log.log_bytes, 30)) <= 2 * LIMITS.log_bytes_max
    assert cluster.installs[learner, 2] == 1


def test_a_large_snapshot_stops_excusing_a_backlog_that_keeps_growing_after_it():
    cluster, learner, log = small_beside_large("voter")
    cluster.join(learner, room=1.4)
    cluster.run_until(lambda: cluster.installs[learner, 2], seconds_max=60)
    cluster.limit_links(learner, room=0.5)
    cluster.run(seconds=1)
    bytes_max = UNRETAINED_BYTES_MAX + BACKLOG_FACTOR * log.log_bytes
    assert max(samples(cluster, lambda: log.log_bytes, 40)) <= 1.1 * bytes_max
    assert max(samples(cluster, lambda: log.log_bytes, 10)) <= 2 * LIMITS.log_bytes_max


def test_evenly_loaded_shards_do_not_excuse_each_others_backlogs():
    cluster = Copying(hosts=1, shards=4, keys=16)
    cluster.run(seconds=10)
    cluster.join(101, room=0.5)
    logs = [replica.log for replica in cluster.host(1).replicas.values()]
    # At half the rate of the writes, twice the data is written during the transfers, which also retain entries.
    bytes_max = 4 * UNRETAINED_BYTES_MAX + (BACKLOG_FACTOR + 2) * 16 * VALUE_BYTES
    assert max(samples(cluster, lambda: sum(log.log_bytes for log in logs), 60)) <= bytes_max


def test_a_learner_that_has_grown_from_empty_knows_the_size_of_its_shards():
    """It sends no snapshot, and so has no other measure, if its child copies from a neighbor."""
    cluster, _, _ = small_beside_large("learner")
    sizes = [cluster.host(host).replicas[2].machine.estimate_size() for host in (1, 101)]
    assert sizes[1] == pytest.approx(sizes[0], rel=0.1)


def test_a_restarted_learner_that_has_sent_no_snapshot_does_not_take_its_shards_for_empty():
    cluster, _, _ = small_beside_large("restarted learner")
    cluster.process(101).disk.store.size_bytes = 1 << 40  # An unlimited simulated disk reports no usage.
    cluster.run(seconds=3)
    parent = cluster.host(101)
    assert parent.compaction._snapshot_bytes(2) >= len(keys_by_shard(cluster)[2]) * VALUE_BYTES


def with_a_backlog_that_all_voters_have():
    """Return a cluster whose learner has just installed its snapshot, and the sender."""
    cluster = Copying(log_bytes_max=KEYS * VALUE_BYTES)
    cluster.run(seconds=2)
    cluster.join(101, room=2)
    cluster.await_snapshot(101)
    cluster.run(seconds=0.5)
    return cluster, cluster.host(101).tree.parent


def test_a_learner_leaves_a_dead_sender_for_a_parent_that_has_its_entries_and_then_retains_them():
    cluster, sender = with_a_backlog_that_all_voters_have()
    cluster.crash(sender)
    cluster.run(seconds=2)
    assert cluster.host(101).tree.learner.is_following
    cluster.restart(sender)
    cluster.world.cut(both_ways([101], [sender]))
    cluster.limit_links(101, room=0.5)
    cluster.run(seconds=20)
    cluster.limit_links(101, room=10)
    cluster.require_current(101)


def test_a_parent_that_lags_replaces_the_sender_only_once_it_has_caught_up():
    cluster, sender = with_a_backlog_that_all_voters_have()
    lagging = min(set(cluster.followers(1)) - {sender})
    others = [host for host in VOTERS if host != lagging]
    cluster.world.cut(both_ways([lagging], others))
    cluster.run(seconds=1)
    cluster.keys = []  # Further writes would make the lagging host compact the learner's entries.
    cluster.world.cut(both_ways([101], others))
    learner = cluster.host(101).tree.learner
    cluster.run_until(lambda: not learner.is_following)
    assert not any(samples(cluster, lambda: learner.is_following, 2))
    cluster.world.uncut(both_ways([lagging], others))
    cluster.run_until(lambda: learner.is_following, seconds_max=3)
    cluster.require_current(101)
