"""New replicas that are read while they copy. The simulator's invariants fail a read that is answered too early."""

from shardraft.requests import Consistency, ReadReply, ReadRequest
from shardraft.sim.network import LinkQuality
from tests.sim.cluster import Cluster


def cluster_before_its_learners(seed=1, **options):
    """Return a cluster that has the key ``old``, and two tiers of learners that have never run."""
    cluster = Cluster(learners=(1, 1), seed=seed, **options)
    cluster.crash(*cluster.learners())
    cluster.elect()
    cluster.write(b"old", b"value")
    return cluster


def ask(cluster, node, request):
    operator = cluster.world.operator
    return cluster.answer(operator.send(cluster.process(node), request))


def serves(cluster, node, key=b"old"):
    """Returns whether ``node`` answers a stale read."""
    shard_map = cluster.world.shard_map
    owner, routing_key = shard_map.locate(key)
    reply = ask(
        cluster,
        node,
        lambda number: ReadRequest(number, owner.shard, shard_map.epoch, 1000, Consistency.STALE, [routing_key]),
    )
    return isinstance(reply, ReadReply)


def slow_down(cluster, node):
    for voter in cluster.members():
        cluster.world.network.special[voter, node] = LinkQuality(delay_us=80_000)


def learners_join_while_they_are_read(seed):
    cluster = cluster_before_its_learners(seed)
    slow_down(cluster, cluster.learners()[0])
    cluster.restart(*cluster.learners())
    for _ in range(500):
        if all([serves(cluster, node) for node in cluster.learners()]):  # noqa: C419 (each one is read)
            return
        cluster.run(seconds=0.01)
    raise cluster.world.failure("the learners never serve")


def every_part_is_asked_for_a_key(seed):
    """A router that does not know about parts may send a read to any of them."""
    cluster = cluster_before_its_learners(seed, shards=3, parts=3)
    cluster.restart(*cluster.learners())
    cluster.settle()
    assert sum([serves(cluster, node) for node in cluster.learners()]) == 2, "one part of each learner must answer"


def a_learner_joins_below_an_outdated_parent(seed):
    cluster = cluster_before_its_learners(seed)
    parent, child = cluster.learners()
    cluster.restart(parent)
    cluster.run(seconds=1)
    for voter in cluster.members():
        cluster.cut_one_way(voter, parent, child)
    cluster.write(b"old", b"newer")
    cluster.restart(child)
    cluster.run(seconds=3)
    assert cluster.host(child).replicas[1].machine.last_applied
    assert not serves(cluster, child)
    cluster.crash(child)
    cluster.restart(child)
    cluster.run(seconds=0.5)
    assert (serves(cluster, parent), serves(cluster, child)) == (True, False)
    cluster.heal()
    cluster.run(seconds=5)
    assert serves(cluster, child)


SCENARIOS = {
    each.__name__: each
    for each in (
        learners_join_while_they_are_read,
        a_learner_joins_below_an_outdated_parent,
        every_part_is_asked_for_a_key,
    )
}
