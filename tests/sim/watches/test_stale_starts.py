"""A stale stream starts at a learner while the voters are down with a transaction half written."""

import pytest

from shardraft.errors import NotWhole
from shardraft.requests import Consistency
from tests.sim.watches.test_watches import watch
from tests.sim.watches.test_whole_streams import Scene, is_together, keys_of

FOLLOWS_STALE = {"follows": True, "policy": Consistency.STALE}


def restart_learner_without_voters(cluster):
    (learner,) = cluster.learners()
    cluster.run(seconds=0.2)
    cluster.crash(1, 2, 3)
    cluster.host(learner).flusher.want()
    cluster.run(seconds=2)
    cluster.crash(learner)
    cluster.restart(learner)


def test_a_stream_starts_before_the_transaction_at_a_restarted_learner():
    scene = Scene(learners=(1,))
    earlier, first, second = scene.key(1), scene.key(1), scene.key(2)
    scene.cluster.write(earlier, b"")
    call = scene.write_half(first, second)
    restart_learner_without_voters(scene.cluster)
    _, groups = scene.watch(**FOLLOWS_STALE)
    assert keys_of(groups) == [{earlier}]
    scene.cluster.restart(1, 2, 3)
    scene.finish(call)
    scene.cluster.run_until(lambda: len(groups) > 1)
    assert is_together(groups, first, second)


@pytest.mark.parametrize("is_recorded", [False, True])
def test_a_stream_cannot_start_before_a_plain_write_that_the_learner_does_not_remember(is_recorded):
    scene = Scene(learners=(1,))
    cluster = scene.cluster
    scene.write_half(scene.key(1), scene.key(2))
    if is_recorded:
        cluster.host(cluster.learners()[0])._context.past_memory.records_plain_writes = True
    cluster.write(scene.key(1), b"")
    restart_learner_without_voters(cluster)
    assert isinstance(watch(cluster, is_whole=True, **FOLLOWS_STALE).error, NotWhole)
    assert watch(cluster, is_whole=False, **FOLLOWS_STALE).error is None
