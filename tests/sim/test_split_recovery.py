"""Backups and forced recoveries whose sources are before, in the middle of, or after a split."""

import attrs
import pytest

from shardraft.admin.backup import back_up
from shardraft.admin.operations import ask_leader, host_reports, set_mark
from shardraft.admin.procedure import Send
from shardraft.admin.recover import recover
from shardraft.errors import Conflict
from shardraft.host.control.backups import FETCH_IDLE_US_MAX
from shardraft.kv.transactions.steps import (
    POSITION_BITS,
    Begin,
    Commit,
    Prepare,
    encode_step,
    part_to_apply,
    part_to_prepare,
)
from shardraft.placement.splits import starting_request
from shardraft.raft.entry import EntryKind
from shardraft.requests.placement import TellMapRequest
from shardraft.requests.recovery import FetchRequest, Holding, HoldSplitsRequest
from shardraft.requests.splits import RecordSplitRequest
from shardraft.shards.lineage import SMALL_GAP
from shardraft.shards.marks import MarkKind
from shardraft.shards.shard_map import ShardMap
from shardraft.shards.splits import Split, encode_splits
from shardraft.sim.cluster import Cluster
from shardraft.sim.copies import StagedCopy
from shardraft.sim.disaster import Aftermath
from shardraft.sim.options import SimulationOptions
from shardraft.sim.procedures import SimAdmin
from shardraft.sim.run import simulate
from tests.kv.replica import batch_of, put
from tests.sim.split_scenarios import BOUNDARY, CHILD, PARENT, Scene

WALL_US = 1_800_000_000_000_000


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
        staged = StagedCopy()
        for number, chunk in enumerate(self._open):
            staged.add(number, chunk)
        state, items, _ = staged.decode()
        assert state.key_range == self.shard_map.shards[len(self.holdings)].key_range
        index = state.last_applied
        held = Holding(0, state.shard, 0, state.last_applied_term, index, index, state.revision, state.last_replica)
        self.holdings.append(attrs.evolve(held, end=state.key_range.end))
        self.items.update(items)
        self._chunks[state.shard], self._open = self._open, []

    def discard_shard(self):
        self._open = []

    def finish(self):
        return self

    def read_shard(self, shard):
        return iter(self._chunks[shard])


