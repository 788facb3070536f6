"""Randomized runs violate no invariant, and the group makes progress once the faults are healed (see ``world``)."""

from __future__ import annotations

import pytest

from shardraft.raft.ready import StateLost, TransferBegan, TransferGivenUp
from tests.raft.world import World

SEEDS = range(120)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.sweep
def test_a_random_world_violates_no_invariant_and_recovers(seed: int) -> None:
    world = World(seed)
    world.live()
    world.recover()
    refused = [reason for replica in world.cluster.nodes for reason in world.cluster.refusals(replica)]
    assert refused == [], "correct replicas never send what must be refused"
    lost = [
        log_event
        for node in world.cluster.nodes.values()
        for log_event in node.log_events
        if isinstance(log_event, StateLost)
    ]
    assert lost == [], "disks that keep what they said they keep are never accused"


def test_the_same_seed_makes_the_same_world() -> None:
    def trace(seed: int) -> list[tuple[int, object]]:
        world = World(seed)
        world.live()
        return world.cluster.trace

    assert trace(4) == trace(4)
    assert trace(4) != trace(5)


@pytest.mark.heavy
def test_the_random_worlds_cover_changes_transfers_and_deletions() -> None:
    """Guard against a stress test that passes only because it never reaches the difficult cases."""
    worlds = [World(seed) for seed in range(0, 120, 4)]
    for world in worlds:
        world.live()
    said = [what for world in worlds for _, what in world.cluster.trace]
    memberships = [membership for world in worlds for membership in world.cluster.invariants.memberships.values()]
    assert sum(membership.is_joint for membership in memberships) >= 20
    assert sum(bool(membership.staging) for membership in memberships) >= 20
    assert sum(isinstance(what, TransferBegan) for what in said) >= 20
    assert sum(isinstance(what, TransferGivenUp) for what in said) >= 3
    assert sum(len(world.cluster.destroyed) for world in worlds) >= 20
