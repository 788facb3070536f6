"""Orders of events around a split that random faults rarely produce.

``test_splits`` runs them on the real source tree. ``tests/planted`` runs them on patched trees with a bug, which
contain no tests, so this file imports nothing from ``tests``. A ``Scene`` ends by healing the world and comparing every
replica with the committed history.
"""

from contextlib import suppress
from itertools import count, permutations

import attrs

from shardraft.admin.backup import back_up
from shardraft.admin.operations import request_leader, set_mark
from shardraft.admin.procedure import Receive, Send
from shardraft.admin.recover import recover
from shardraft.admin.splits import reshape, split
from shardraft.config import HostConfig, Limits, PlannerConfig
from shardraft.errors import InvalidArgument, ShardraftError
from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.requests import Consistency, ErrorReply, ReadRequest
from shardraft.requests.placement import PushMapRequest
from shardraft.requests.recovery import FetchRequest, ReplicaInfo
from shardraft.requests.splits import RecordSplitRequest, SplitReply
from shardraft.shards.keyspace import slot_of
from shardraft.shards.lineage import SMALL_GAP
from shardraft.shards.marks import MarkKind
from shardraft.shards.shard_map import ShardMap
from shardraft.shards.splits import Split, encode_splits
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.network import LinkQuality
from shardraft.sim.operators.procedures import SimAdmin
from shardraft.sim.scenarios.disaster import Aftermath
from shardraft.sim.snapshots import StagedSnapshot
from shardraft_router.core.limits import RouterLimits
from tests.sim.cluster import Cluster

SCENARIOS = {}
PARENT, CHILD = 1, 2
BOUNDARY = b"\x02\x00"
WALL_US = 1_800_000_000_000_000


def scenario(log_bytes_max=1 << 20, scene_class=None):
    def register(function):
        def run(seed):
            scene = (scene_class or Scene)(seed, log_bytes_max)
            function(scene)
            scene.finish()

        SCENARIOS[function.__name__] = run
        return function

    return register


class Scene:
    """One shard on hosts ``a`` (the leader), ``b`` and ``c``.

    A split moves key ``high`` to the child, but not ``low``.
    """

    def __init__(self, seed, log_bytes_max):
        limits = Limits(
            log_bytes_max=log_bytes_max,
            log_hold_ms_max=200,
            flush_age_ms_max=100,
            snapshot_retry_ms=200,
            snapshot_keep_ms=50,
        )
        config = HostConfig(limits=limits, planner=PlannerConfig(poll_ms=50, idle_poll_ms=200))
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
        """Write until an unreachable follower needs a snapshot of the parent."""
        self.cluster.run(seconds=0.3)
        for _ in range(12):
            self.cluster.wait(self.cluster.put(self.low, b"%400d" % next(self.numbers), timeout_seconds=0.3))
            self.cluster.run(seconds=0.05)

    def reconnect(self):
        self.world.uncut(list(self.world.network.cut))

    def replica(self, host, shard):
        return self.cluster.host(host).replicas.get(shard)

    def read_high(self, host, shard, consistency):
        """Read the key ``high`` at one replica, without a router's retries. Returns the request id."""
        keys = [self.world.shard_map.routing_key(self.high)]
        process = self.cluster.process(host)
        return self.world.operator.send(process, lambda number: ReadRequest(number, shard, 1, 5000, consistency, keys))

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
    scene.expect(scene.world.snapshots_installed == 0, "a split made a replica take a snapshot")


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
    # A new leader does not know that b has the split entry, so it cannot notify b that the entry is committed.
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
        answer = cluster.answer(cluster.request_members(add=new, remove=old))
        cluster.run(seconds=0.1 if isinstance(answer, ErrorReply) else 3)


def receive_only_the_child(scene):
    """Make host c receive a snapshot of the child before its replica of the parent has applied the split."""
    scene.cluster.isolate(scene.c)
    scene.split()
    scene.cluster.write(scene.high, b"high")
    scene.world.silenced.add(PARENT)
    scene.reconnect()
    scene.cluster.run_until(lambda: scene.replica(scene.c, CHILD) is not None)
    answer = scene.cluster.answer(scene.read_high(scene.c, CHILD, Consistency.STALE))
    scene.expect(isinstance(answer, ErrorReply), "an empty child answered a read")
    scene.cluster.run_until(lambda: not scene.replica(scene.c, CHILD).awaits_split_state)