class Rescue(Scene):
    """Host c is the one that survives."""

    def __init__(self, log_bytes_max=1 << 20):
        super().__init__(1, log_bytes_max)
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
        """Returns where each shard came from."""
        if not isinstance(self.world.invariants, Aftermath):
            self.world.invariants = Aftermath(self.world)
        admin, endpoints = self.admin()
        plan = admin.run(recover(endpoints, [self.a, self.b, 4, 5], WALL_US, **arguments))
        self.cluster.run(seconds=5)
        return {step.shard: (step.source_name, step.request.staged_shard) for step in plan.shards}

    def values(self):
        """Of both keys. Every process that runs must have the same, in the shards of the newest map."""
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

    def tell_c_the_map(self):
        self.world.operator.tell(
            self.cluster.process(self.c), lambda number: TellMapRequest(number, self.world.shard_map)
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


# Backups.


def test_a_backup_holds_splits_off_until_it_ends():
    scene = Rescue()

    def try_to_split():
        scene.world.splitter.split(PARENT, BOUNDARY)
        scene.cluster.run(seconds=1)

    backup = scene.back_up(wrap=before_each_fetch(try_to_split))
    assert (backup.attempts, scene.world.shard_map.splits) == (1, ())
    assert scene.cluster.split(PARENT, BOUNDARY) == CHILD


def test_a_hold_on_splits_expires():
    scene = Rescue()
    scene.world.operator.tell(scene.cluster.process(scene.a), lambda number: HoldSplitsRequest(number, is_held=True))
    scene.cluster.run(seconds=0.1)
    backups, now_us = scene.cluster.host(scene.a).backups, scene.cluster.process(scene.a).clock.now_us()
    assert backups.are_splits_held(now_us)
    assert not backups.are_splits_held(now_us + FETCH_IDLE_US_MAX)


def test_a_backup_starts_again_after_a_split_that_it_could_not_hold_off():
    scene = Rescue()

    def split_once():
        if not scene.world.shard_map.splits:
            for process in scene.world.voters():
                process.host.backups._split_holds_us.clear()
            scene.split()
            scene.cluster.run(seconds=1)

    backup = scene.back_up(wrap=before_each_fetch(split_once))
    assert (backup.attempts, len(backup.holdings), len(backup.items)) == (2, 2, 2)


def test_a_stale_backup_uses_the_ranges_that_the_survivor_has():
    scene = Rescue()
    scene.cluster.isolate(scene.c)
    scene.split()
    scene.lose(*scene.learners)
    scene.tell_c_the_map()
    backup = scene.back_up(stale=True)
    assert (len(backup.holdings), len(backup.items)) == (1, 2)


# Recovery.


def lose_with_an_unconfirmed_end(scene, *, has_the_split):
    """Host c has an acknowledged write, and perhaps the split after it, but restarts without knowing them committed."""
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
    # Only the log was written. A child, a map and a flushed state would each show that the entries are committed.
    log = disk.store.logs[PARENT]
    log.hard_state = before.logs[PARENT].hard_state
    disk.store.logs, disk.store.states, disk.store.replicas = {PARENT: log}, before.states, before.replicas
    disk.store.shard_map = before.shard_map
    scene.world.invariants = Aftermath(scene.world)
    cluster.restart(scene.c)
    cluster.run(seconds=1)
    assert scene.replica(scene.c, PARENT).machine.get(scene.world.shard_map.routing_key(scene.high)).value == b"high"


def test_a_split_that_no_survivor_knows_to_be_committed_is_undone():
    scene = Rescue()
    lose_with_an_unconfirmed_end(scene, has_the_split=True)
    assert scene.recover() == {PARENT: (f"host {scene.c}", 0)}
    assert scene.values() == (b"later", b"later")
    shard_map = scene.cluster.process(scene.c).disk.store.shard_map
    assert shard_map.epoch > scene.world.shard_map.epoch
    assert shard_map.next_shard > CHILD
    assert scene.cluster.read(scene.high) == b"later"


def test_the_new_epoch_is_above_those_that_cancelled_splits_have_used():
    scene = Rescue()
    admin, _ = scene.admin()
    scene.cluster.host(scene.a).split_leader.are_splits_held = lambda now_us: bool(
        scene.world.invariants.splits.recorded
    )
    late = Split(5 * SMALL_GAP, PARENT, CHILD, BOUNDARY)
    admin.run(ask_leader(PARENT, RecordSplitRequest(0, PARENT, 1_000, 0, encode_splits((late,)))))
    scene.cluster.run_until(lambda: scene.replica(scene.c, PARENT).machine.epoch == late.epoch)
    scene.cluster.host(scene.a).split_leader.are_splits_held = lambda now_us: False
    lose_with_an_unconfirmed_end(scene, has_the_split=True)
    scene.recover()
    assert scene.cluster.process(scene.c).disk.store.shard_map.epoch > scene.world.shard_map.epoch > late.epoch


def test_a_healthy_shard_does_not_split_behind_the_recovery_when_its_hosts_forget_the_hold():
    cluster = Cluster(spares=2, shards=2, splits=True)
    cluster.settle()
    world, lost = cluster.world, [4, 5]
    endpoints = [cluster.process(host).endpoint for host in (1, 2, 3)]
    other, phases = SimAdmin(world, endpoints), []
    other.run(set_mark(MarkKind.PLANNER_OFF, 0, 1))
    cluster.change_members(add=4, remove=1, shard=2)
    cluster.change_members(add=5, remove=3, shard=2)
    cluster.settle()
    cluster.crash(*lost)
    cluster.run(seconds=3)
    world.invariants = Aftermath(world)

    def interfere(request):
        if isinstance(request, HoldSplitsRequest) and not phases:
            phases.append("recorded")
            other.run(ask_leader(1, starting_request(other.run(host_reports()), 1, b"\x00\x10", 1_000)))
        elif isinstance(request, TellMapRequest) and phases == ["recorded"]:
            phases.append("forgotten")  # As after a restart, or while the operator's machine is suspended.
            for host in (1, 2, 3):
                cluster.host(host).backups._split_holds_us.clear()
            cluster.run(seconds=5)

    SimAdmin(world, endpoints).run(before_each_request(interfere)(recover(endpoints, lost, WALL_US)))
    cluster.run(seconds=5)
    assert phases == ["recorded", "forgotten"]
    for host in (1, 2, 3):
        shard_map = cluster.process(host).disk.store.shard_map
        assert cluster.host(host).replicas[1].machine.key_range == shard_map.shard_by_id(1).key_range


@pytest.mark.parametrize("has_the_split", [False, True])
def test_a_child_without_data_is_recovered_from_the_log_of_its_parent(has_the_split):
    scene = Rescue()
    lose_with_an_unconfirmed_end(scene, has_the_split=has_the_split)
    scene.tell_c_the_map()
    assert scene.recover() == {CHILD: (f"host {scene.c}", PARENT), PARENT: (f"host {scene.c}", 0)}
    assert scene.values() == (b"later" if has_the_split else b"low", b"later")


def test_a_learner_knows_the_split_and_the_host_does_not():
    scene = Rescue()
    scene.cluster.isolate(scene.c)
    scene.split()
    scene.cluster.write(scene.high, b"later")
    scene.cluster.run(seconds=3)
    scene.lose()
    assert {name.split()[0] for name, _ in scene.recover().values()} == {"learner"}
    assert scene.values() == (b"low", b"later")


def test_a_learner_that_was_down_gives_up_a_shard_whose_split_is_undone():
    scene = Rescue()
    scene.cluster.isolate(scene.c)
    scene.split()
    scene.cluster.write(scene.high, b"lost")
    scene.cluster.run(seconds=3)
    scene.lose(*scene.learners)
    assert list(scene.recover()) == [PARENT]
    for _ in range(2):
        scene.cluster.restart(*scene.learners)
        scene.cluster.run(seconds=10)
        assert scene.values() == (b"low", b"high")
        assert all(scene.cluster.host(each).tree.learner.is_following for each in scene.learners)
        scene.cluster.crash(*scene.learners)
    assert all(list(scene.cluster.process(each).disk.store.states) == [PARENT] for each in scene.learners)


@pytest.mark.parametrize("is_coordinator", [False, True])
def test_a_transaction_with_a_shard_whose_split_is_undone_releases_its_keys(is_coordinator):
    scene = Rescue()
    lose_with_an_unconfirmed_end(scene, has_the_split=True)
    scene.recover()
    host, keys = (
        scene.cluster.host(scene.c),
        [scene.world.shard_map.routing_key(each) for each in (scene.low, scene.high)],
    )
    voter, now_us = host.voters[PARENT], scene.cluster.process(scene.c).clock.now_us()
    batch = batch_of(*[put(key, b"part") for key in keys], atomic=True)
    number = (voter.log.last_index + 1) << POSITION_BITS
    steps = [Prepare(CHILD, 5 << POSITION_BITS, part_to_prepare(batch, [0]), False)]
    if is_coordinator:
        steps = [Begin(batch, [PARENT, CHILD], False), Commit(number, part_to_apply(batch, [0]))]
    voter.raft.propose(EntryKind.TRANSACTION, b"".join(map(encode_step, steps)), now_us)
    host.touch(voter)
    scene.cluster.run_until(lambda: voter.machine.is_in_transaction)
    scene.cluster.run_until(lambda: not voter.machine.is_in_transaction)
    assert scene.cluster.read(scene.low) == (b"part" if is_coordinator else b"later")


def test_a_backup_knows_the_split_and_the_host_does_not():
    scene = Rescue()
    scene.cluster.crash(scene.c)
    scene.split()
    scene.cluster.write(scene.high, b"later")
    backup = scene.back_up()
    scene.lose(*scene.learners)
    scene.cluster.restart(scene.c)
    assert scene.recover(backup=backup) == {PARENT: ("the backup", 0), CHILD: ("the backup", 0)}
    assert scene.values() == (b"low", b"later")


def test_a_backup_from_before_the_split_serves_both_halves():
    scene = Rescue()
    scene.cluster.crash(scene.c)
    scene.cluster.write(scene.high, b"later")
    backup = scene.back_up()
    scene.split()
    scene.lose(*scene.learners)
    scene.cluster.restart(scene.c)
    scene.tell_c_the_map()
    assert scene.recover(backup=backup) == {PARENT: ("the backup", 0), CHILD: ("the backup", PARENT)}
    assert scene.values() == (b"low", b"later")


def test_keys_given_up_in_a_split_that_no_map_has_get_a_shard():
    scene = Rescue()
    backup, store = scene.back_up(), scene.cluster.process(scene.c).disk.store
    unsplit = store.shard_map
    scene.split()
    scene.cluster.settle()
    scene.cluster.run(seconds=1)
    scene.lose(scene.c, *scene.learners)
    # As if the host had got past the split by a snapshot, and had heard nothing else.
    store.shard_map = unsplit
    del store.states[CHILD], store.logs[CHILD], store.replicas[CHILD]
    parent = store.states[PARENT]
    parent.state = attrs.evolve(parent.state, splits=b"")
    scene.world.invariants = Aftermath(scene.world)
    scene.cluster.restart(scene.c)
    with pytest.raises(Conflict, match="no data is left"):
        scene.recover()
    sources = scene.recover(backup=backup)
    assert sorted(sources.values()) == [(f"host {scene.c}", 0), ("the backup", PARENT)]
    assert CHILD not in sources
    assert scene.values() == (b"low", b"high")


@pytest.mark.seeds
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("features", [{}, {"hosts": 5}, {"spares": 2, "learners": ()}, {"transactions": True}])
def test_a_disaster_in_the_middle_of_a_split(features, seed):
    report = simulate(SimulationOptions(seed=seed, seconds=1.0, splits=True, disaster=True, **features))
    assert report.checked["replicas_compared"] >= 3


def test_recovery_works_where_splits_are_allowed_but_their_feature_level_is_not_in_use():
    report = simulate(SimulationOptions(seed=103, seconds=3.0, splits=True, disaster=True, upgrades=True))
    assert report.checked["replicas_compared"]


@pytest.mark.seeds
@pytest.mark.parametrize("seed", range(4))
def test_disks_are_emptied_around_splits(seed):
    report = simulate(SimulationOptions(seed=seed, seconds=0.5, splits=True, empty_disks=True))
    assert report.checked["disks_emptied"]
