"""A parent retains entries for a learner after its snapshot, but not at its own cost (docs/protocol/log.md)."""

import pytest

from shardraft.host.compaction import LEARNER_ENTRIES_FACTOR
from tests.sim.narrow_link_scenarios import LIMITS, SCENARIOS, VALUE_BYTES, Copying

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
