"""Learners that cannot advance (docs/protocol/tree.md, "Stuck learners")."""

from collections import Counter

import pytest

from shardraft.errors import TooStale
from shardraft.host.events import DiskSpace
from shardraft.learner.learner import STUCK_US
from shardraft.requests import Consistency
from shardraft.sim.network import both_ways
from shardraft_router.core import RouterLimits
from shardraft_router.core.freshness import Demand
from tests.sim.cluster import Cluster
from tests.sim.learners.test_lagging_learners import AT_QUOTA, PLENTY, SMALL_LOGS, overwrite, stop_applying
from tests.sim.routing.test_replica_choice import VOTERS, client_in, read, tree

BOUNDED = Demand(500_000)
BURST = RouterLimits().fallback_burst_max
STUCK_SECONDS = STUCK_US // 1_000_000


def pause(cluster, node):
    cluster.process(node).take(DiskSpace, AT_QUOTA)


def cut_off(cluster, node):
    cluster.world.cut(both_ways([node], VOTERS))


def read_at_once(cluster, client, policy, count):
    """Return how many of ``count`` concurrent reads each node has answered within one second."""
    calls = [client.core.read(b"key", policy, client.clock.now_us() + 1_000_000) for _ in range(count)]
    client.pump()
    cluster.run(seconds=1.1)
    return Counter(cluster.world.process_at(call.served_by).node for call in calls if call.values)


def causal(cluster, client):
    client.core._exchange.frontier.saw(1, cluster.host(1).replicas[1].commit_index)
    return Demand(None, is_causal=True)


@pytest.mark.sweep
@pytest.mark.parametrize("is_causal", [False, True])
@pytest.mark.parametrize(
    ("stop", "seconds"), [(pause, 1), (stop_applying, STUCK_SECONDS + 1), (cut_off, STUCK_SECONDS + 1)]
)
def test_reads_do_not_wait_for_a_stuck_learner_which_still_answers_stale_reads(stop, seconds, is_causal):
    cluster = tree(1)
    client = client_in(cluster, seeds=(101,))  # The voters stop listing a learner that is cut off.
    assert read(cluster, client, 2, BOUNDED) == {101: 2}
    stop(cluster, 101)
    cluster.write(b"other", b"value")
    cluster.run(seconds=1)
    policy = causal(cluster, client) if is_causal else BOUNDED
    for _ in range(seconds):
        read_at_once(cluster, client, policy, 1)
    for _ in range(3):
        served = read_at_once(cluster, client, policy, 3 * BURST)
        assert (served.total(), served[101]) == (3 * BURST, 0)
        assert read(cluster, client, 3) == {101: 3}


def test_reads_return_to_a_learner_that_resumes_and_wait_for_it_if_it_lags_briefly():
    cluster = tree(1)
    client = client_in(cluster)
    assert read(cluster, client, 2, BOUNDED) == {101: 2}
    pause(cluster, 101)
    cluster.write(b"other", b"value")
    cluster.run(seconds=1)
    assert read_at_once(cluster, client, BOUNDED, 3 * BURST).total() == 3 * BURST
    cluster.process(101).take(DiskSpace, PLENTY)
    cluster.run(seconds=2)
    assert read(cluster, client, 5, BOUNDED) == {101: 5}
    stop_applying(cluster, 101)
    cluster.write(b"other", b"value")
    cluster.run(seconds=1)
    assert read_at_once(cluster, client, BOUNDED, 3 * BURST).total() < 2 * BURST


def test_a_read_that_reaches_only_a_paused_learner_fails_as_too_stale():
    cluster = tree(1)
    client = client_in(cluster, seeds=(101,))
    cluster.world.cut(both_ways([client.node], VOTERS))
    pause(cluster, 101)
    cluster.write(b"other", b"value")
    call = client.core.read(b"key", BOUNDED, client.clock.now_us() + 3_000_000)
    client.pump()
    cluster.run(seconds=3.1)
    assert isinstance(call.error, TooStale)
    assert "cannot advance" in str(call.error)
    assert read(cluster, client, 1, Consistency.STALE) == {101: 1}


def resume(cluster, node):
    cluster.process(node).take(DiskSpace, PLENTY)


def resume_applying(cluster, node):
    cluster.host(node).flusher.buffer_bytes -= 1 << 30


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("stop", "start", "seconds"), [(pause, resume, 2), (stop_applying, resume_applying, STUCK_SECONDS + 3)]
)
def test_a_child_without_readers_leaves_a_stuck_parent_until_that_advances_again(stop, start, seconds):
    cluster = Cluster(learners=(1, 1), config=SMALL_LOGS)
    cluster.run(seconds=2)
    child = cluster.host(102).tree.learner
    stop(cluster, 101)
    overwrite(cluster)
    cluster.run(seconds=seconds)
    for _ in range(8):
        cluster.run(seconds=1)
        assert child.parent in VOTERS
    assert cluster.host(102).replicas[1].last_applied == cluster.host(1).replicas[1].commit_index
    start(cluster, 101)
    cluster.run(seconds=40)
    assert child.parent == 101


def test_a_child_that_reaches_only_its_paused_parent_serves_stale_reads_and_continues_with_it():
    cluster = tree(1, 1)
    cut_off(cluster, 102)
    pause(cluster, 101)
    cluster.write(b"other", b"value")
    cluster.run(seconds=10)
    assert cluster.host(102).tree.learner.parent == 101
    assert set(read(cluster, client_in(cluster), 6)) == {101, 102}
    resume(cluster, 101)
    cluster.run(seconds=5)
    assert cluster.host(102).replicas[1].last_applied == cluster.host(1).replicas[1].commit_index