@scenario()
def the_child_arrives_before_the_entry(scene):
    receive_only_the_child(scene)


@scenario()
def the_child_has_left_before_the_entry_arrives(scene):
    receive_only_the_child(scene)
    scene.cluster.change_members(add=4, remove=scene.c, shard=CHILD)
    scene.cluster.run_until(lambda: scene.replica(scene.c, CHILD) is None)


@scenario()
def empty_children_vote(scene):
    scene.split(lambda: scene.world.silenced.add(PARENT))
    scene.cluster.elect(CHILD)
    scene.world.silenced.clear()
    scene.cluster.run(seconds=2)
    scene.expect(scene.world.snapshots_installed == 0, "a split made a replica take a snapshot")


@scenario()
def a_new_member_replays_the_log(scene):
    scene.split()
    scene.cluster.write(scene.high, b"high")
    scene.cluster.settle()
    scene.cluster.run(seconds=3)  # The new member must create its replica from the map that has the split.
    scene.expect(len(scene.cluster.host(4).addresses.shard_map.shards) == 2, "a spare has not heard of the split")
    scene.cluster.change_members(add=4)
    scene.expect(scene.replica(4, CHILD) is None, "a host that was no member at the split has the child")


@scenario()
def a_read_waits_through_the_split(scene):
    disk = scene.cluster.process(scene.a).disk
    scene.split(lambda: disk.hang(log=False, state=True))
    read = scene.read_high(scene.a, PARENT, Consistency.LINEARIZABLE)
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


# Slow transactions.


class DistantScene:
    """Eight distant shards, which prepare so late that a transaction across all of them takes over a second."""

    SLOTS = 1024
    SHARDS = 8
    DELAY_US = 60_000

    def __init__(self, seed, log_bytes_max):
        self.cluster = Cluster(shards=self.SHARDS, seed=seed, splits=True)
        self.world = self.cluster.world
        self.cluster.settle()
        self.keys = {slot_of(key, self.SLOTS): key for key in [b"%d" % number for number in range(20_000)]}
        self.admin = SimAdmin(self.world, [f"node{host}:7000" for host in (1, 2, 3)])
        self.admin.run(reshape(True))
        for one, other in permutations(self.world.processes, 2):
            self.world.network.special[one, other] = LinkQuality(delay_us=self.DELAY_US, jitter_us=5_000)
        self.cluster.stagger_prepares(300)
        self.is_running = True
        self.durations_us = []

    def start_worker(self, number):
        """Keep one transaction open at all times. It writes a key near the end of each founded shard."""
        width = self.SLOTS // self.SHARDS
        keys = [self.keys[end - 1 - number] for end in range(width, self.SLOTS + 1, width)]
        began_us = 0

        def begin():
            nonlocal began_us
            began_us = self.world.agenda.now_us
            writes = [(PUT, key, b"%d" % began_us, ANY_REVISION) for key in keys]
            client.core.write_atomic(writes, client.clock.now_us() + 50_000_000).waiter = None
            client.pump()

        def completed(call):
            self.expect(call.error is None, f"a transaction failed beside splits: {call.error}")
            self.durations_us.append(self.world.agenda.now_us - began_us)
            if self.is_running:
                self.world.agenda.after(0, begin)

        client = self.world.add_client(RouterLimits(), completed)
        begin()

    def split_at(self, slot):
        """Run ``shardraft split`` with its default timeout. Returns the error, or None if the shard was split."""
        try:
            self.admin.run(split(self.world.shard_map.locate(self.keys[slot])[0].shard, self.keys[slot]))
        except ShardraftError as error:
            return error
        return None

    expect = Scene.expect

    def finish(self):
        self.is_running = False
        self.world.network.special.clear()
        self.cluster.run(seconds=3)
        self.cluster.settle()
        for process in self.world.processes.values():
            self.world.invariants.check_contents(process)


