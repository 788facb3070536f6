"""Each ending of a simulation runs its checks, and fails if they do not hold."""

import pytest

from shardraft.sim.checks.history import Operation, OperationKind
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.network import both_ways
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import Simulation

pytestmark = pytest.mark.heavy


def small_world(**options):
    return Simulation(SimulationOptions(seed=1, shards=1, learners=(), seconds=2.0, only_faults=(), **options))


@pytest.mark.parametrize("disaster", [False, True])
def test_a_read_of_a_value_that_nobody_wrote_fails_the_run(disaster):
    simulation = small_world(disaster=disaster)
    history = simulation.world.workload.history
    positions = history.next_position(), history.next_position()
    history.operations.append(Operation(b"unwritten", OperationKind.GET, *positions, b"x", revision=1))
    with pytest.raises(SimulationFailure, match="unwritten"):
        simulation.run()


def test_a_refused_write_that_was_applied_before_a_disaster_fails_the_run():
    simulation = small_world(disaster=True)
    workload = simulation.world.workload
    simulation.world.agenda.after(1_900_000, lambda: workload.refused_values.update(workload.values))
    with pytest.raises(SimulationFailure, match="certainly not applied"):
        simulation.run()


def test_the_locks_before_a_disaster_are_checked():
    assert small_world(disaster=True, locks=True).run().checked["locks_taken"] > 0


@pytest.mark.parametrize(("hosts", "writes"), [(1, None), (3, 1), (5, 1)])
def test_a_majority_accepts_writes_before_the_others_heal(hosts, writes):
    assert small_world(hosts=hosts, partial_healing=True).run().checked.get("majority_writes") == writes


def test_a_majority_without_progress_fails_the_run():
    simulation = small_world(partial_healing=True)
    simulation.world.agenda.after(2_000_001, simulation.world.cut, [*both_ways([1], [2, 3]), *both_ways([2], [3])])
    with pytest.raises(SimulationFailure, match="no progress in shard 1 without hosts"):
        simulation.run()


def healing_late(hosts, seconds):
    """Return a simulation in which ``hosts`` stay paused for ``seconds`` after healing. Its recovery bound is 10 s."""
    simulation = small_world()
    world = simulation.world
    for host in hosts:
        world.agenda.after(2_000_001, world.processes[host].pause, seconds * 1_000_000)
    return simulation


@pytest.mark.parametrize(("seconds", "slow"), [(5, []), (12, ["replicas"]), (45, ["replicas"])])
def test_a_replica_that_catches_up_late_is_reported_as_slow(seconds, slow):
    report = healing_late([3], seconds).run()
    assert report.slow_recoveries == slow
    assert ("slower than expected: replicas" in "".join(report.lines())) == bool(slow)


def test_a_replica_that_is_behind_after_five_times_the_bound_fails_the_run():
    with pytest.raises(SimulationFailure, match="3 has not caught up"):
        healing_late([3], 55).run()


def test_a_late_write_fails_the_run_at_the_bound():
    with pytest.raises(SimulationFailure, match="a write to shard 1 did not succeed") as failed:
        healing_late([2, 3], 12).run()
    assert failed.value.time_us == 12_000_000


def test_a_late_election_fails_the_run_even_if_the_writes_wait_for_the_replicas():
    simulation = small_world()
    simulation.faults.moves.leaves_silence = True  # Healing is then three seconds later.
    for host in (2, 3):
        simulation.world.agenda.after(5_000_001, simulation.world.processes[host].pause, 20_000_000)
    simulation.world.agenda.after(4_999_999, simulation.world.crash, 1)
    with pytest.raises(SimulationFailure, match="shard 1 has no leader"):
        simulation.run()
