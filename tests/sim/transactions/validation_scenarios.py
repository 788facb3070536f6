"""Read-only transactions whose reads are stale, or hide a change, in ways that random faults rarely produce.

``test_validation`` runs them on the real source tree, and ``tests/planted`` on trees with a bug.
"""

from functools import partial

from shardraft.host.events import PeerDisconnected
from shardraft.kv.commands import ANY_REVISION, DELETE, PUT, PUT_EXPIRING, with_ttl
from shardraft.requests import Consistency
from shardraft.shards.keyspace import KeyRange
from shardraft.sim.workloads.transactions import SimTransaction, scan_into, simulated_work
from tests.sim.transactions.transaction_scenarios import PARTICIPANT_HOST, Scene

SCENARIOS = {}


def transact(scene, function, meanwhile=lambda: None):
    client = scene.client
    transaction = SimTransaction(client, 20_000_000)
    transaction.guards_other_reads = False
    client.core.tasks.spawn(transaction.perform(function))
    client.pump()
    meanwhile()
    scene.cluster.run_until(lambda: transaction.run.committed or transaction.error, seconds_max=21)
    assert transaction.error is None


def deposed_leader_answers_a_first_attempt(writes, seed):
    scene = Scene(seed, False)
    scene.wait(scene.write(scene.a))
    cluster, leader = scene.cluster, scene.cluster.leader(1)
    cluster.isolate(leader)
    for host in cluster.followers(1):
        cluster.process(host).take(PeerDisconnected, leader)  # They elect another leader before this one steps down.
    writer = cluster.client(via=cluster.elect_other_than(leader))
    attempts = []

    def function(run):
        attempt = scene.history.begin("transact")
        attempts.append(attempt)
        yield from run.read(run.workspace, [scene.a])
        scene.history.read(attempt, scene.a, run.workspace.reads[scene.a][1], run.workspace.value_of(scene.a))
        if writes:
            attempt.puts = [scene.b]
            run.workspace.put(scene.b, attempt.value, 0)

    attempt = scene.history.begin("put")
    attempt.puts = [scene.a]
    put = writer.core.write(PUT, scene.a, attempt.value, ANY_REVISION, writer.clock.now_us() + 8_000_000)
    writer.pump()
    scene.wait(put)
    scene.history.end(attempt, "yes")
    transact(scene, function)
    assert attempts[0].reads[scene.a] < put.revision, "the deposed leader must answer the first attempt"
    for each in attempts:
        scene.history.end(each, "yes" if each is attempts[-1] else "no")
    scene.check()


SCENARIOS["deposed_leader_answers_a_single_read"] = partial(deposed_leader_answers_a_first_attempt, False)
SCENARIOS["deposed_leader_answers_an_update"] = partial(deposed_leader_answers_a_first_attempt, True)


def replace(scene, key, other, expires):
    """Create ``key``, and then let ``other`` be deleted or expire."""
    cluster, writer = scene.cluster, scene.cluster.client()
    cluster.write(key, b"")
    kind, value = (PUT_EXPIRING, with_ttl(5, b"")) if expires else (DELETE, b"")
    writer.core.write(kind, other, value, ANY_REVISION, writer.clock.now_us() + 8_000_000)
    writer.pump()
    cluster.run(seconds=0.1)
    while cluster.read(other) is not None:
        cluster.run(seconds=0.1)


def lead_after_a_restart(scene):
    """Make a replica lead shard 2 that has not applied its deletions since it started."""
    host = scene.bystander()
    scene.compact(host)
    scene.cluster.crash(host)
    scene.cluster.restart(host)
    scene.cluster.settle()
    scene.cluster.answer(scene.cluster.transfer(host, 2))


def key_exists_only_between_reads(scans, event, seed):
    """At least one of ``a`` and ``b`` always exists, but the first and the second read of each find it absent."""
    scene = Scene(seed, event == "split")
    cluster, a, b, expires = scene.cluster, scene.a, scene.b, event == "expiry"
    found, paused = [], []

    def function(run):
        found.clear()
        for key in (a, b):
            if scans:
                yield from scan_into(found, run, KeyRange(key, key + b"\0"))
            else:
                yield from run.read(run.workspace, [key])
                found.extend([key] * (run.workspace.value_of(key) is not None))
            paused.extend([key] * (run.attempts == 1))
            while paused:
                yield simulated_work(scene.client, 1_000)

    def meanwhile():
        cluster.run_until(lambda: a in paused)
        replace(scene, a, b, expires)
        paused.clear()
        cluster.run_until(lambda: b in paused)
        replace(scene, b, a, expires)
        # The router sees the deletion of ``a``, so that only the next deletion of ``b`` can reveal the changes.
        scene.wait(scene.client.core.read(a, Consistency.LINEARIZABLE, scene.client.clock.now_us() + 8_000_000))
        scene.world.cut([(scene.client.node, PARTICIPANT_HOST)])
        paused.clear()
        cluster.run(seconds=0.05)  # The second read of ``a`` is answered, and that of ``b`` waits.
        replace(scene, a, b, expires)
        if event == "split":
            cluster.split(2, scene.world.shard_map.routing_key(b)[:2])
        elif event == "restart":
            lead_after_a_restart(scene)
        cluster.heal()

    cluster.write(b, b"")
    transact(scene, function, meanwhile)
    if not found:
        raise scene.world.failure("a read-only transaction has returned a state that never existed")


for _event in ("deletion", "expiry", "split", "restart"):
    SCENARIOS[f"{_event}_hides_a_key_from_two_gets"] = partial(key_exists_only_between_reads, False, _event)
    SCENARIOS[f"{_event}_hides_a_key_from_two_scans"] = partial(key_exists_only_between_reads, True, _event)