@scenario(scene_class=DistantScene)
def splits_finish_beside_slow_transactions(scene):
    for number in range(4):
        scene.start_worker(number)
        scene.cluster.run(seconds=0.7)
    scene.expect(min(scene.durations_us) > 1_200_000, "the transactions of this scenario must be slow")
    for slot in (64, 192):  # In the coordinator, and in a participant.
        error = scene.split_at(slot)
        scene.expect(error is None, f"slow transactions prevent a split: {error}")


@scenario(scene_class=DistantScene)
def a_wide_transaction_finishes_beside_continuous_splits(scene):
    scene.is_running = False
    scene.start_worker(0)
    for slot in range(900, 908):  # Each split moves the transaction's last key to a new shard.
        scene.split_at(slot)
        if scene.durations_us:
            return
    scene.expect(False, "continuous splits starve a wide transaction")


# Backups and forced recoveries. ``test_split_recovery`` has more such tests.


class MemoryBackup:
    """Both a ``BackupSink`` and a ``SavedBackup``."""

    founding_id = b""
    attempts = 0

    def begin(self, shard_map: ShardMap, taken_us, founding_id):
        self.shard_map, self.holdings, self.items, self._chunks, self._open = shard_map, [], {}, {}, []
        self.attempts += 1

    def write(self, chunk):
        self._open.append(chunk)

    def commit_shard(self):
        staged = StagedSnapshot()
        for number, chunk in enumerate(self._open):
            staged.add(number, chunk)
        state, items, _ = staged.decode()
        if state.key_range != self.shard_map.shards[len(self.holdings)].key_range:
            raise SimulationFailure(f"a backup has shard {state.shard} with another range than its map")
        index = state.last_applied
        held = ReplicaInfo(0, state.shard, 0, state.last_applied_term, index, index, state.revision, state.last_replica)
        self.holdings.append(attrs.evolve(held, end=state.key_range.end))
        self.items.update(items)
        self._chunks[state.shard], self._open = self._open, []

    def discard_shard(self):
        self._open = []

    def finish(self):
        return self

    def read_shard(self, shard):
        return iter(self._chunks[shard])


class RecoveryScene(Scene):
    """A scene for backups and forced recoveries, in which host c is the only surviving voter host."""

    def __init__(self, seed=1, log_bytes_max=1 << 20):
        super().__init__(seed, log_bytes_max)
        self.learners = self.cluster.learners()

    def admin(self):
        endpoints = [process.endpoint for process in self.world.processes.values() if process.is_up]
        return SimAdmin(self.world, endpoints), endpoints

    def back_up(self, *, stale=False, wrap=lambda procedure: procedure):
        admin, endpoints = self.admin()
        return admin.run(wrap(back_up(endpoints, MemoryBackup(), 0, stale=stale)))

    def lose(self, *others):
        self.cluster.crash(self.a, self.b, 4, 5, *others)
        self.reconnect()
        self.world.silenced.clear()
        self.cluster.run(seconds=2)

    def recover(self, **arguments):
        """Force-recover the cluster. Returns each recovered shard's source name and the ancestor it came from, or 0."""
        if not isinstance(self.world.invariants, Aftermath):
            self.world.invariants = Aftermath(self.world)
        admin, endpoints = self.admin()
        plan = admin.run(recover(endpoints, [self.a, self.b, 4, 5], WALL_US, **arguments))
        self.cluster.run(seconds=5)
        return {step.shard: (step.source_name, step.request.staged_shard) for step in plan.shards}

    def values(self):
        """Return the values of ``low`` and ``high``.

        Asserts that all running processes have the same values, and serve the shards of the newest map.
        """
        shard_map = self.cluster.process(self.c).disk.store.shard_map
        found = set()
        for process in [each for each in self.world.processes.values() if each.is_up]:
            replicas = {shard: each for shard, each in process.host.replicas.items() if each.serving}
            assert {shard: each.machine.key_range for shard, each in replicas.items()} == {
                each.shard: each.key_range for each in shard_map.shards
            }
            owners = [shard_map.locate(key) for key in (self.low, self.high)]
            stored = [replicas[shard.shard].machine.get(key) for shard, key in owners]
            found.add(tuple(each and each.value for each in stored))
        (values,) = found
        return values

    def finish(self):
        """Do nothing: healing would restart the lost hosts, so these scenarios make their own checks."""

    def push_map_to_c(self):
        self.world.operator.send(
            self.cluster.process(self.c), lambda number: PushMapRequest(number, self.world.shard_map)
        )
        self.cluster.run(seconds=0.1)


