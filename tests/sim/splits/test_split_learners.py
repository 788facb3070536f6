"""The read tree keeps its shape through splits."""

import pytest

from tests.sim.cluster import Cluster

SPLITS = [(1, b"\x02\x00"), (2, b"\x03\x00"), (3, b"\x03\x80"), (1, b"\x01\x00")]
"""A shard, its child, the child's child, and the first shard again."""


def tree(seed=1, **arguments):
    cluster = Cluster(learners=(3, 2, 1), seed=seed, splits=True, **arguments)
    cluster.write(b"key", b"value")
    cluster.settle()
    cluster.run(seconds=1)
    return cluster


def parents(cluster):
    """Return the hosts that feed each learner. 0 stands for a shard without a source."""
    return {each: {shard.parent for shard in cluster.host(each).tree.learner.shards()} for each in cluster.learners()}


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.heavy
def test_no_learner_turns_to_another_parent_for_a_new_shard(seed):
    cluster = tree(seed)
    before = parents(cluster)
    for shard, boundary in SPLITS:
        cluster.split(shard, boundary)
        for _ in range(20):
            cluster.run(seconds=0.05)
            assert {learner: hosts - {0} for learner, hosts in parents(cluster).items()} == before
    assert parents(cluster) == before


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("tier", [0, 1, 2])
@pytest.mark.heavy
def test_learners_return_to_a_parent_that_was_slow_to_split(tier, restarts):
    cluster = tree()
    before = parents(cluster)
    slow = next(
        host
        for hosts in before.values()
        for host in hosts
        if cluster.host(host).tier == tier and host != cluster.leader()
    )
    children = [learner for learner, hosts in before.items() if slow in hosts]
    disk = cluster.process(slow).disk
    disk.hang(log=False, state=True)
    for shard, boundary in SPLITS[:2]:
        cluster.split(shard, boundary)
        cluster.run(seconds=5)
    if restarts:
        cluster.crash(*children)
        cluster.restart(*children)
        cluster.run(seconds=5)
    scattered = parents(cluster)
    disk.release()
    cluster.run(seconds=40)
    assert all(len(hosts) == 1 for hosts in parents(cluster).values()), scattered
    assert restarts or parents(cluster) == before


@pytest.mark.heavy
def test_a_learner_takes_a_new_shard_from_another_host_once_it_has_left_the_parent():
    cluster = tree(spares=1)
    learner = cluster.learners()[0]
    (parent,) = parents(cluster)[learner]
    child = cluster.split(*SPLITS[0])
    cluster.settle()
    cluster.change_members(add=4, remove=parent, shard=child)
    cluster.run(seconds=0.5)
    sources = {each.shard: each.parent for each in cluster.host(learner).tree.learner.shards()}
    assert sources[1] == parent != sources[child] != 0
    cluster.run(seconds=10)
    assert {each.shard: each.parent for each in cluster.host(learner).tree.learner.shards()} == sources
