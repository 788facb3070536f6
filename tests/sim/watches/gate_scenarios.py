"""Orders of parts at a stream's gate that random faults rarely produce.

``test_gate`` runs them on the real source tree, and ``tests/planted`` on trees with a bug.
"""

from shardraft.kv.commands import ANY_REVISION, KEEP, PUT
from shardraft.shards.keyspace import prefix_range
from shardraft.sim.checks.whole_streams import CommittedChanges, WholeStreamCheck
from tests.sim.watches.test_whole_streams import Scene


def transaction_reads_a_key_of_a_half_written_one(seed):
    scene = Scene(shards=3, seed=seed)
    cluster, (_, groups) = scene.cluster, scene.watch()
    first, second, third = scene.key(1), scene.key(2), scene.key(3)
    call, client = scene.write_half(first, second), cluster.client()
    operations = [(KEEP, first, b"", ANY_REVISION), (PUT, third, b"", ANY_REVISION)]
    dependent = client.track(client.core.write_atomic(operations, client.clock.now_us() + 10_000_000))
    client.pump()
    cluster.wait(dependent)
    cluster.run(seconds=0.2)
    scene.finish(call)

    committed, revisions = CommittedChanges(cluster.world), {}
    committed.refresh()
    check = WholeStreamCheck(cluster.world, committed, prefix_range(b"w/"))
    for group in groups:
        for change in group:
            check.reflects(change.key, revisions.get(change.key, 0), change.revision)
            revisions[change.key] = change.revision
        check.check("a watch", lambda key: revisions.get(key, 0))
    assert set(revisions) == {first, second, third}


SCENARIOS = {"transaction_reads_a_key_of_a_half_written_one": transaction_reads_a_key_of_a_half_written_one}