def before_each_request(action):
    def wrap(procedure):
        value = None
        while True:
            try:
                effect = procedure.send(value)
            except StopIteration as stop:
                return stop.value
            if isinstance(effect, Send):
                action(effect.request)
            value = yield effect

    return wrap


def before_each_fetch(action):
    return before_each_request(lambda request: isinstance(request, FetchRequest) and not request.number and action())


def lose_with_an_unconfirmed_end(scene, *, has_the_split):
    """Lose the majority, and restart host c with log entries that it does not know to be committed.

    The entries are an acknowledged write and, with ``has_the_split``, the split that follows it.
    """
    cluster = scene.cluster
    cluster.crash(*scene.learners)
    disk = cluster.process(scene.c).disk
    cluster.run(seconds=0.3)
    before = disk.store.old_copy()
    cluster.write(scene.high, b"later")
    if not has_the_split:
        cluster.run(seconds=0.05)
        cluster.isolate(scene.c)
    scene.split()
    cluster.write(scene.low, b"later")
    cluster.run(seconds=0.05)
    scene.lose(scene.c)
    # Simulate a disk on which only the log was written. A child replica, a new map or a flushed state would each prove
    # that the entries are committed.
    log = disk.store.logs[PARENT]
    log.hard_state = before.logs[PARENT].hard_state
    disk.store.logs, disk.store.states, disk.store.replicas = {PARENT: log}, before.states, before.replicas
    disk.store.shard_map = before.shard_map
    scene.world.invariants = Aftermath(scene.world)
    cluster.restart(scene.c)
    cluster.run(seconds=1)
    assert scene.replica(scene.c, PARENT).machine.get(scene.world.shard_map.routing_key(scene.high)).value == b"high"


@scenario(scene_class=RecoveryScene)
def a_backup_holds_splits_off_until_it_ends(scene):
    def try_to_split():
        scene.world.splitter.split(PARENT, BOUNDARY)
        scene.cluster.run(seconds=1)

    backup = scene.back_up(wrap=before_each_fetch(try_to_split))
    scene.expect((backup.attempts, scene.world.shard_map.splits) == (1, ()), "a shard was split during a backup")
    assert scene.cluster.split(PARENT, BOUNDARY) == CHILD


@scenario(scene_class=RecoveryScene)
def a_backup_starts_again_after_a_split_that_it_could_not_hold_off(scene):
    def split_once():
        if not scene.world.shard_map.splits:
            for process in scene.world.voters():
                process.host.backups._split_holds_us.clear()
            scene.split()
            scene.cluster.run(seconds=1)

    backup = scene.back_up(wrap=before_each_fetch(split_once))
    assert (backup.attempts, len(backup.holdings), len(backup.items)) == (2, 2, 2)


@scenario(scene_class=RecoveryScene)
def the_new_epoch_is_above_those_that_cancelled_splits_have_used(scene):
    admin, _ = scene.admin()
    scene.cluster.host(scene.a).split_leader.are_splits_held = lambda now_us: bool(
        scene.world.invariants.splits.recorded
    )
    late = Split(5 * SMALL_GAP, PARENT, CHILD, BOUNDARY)
    admin.run(request_leader(PARENT, RecordSplitRequest(0, PARENT, 1_000, 0, encode_splits((late,)))))
    scene.cluster.run_until(lambda: scene.replica(scene.c, PARENT).machine.epoch == late.epoch)
    scene.cluster.host(scene.a).split_leader.are_splits_held = lambda now_us: False
    lose_with_an_unconfirmed_end(scene, has_the_split=True)
    scene.recover()
    epoch = scene.cluster.process(scene.c).disk.store.shard_map.epoch
    scene.expect(epoch > scene.world.shard_map.epoch > late.epoch, "a recovery chose an epoch below one that was used")


def without_blocking(procedure):
    """Run a recovery that records no blocking split, so that only the hosts can protect a split from its map."""
    value = None
    while True:
        try:
            effect = procedure.send(value)
            if isinstance(effect, Send) and isinstance(effect.request, RecordSplitRequest):
                assert isinstance(procedure.send(None), Receive), "a request to a leader must be awaited at once"
                value = [SplitReply(0)]
                continue
        except StopIteration as stop:
            return stop.value
        value = yield effect


