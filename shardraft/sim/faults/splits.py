"""Faults that target splits: a member misses the split entry, or applies it long after the child has advanced."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from shardraft.sim.network import both_ways
from shardraft.sim.operators.splits import Splitter
from shardraft.sim.process import Process
from shardraft.sim.world import SplitListener
from shardraft.types import ShardId

if TYPE_CHECKING:
    from shardraft.sim.faults.schedule import Faults

_ARMED_US: Final = (3_000_000, 3_000_001)


class SplitFaults:
    """The kinds of faults of ``--splits``. Each starts a split, and takes effect when the next split is committed."""

    def __init__(self, schedule: Faults, splitter: Splitter) -> None:
        self._schedule = schedule
        self._world = schedule.world
        self._splitter = splitter
        self.kinds = (
            self._miss_split,
            self._crash_at_split,
            self._stall_at_split,
            self._silence_half,
            self._move_at_split,
        )

    def _members(self, shard: ShardId) -> list[Process]:
        members = self._world.invariants.members.committed(shard).members
        return [self._world.processes[member.host] for member in members]

    def _followers(self, shard: ShardId) -> list[Process]:
        return [process for process in self._members(shard) if process is not self._world.leader_of(shard)]

    def _miss_split(self) -> bool:
        """Cut a follower off long enough to need a snapshot. At the split, reconnect it and crash other followers."""
        random, world = self._schedule.random, self._world
        shard = random.choice(world.shard_map.shards).shard
        followers = self._followers(shard)
        if not followers:
            return False
        absent = random.choice(followers)
        directions = both_ways([absent.node], [each.node for each in world.voters() if each is not absent])
        self._schedule.cut(f"{absent.node} will miss a split", directions, (6_000_000, 7_000_000))

        def inject(parent: ShardId, child: ShardId) -> None:
            self._schedule.uncut(directions)
            others = [process for process in self._followers(parent) if process is not absent]
            for process in others[: len(others) // 2 + 1]:
                self._schedule.crash(process, (1_000_000, 6_000_000))

        self._schedule.later((500_000, 4_000_000), lambda: self._split(shard, inject))
        return True

    def _crash_at_split(self) -> None:
        random = self._schedule.random

        def inject(parent: ShardId, child: ShardId) -> None:
            for process in [*self._members(parent), *self._world.learners()]:
                if random.random() < 0.5:
                    self._schedule.later((0, 30_000), partial(self._schedule.crash, process))

        self._split(0, inject)

    def _stall_at_split(self) -> None:
        """Slow one host's disk at a split, so that its replica of the child shard votes, or even receives a snapshot,
        before it has received its keys from the parent.
        """
        random = self._schedule.random

        def inject(parent: ShardId, child: ShardId) -> None:
            disk = random.choice([*self._members(parent), *self._world.learners()]).disk
            disk.slowness = random.choice((10, 100, 1000))
            self._schedule.later((200_000, 6_000_000), disk.release)

        self._split(0, inject)

    def _silence_half(self) -> None:
        """Drop all Raft messages of the parent or of the child for a while, so that the other shard gets far ahead."""
        random, silenced = self._schedule.random, self._world.silenced

        def inject(parent: ShardId, child: ShardId) -> None:
            shard = random.choice((parent, child))
            silenced.add(shard)
            self._schedule.later((200_000, 6_000_000), partial(silenced.discard, shard))

        self._split(0, inject)

    def _move_at_split(self) -> None:
        """Move a replica of the parent, and then one of the child, right after the split."""
        random, world = self._schedule.random, self._world

        def move(shard: ShardId) -> None:
            members = self._members(shard)
            spares = [each for each in world.voters() if each not in members and each.node not in world.absent]
            if spares:
                world.operator.change_members(shard, add=random.choice(spares).node, remove=random.choice(members).node)

        def inject(parent: ShardId, child: ShardId) -> None:
            self._schedule.later((0, 10_000), partial(move, parent))
            self._schedule.later((50_000, 1_000_000), partial(move, child))

        self._split(0, inject)

    def _split(self, shard: ShardId, inject: SplitListener) -> None:
        listeners = self._world.split_listeners

        def disarm() -> None:
            if fire in listeners:
                listeners.remove(fire)

        def fire(parent: ShardId, child: ShardId) -> None:
            disarm()
            # Defer the fault, so that it does not run inside the turn that commits the entry.
            self._schedule.later((0, 1), partial(inject, parent, child))

        listeners.append(fire)
        self._schedule.later(_ARMED_US, disarm)
        self._splitter.split(shard)
