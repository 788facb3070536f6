"""Orders of events around a split that random faults rarely produce.

``test_splits`` runs them on the product, and ``tests/planted`` on copies with a mistake, so this file imports nothing
from ``tests``. Each ends by healing the world and comparing every replica with the committed history.
"""

from itertools import count

from shardraft.config import HostConfig, Limits, PlannerConfig
from shardraft.requests import Consistency, ErrorReply, ReadRequest
from shardraft.sim.cluster import Cluster

SCENARIOS = {}
PARENT, CHILD = 1, 2
BOUNDARY = b"\x02\x00"


def scenario(log_bytes_max=1 << 20):
    def register(function):
        def run(seed):
            scene = Scene(seed, log_bytes_max)
            function(scene)
            scene.finish()

        SCENARIOS[function.__name__] = run
        return function

    return register


class Scene:
    """One shard on hosts ``a`` (its leader), ``b`` and ``c``. The key ``high`` will be the child's, ``low`` stays."""

    def __init__(self, seed, log_bytes_max):
        limits = Limits(
            log_bytes_max=log_bytes_max, log_hold_ms_max=200, flush_age_ms_max=100, copy_retry_ms=200, copy_keep_ms=50
        )
        config = HostConfig(limits=limits, planner=PlannerConfig(look_ms=50, rest_ms=200))
        cluster = self.cluster = Cluster(spares=2, learners=(1, 1), seed=seed, config=config, splits=True)
        self.world = cluster.world
        cluster.settle()
        self.a, (self.b, self.c) = cluster.leader(), cluster.followers()
        keys = [b"key-%d" % number for number in range(20)]
        self.low = next(key for key in keys if self.world.shard_map.routing_key(key) < BOUNDARY)
        self.high = next(key for key in keys if self.world.shard_map.routing_key(key) >= BOUNDARY)
        self.numbers = count()
        cluster.write(self.low, b"low")
        cluster.write(self.high, b"high")
        cluster.settle()

    def split(self, at_commit=lambda: None):
        self.world.split_listeners.append(lambda parent, child: self.world.agenda.after(0, at_commit))
        self.cluster.split(PARENT, BOUNDARY)

    def outrun_the_log(self):
        """Write until a silent follower needs a snapshot of the parent."""
        self.cluster.run(seconds=0.3)
        for _ in range(12):
            self.cluster.wait(self.cluster.put(self.low, b"%400d" % next(self.numbers), timeout_seconds=0.3))
            self.cluster.run(seconds=0.05)

    def reconnect(self):
        self.world.uncut(list(self.world.network.cut))

    def replica(self, host, shard):
        return self.cluster.host(host).replicas.get(shard)

    def ask_for_high(self, host, shard, consistency):
        """Read at one replica, without a router's retries. Returns the request's id."""
        keys = [self.world.shard_map.routing_key(self.high)]
        process = self.cluster.process(host)
        return self.world.operator.tell(process, lambda number: ReadRequest(number, shard, 1, 5000, consistency, keys))

    def expect(self, condition, failure):
        if not condition:
            raise self.world.failure(failure)

    def finish(self):
        self.cluster.heal()
        self.cluster.settle(seconds_max=20)
        self.expect(self.cluster.read(self.high) == b"high", "the child lost a key")
        self.cluster.write(self.high, b"after")
        self.cluster.settle()
        for process in self.world.processes.values():
            self.world.invariants.check_contents(process)


@scenario()
def nothing_is_copied(scene):
    scene.split()
    began_ms = scene.cluster.now_ms
    scene.cluster.write(scene.high, b"high")
    scene.expect(scene.cluster.now_ms - began_ms < 200, "the child took writes only after an election timeout")
    scene.cluster.run(seconds=4)
    scene.expect(scene.world.copies_installed == 0, "a split made a replica take a snapshot")


@scenario(log_bytes_max=2_000)
def one_member_misses_the_entry_and_another_dies(scene):
    cluster = scene.cluster
    cluster.isolate(scene.c)
    scene.outrun_the_log()
    scene.split(lambda: cluster.crash(scene.b))
    scene.reconnect()
    call = cluster.put(scene.high, b"high", timeout_seconds=15)
    cluster.wait(call)
    scene.expect(call.error is None, "the child elects no leader although a majority of its hosts is up")


