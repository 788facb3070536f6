"""Backups and forced recoveries whose sources are before, in the middle of, or after a split."""

import attrs
import pytest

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
from shardraft.raft.entry import EntryKind
from shardraft.requests.recovery import HoldSplitsRequest
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft.sim.scenarios.disaster import Aftermath
from tests.kv.replica import batch_of, put
from tests.sim.splits.split_scenarios import (
    CHILD,
    PARENT,
    RecoveryScene,
    lose_with_an_unconfirmed_end,
)

# Backups.


def test_a_hold_on_splits_expires():
    scene = RecoveryScene()
    scene.world.operator.send(scene.cluster.process(scene.a), lambda number: HoldSplitsRequest(number, is_held=True))
    scene.cluster.run(seconds=0.1)
    backups, now_us = scene.cluster.host(scene.a).backups, scene.cluster.process(scene.a).clock.now_us()
    assert backups.are_splits_held(now_us)
    assert not backups.are_splits_held(now_us + FETCH_IDLE_US_MAX)


def test_a_stale_backup_uses_the_ranges_that_the_survivor_has():
    scene = RecoveryScene()
    scene.cluster.isolate(scene.c)
    scene.split()
    scene.lose(*scene.learners)
    scene.push_map_to_c()
    backup = scene.back_up(stale=True)
    assert (len(backup.holdings), len(backup.items)) == (1, 2)


# Recovery.


def test_a_split_that_no_survivor_knows_to_be_committed_is_undone():
    scene = RecoveryScene()
    lose_with_an_unconfirmed_end(scene, has_the_split=True)
    assert scene.recover() == {PARENT: (f"host {scene.c}", 0)}
    assert scene.values() == (b"later", b"later")
    shard_map = scene.cluster.process(scene.c).disk.store.shard_map
    assert shard_map.epoch > scene.world.shard_map.epoch
    assert shard_map.next_shard > CHILD
    assert scene.cluster.read(scene.high) == b"later"


@pytest.mark.parametrize("has_the_split", [False, True])
def test_a_child_without_data_is_recovered_from_the_log_of_its_parent(has_the_split):
    scene = RecoveryScene()
    lose_with_an_unconfirmed_end(scene, has_the_split=has_the_split)
    scene.push_map_to_c()
    assert scene.recover() == {CHILD: (f"host {scene.c}", PARENT), PARENT: (f"host {scene.c}", 0)}
    assert scene.values() == (b"later" if has_the_split else b"low", b"later")


def test_recovery_uses_a_learner_that_has_the_split_when_the_host_does_not():
    scene = RecoveryScene()
    scene.cluster.isolate(scene.c)
    scene.split()
    scene.cluster.write(scene.high, b"later")
    scene.cluster.run(seconds=3)
    scene.lose()
    assert {name.split()[0] for name, _ in scene.recover().values()} == {"learner"}
    assert scene.values() == (b"low", b"later")


@pytest.mark.heavy
def test_a_learner_that_was_down_deletes_a_shard_whose_split_is_undone():
    scene = RecoveryScene()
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
    scene = RecoveryScene()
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
        steps = [Begin(batch, [PARENT, CHILD]), Commit(number, part_to_apply(batch, [0]))]
    voter.raft.propose(EntryKind.TRANSACTION, b"".join(map(encode_step, steps)), now_us)
    host.touch(voter)
    scene.cluster.run_until(lambda: voter.machine.is_in_transaction)
    scene.cluster.run_until(lambda: not voter.machine.is_in_transaction)
    assert scene.cluster.read(scene.low) == (b"part" if is_coordinator else b"later")


def test_recovery_uses_a_backup_that_has_the_split_when_the_host_does_not():
    scene = RecoveryScene()
    scene.cluster.crash(scene.c)
    scene.split()
    scene.cluster.write(scene.high, b"later")
    backup = scene.back_up()
    scene.lose(*scene.learners)
    scene.cluster.restart(scene.c)
    assert scene.recover(backup=backup) == {PARENT: ("the backup", 0), CHILD: ("the backup", 0)}
    assert scene.values() == (b"low", b"later")


def test_a_backup_from_before_the_split_serves_both_halves():
    scene = RecoveryScene()
    scene.cluster.crash(scene.c)
    scene.cluster.write(scene.high, b"later")
    backup = scene.back_up()
    scene.split()
    scene.lose(*scene.learners)
    scene.cluster.restart(scene.c)
    scene.push_map_to_c()
    assert scene.recover(backup=backup) == {PARENT: ("the backup", 0), CHILD: ("the backup", PARENT)}
    assert scene.values() == (b"low", b"later")


def test_keys_moved_by_a_split_that_no_map_records_get_a_new_shard():
    scene = RecoveryScene()
    backup, store = scene.back_up(), scene.cluster.process(scene.c).disk.store
    unsplit = store.shard_map
    scene.split()
    scene.cluster.settle()
    scene.cluster.run(seconds=1)
    scene.lose(scene.c, *scene.learners)
    # Simulate a host that got past the split with a snapshot of the parent, and received nothing else about it.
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


@pytest.mark.seeds
@pytest.mark.parametrize("seed", range(4))
def test_disks_are_emptied_around_splits(seed):
    report = simulate(SimulationOptions(seed=seed, seconds=0.5, splits=True, empty_disks=True))
    assert report.checked["disks_emptied"]