class PartialLossScene:
    """Shard 1 is healthy on hosts 1 to 3. Shard 2 has lost hosts 4 and 5, and so its quorum.

    A split of shard 1 at ``boundary`` moves ``key`` to shard 3.
    """

    boundary, child, survivors, lost = b"\x00\x10", 3, (1, 2, 3), (4, 5)

    def __init__(self, seed=1, log_bytes_max=None, learners=()):
        cluster = self.cluster = Cluster(spares=2, shards=2, learners=learners, seed=seed, splits=True)
        self.world = cluster.world
        cluster.settle()
        self.endpoints = [cluster.process(host).endpoint for host in self.survivors]
        self.run(set_mark(MarkKind.PLANNER_OFF, 0, 1))
        cluster.change_members(add=4, remove=1, shard=2)
        cluster.change_members(add=5, remove=3, shard=2)
        located = [(key, *self.world.shard_map.locate(key)) for key in (b"key-%d" % each for each in range(20))]
        self.key = next(key for key, shard, routing in located if shard.shard == 1 and routing >= self.boundary)
        cluster.write(self.key, b"kept")
        cluster.settle()
        cluster.crash(*self.lost)
        cluster.run(seconds=3)
        self.world.invariants = Aftermath(self.world)

    def run(self, procedure):
        return SimAdmin(self.world, self.endpoints).run(procedure)

    def recovery(self, lost=lost, **arguments):
        return recover(self.endpoints, lost, WALL_US, **arguments)

    def restart(self, *hosts):
        self.cluster.crash(*hosts)
        self.cluster.restart(*hosts)
        self.cluster.run(seconds=5)

    def try_to_split(self):
        self.world.splitter.split(1, self.boundary)
        self.cluster.run(seconds=2)

    def paused_before_its_map(self, procedure):
        """Return ``procedure`` with a pause in which the survivors restart, and shard 1 splits if it can."""
        pauses = []

        def pause(request):
            if isinstance(request, PushMapRequest) and request.shard_map.epoch > SMALL_GAP and not pauses:
                pauses.append(request)
                self.restart(*self.survivors)
                self.try_to_split()

        return before_each_request(pause)(procedure)

    def finish(self):
        """Check that the replicas of shard 1 have the range that their maps give them, and that ``key`` is readable."""
        self.cluster.run(seconds=5)
        for host in self.survivors:
            mapped = self.cluster.process(host).disk.store.shard_map.shard_by_id(1).key_range
            if self.cluster.host(host).replicas[1].machine.key_range != mapped:
                raise self.world.failure(f"the map of host {host} lacks a split")
        read = self.cluster.get(self.key, via=1)
        self.cluster.wait(read)
        assert read.error is None
        assert self.stored_values() == {b"kept"}

    def stored_values(self):
        """Return the values of ``key`` in the serving replicas of all running processes; None for one without any."""
        routing, values = self.world.shard_map.routing_key(self.key), set()
        for process in [each for each in self.world.processes.values() if each.is_up]:
            machines = [each.machine for each in process.host.replicas.values() if each.serving]
            owners = [each for each in machines if each.key_range.holds(routing)]
            values.add(owners[0].get(routing).value if owners else None)
        return values


@scenario(scene_class=PartialLossScene)
def a_paused_recovery_blocks_splits_through_restarts(scene):
    try:
        scene.run(scene.paused_before_its_map(scene.recovery()))
    except InvalidArgument as error:
        raise scene.world.failure(f"a shard was split during a recovery: {error}") from None
    scene.try_to_split()
    assert len(scene.cluster.process(1).disk.store.shard_map.splits) == 1


@scenario(scene_class=PartialLossScene)
def hosts_refuse_the_map_of_a_recovery_that_missed_a_split(scene):
    with suppress(InvalidArgument):
        scene.run(scene.paused_before_its_map(without_blocking(scene.recovery())))
    assert scene.child in scene.cluster.host(1).replicas
    assert [step.shard for step in scene.run(scene.recovery()).shards] == [2]