@scenario(log_bytes_max=2_000)
def both_followers_need_snapshots_of_the_parent(scene):
    cluster = scene.cluster
    scene.world.silenced.add(CHILD)
    cluster.isolate(scene.c)
    scene.outrun_the_log()
    scene.split(lambda: cluster.crash(scene.b))
    scene.reconnect()
    cluster.run(seconds=2)
    scene.outrun_the_log()
    # A new leader does not know that b holds the split entry, so it cannot tell b that the entry is committed.
    cluster.crash(scene.a)
    cluster.restart(scene.a)
    cluster.run(seconds=2)
    cluster.restart(scene.b)
    cluster.run(seconds=2)


@scenario()
def both_followers_are_replaced_before_they_split(scene):
    cluster = scene.cluster
    for host in (scene.b, scene.c):
        cluster.process(host).disk.hang(log=False, state=True)
    scene.split()
    cluster.run(seconds=0.2)
    for old, new in ((scene.b, 4), (scene.c, 5)):
        answer = cluster.answer(cluster.ask_members(add=new, remove=old))
        cluster.run(seconds=0.1 if isinstance(answer, ErrorReply) else 3)


def hear_only_the_child(scene):
    """Host c gets the child by a snapshot while its parent is still before the split."""
    scene.cluster.isolate(scene.c)
    scene.split()
    scene.cluster.write(scene.high, b"high")
    scene.world.silenced.add(PARENT)
    scene.reconnect()
    scene.cluster.run_until(lambda: scene.replica(scene.c, CHILD) is not None)
    answer = scene.cluster.answer(scene.ask_for_high(scene.c, CHILD, Consistency.STALE))
    scene.expect(isinstance(answer, ErrorReply), "an empty child answered a read")
    scene.cluster.run_until(lambda: not scene.replica(scene.c, CHILD).is_unfilled)


@scenario()
def the_child_arrives_before_the_entry(scene):
    hear_only_the_child(scene)


@scenario()
def the_child_has_left_before_the_entry_arrives(scene):
    hear_only_the_child(scene)
    scene.cluster.change_members(add=4, remove=scene.c, shard=CHILD)
    scene.cluster.run_until(lambda: scene.replica(scene.c, CHILD) is None)


@scenario()
def empty_children_vote(scene):
    scene.split(lambda: scene.world.silenced.add(PARENT))
    scene.cluster.elect(CHILD)
    scene.world.silenced.clear()
    scene.cluster.run(seconds=2)
    scene.expect(scene.world.copies_installed == 0, "a split made a replica take a snapshot")


@scenario()
def a_new_member_replays_the_log(scene):
    scene.split()
    scene.cluster.write(scene.high, b"high")
    scene.cluster.settle()
    scene.cluster.change_members(add=4)
    scene.expect(scene.replica(4, CHILD) is None, "a host that was no member at the split has the child")


@scenario()
def a_read_waits_through_the_split(scene):
    disk = scene.cluster.process(scene.a).disk
    scene.split(lambda: disk.hang(log=False, state=True))
    read = scene.ask_for_high(scene.a, PARENT, Consistency.LINEARIZABLE)
    scene.cluster.run(seconds=0.1)
    disk.release()
    scene.expect(isinstance(scene.cluster.answer(read), ErrorReply), "the parent answered a read of the child's key")


@scenario()
def a_write_is_repeated_in_the_child(scene):
    cluster, client = scene.cluster, scene.cluster.client()
    replies = [(host, client.node) for host in scene.world.processes]
    scene.world.swallow(replies)
    write = cluster.put(scene.high, b"high")
    cluster.run(seconds=0.05)
    revision = scene.world.invariants.oracle(PARENT).revision
    scene.split()
    cluster.wait(write)
    scene.expect(write.error is None and write.revision == revision, "a repeated write did not get its first result")
