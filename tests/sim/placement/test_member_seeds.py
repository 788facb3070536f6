"""Simulations in which an operator changes the voters of every shard during faults (section 6; thesis 4)."""

from __future__ import annotations

import pytest

from shardraft.sim.failure import SimulationFailure
from shardraft.sim.faults.members import MemberFaults
from shardraft.sim.faults.schedule import name_of
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import Simulation
from shardraft.types import Endpoint
from tests.sim.simulator.test_seeds import must_have_been_tested
from tests.sim.soak import MEANWHILE, MOVES

SEEDS = 24
SEEDS_PER_TEST = 4
CHANGES_MIN = 4
"""Minimum number of configurations that four seeds must commit together. The usual number is about thirty."""


def simulation(seed: int, *, seconds: float = 20.0) -> Simulation:
    """Three voter hosts and two spare hosts. Odd seeds also have two tiers with one learner each."""
    learners = (1, 1) if seed % 2 else ()
    return Simulation(SimulationOptions(seed=seed, hosts=3, spares=2, learners=learners, seconds=seconds))


@pytest.mark.seeds
@pytest.mark.parametrize("first", range(0, SEEDS, SEEDS_PER_TEST))
def test_invariants_hold_while_members_change(first: int) -> None:
    changes = 0
    for seed in range(first, first + SEEDS_PER_TEST):
        world = simulation(seed)
        must_have_been_tested(world.run())
        changes += world.world.invariants.members.changes
    assert changes >= CHANGES_MIN


def test_the_initial_committed_configurations_exclude_the_spare_hosts() -> None:
    world = simulation(3).world
    assert {len(world.invariants.members.committed(shard.shard).voters) for shard in world.shard_map.shards} == {3}
    assert [process.node for process in world.voters()] == [1, 2, 3, 4, 5]


def test_membership_faults_are_enabled_only_in_worlds_with_spares() -> None:
    world = simulation(1)
    names = {kind.__name__ for kind in MemberFaults(world.faults, world.faults.leaders).kinds}
    assert names <= {kind.__name__ for kind in world.faults.kinds()}
    without = Simulation(SimulationOptions(seed=1, learners=()))
    assert names.isdisjoint(kind.__name__ for kind in without.faults.kinds())


@pytest.mark.parametrize("kind", MOVES)
@pytest.mark.heavy
def test_the_cluster_recovers_after_voters_move_while_a_host_is_partitioned(kind: str) -> None:
    for kinds in ((kind,), (*MOVES, *MEANWHILE, "transfer leadership")):
        options = SimulationOptions(seed=MOVES.index(kind), spares=3, learners=(), seconds=10.0, kinds=kinds)
        report = Simulation(options).run()
        assert report.acknowledged > 0
        assert len(kinds) > 1 or report.faults_by_kind[kind] > 0


def test_move_faults_are_injected_only_when_kinds_names_them() -> None:
    faults = simulation(1).faults
    assert tuple(map(name_of, faults.moves.kinds)) == MOVES
    assert set(MOVES).isdisjoint(map(name_of, faults.kinds()))


@pytest.mark.heavy
def test_one_seed_gives_one_trace() -> None:
    assert simulation(5, seconds=5.0).run().trace_hash == simulation(5, seconds=5.0).run().trace_hash


MISTYPED = SimulationOptions(seed=3, hosts=3, spares=2, seconds=5.0, kinds=("mistype place",))


@pytest.mark.heavy
def test_mistyped_addresses_are_rejected_without_harm() -> None:
    assert Simulation(MISTYPED).run().faults_by_kind["mistype place"] > 0


@pytest.mark.replaces_code
def test_a_host_that_accepts_a_mistyped_address_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    def of_any_text(_kind: type[Endpoint], text: str) -> Endpoint:
        return Endpoint(text, 1)

    monkeypatch.setattr(Endpoint, "of", classmethod(of_any_text))
    with pytest.raises(SimulationFailure, match="for an address"):
        Simulation(MISTYPED).run()
