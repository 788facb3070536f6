"""Faults that disturb transaction messages while Raft keeps working, so that each phase of a commit lasts longer."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random

from shardraft.host.messages import TransactionMessage
from shardraft.host.transactions.messages import Receipt, TryPrepare, Vote, decode_items
from shardraft.kv.transactions.steps import Apply, OpenList, Prepare, Resolve
from shardraft.sim.faults.disks import Schedule
from shardraft.sim.world import StepFilter


def carries(message: TransactionMessage, kind: type) -> bool:
    return any(isinstance(item, kind) for item in decode_items(message.payload))


class TransactionFaults:
    """The kinds of faults of ``--transactions``."""

    def __init__(self, schedule: Schedule) -> None:
        self._schedule = schedule
        self._world = schedule.world
        self.kinds: list[Callable[[], None]] = [
            self._delay_steps,
            self._block_steps,
            self._interrupt_commits,
            self._crash_coordinators,
        ]

    def _install(self, step_filter: StepFilter) -> None:
        filters = self._world.step_filters
        filters.append(step_filter)
        self._schedule.later((500_000, 4_000_000), partial(filters.remove, step_filter))

    def _delay_steps(self) -> None:
        """For a while, lose or delay transaction messages, and repeat some long after their transaction has ended."""
        random = self._schedule.random
        self._install(partial(self._delay, random, random.choice((10_000, 40_000, 300_000))))

    def _delay(self, random: Random, us_max: int, message: TransactionMessage, send: Callable[[], None]) -> bool:
        if random.random() < 0.9:
            self._world.agenda.after(random.randrange(us_max), send)
        if random.random() < 0.5:
            self._world.agenda.after(random.randrange(500_000, 700_000), self._repeat, send)
        return False

    def _repeat(self, send: Callable[[], None]) -> None:
        if self._schedule.is_running:
            send()

    def _block_steps(self) -> None:
        """For a while, drop one kind of transaction message, either to all shards or to one shard."""
        random = self._schedule.random
        kinds: list[type] = [Prepare, TryPrepare, Resolve, Vote, Apply, Apply, Receipt, OpenList]
        kind, shard = random.choice(kinds), random.choice((0, random.choice(self._world.shard_map.shards).shard))
        self._world.record(f"no {kind.__name__} reaches " + (f"shard {shard}" if shard else "any shard"))
        self._install(lambda message, send: shard not in (0, message.shard) or not carries(message, kind))

    def _interrupt_commits(self) -> None:
        """For a while, crash leaders or transfer their leadership just as they send or receive a transaction
        message.
        """
        self._install(partial(self._interrupt, self._schedule.random))

    def _interrupt(self, random: Random, message: TransactionMessage, send: Callable[[], None]) -> bool:
        world, schedule = self._world, self._schedule
        shard = random.choice((message.shard, message.from_shard))
        leader, draw = world.leader_of(shard), random.random()
        if leader is not None and draw < 0.03:
            schedule.later((1, 2_000), partial(schedule.crash, leader, (1_000, 300_000)))
        elif draw < 0.1:
            schedule.later((1, 2_000), partial(world.operator.transfer, shard, random.choice(world.voters()).node))
        return True

    def _crash_coordinators(self) -> None:
        """For a while, crash coordinators' leaders whose last steps have reached the participants but no follower."""
        self._install(partial(self._crash_coordinator, self._schedule.random))

    def _crash_coordinator(self, random: Random, message: TransactionMessage, send: Callable[[], None]) -> bool:
        world, schedule = self._world, self._schedule
        shard = message.shard if carries(message, Vote) or carries(message, Receipt) else message.from_shard
        leader = world.leader_of(shard)
        # ``Resolve`` is rare, and only a crash during it passes a refused record on to a third leader.
        if leader is None or world.silenced or random.random() > (0.6 if carries(message, Resolve) else 0.05):
            return True
        world.silenced.add(shard)
        schedule.later((20_000, 21_000), partial(schedule.crash, leader, (200_000, 600_000)))
        world.agenda.after(22_000, world.silenced.discard, shard)
        return not carries(message, Prepare) or random.random() < 0.5
