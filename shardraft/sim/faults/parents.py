"""Faults of the read tree, injected one at a time. Each checks that the tree heals while the fault still lasts.

The check is made only in worlds that have no other kinds of faults, because other faults may prevent progress.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.host.events import Tick
from shardraft.learner.ready import Following
from shardraft.shards.parts import learner_id
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.faults.disks import Schedule
from shardraft.sim.network import REGION_ROUND_TRIPS_US, both_ways
from shardraft.sim.process import Process
from shardraft.types import HostId, ShardId

KINDS: Final = ("kill parent", "silence parent", "cut off parent", "suspend quorum")
_LASTS_US: Final = 3_000_000
_ELECTION_US: Final = 4_000_000
"""The additional duration of a fault that may remove a leader, to allow for an election."""
_READ_US: Final = 100_000
_AGE_US_MAX: Final = 1_000_000
_HEALING_ROUND_TRIPS: Final = 6
"""To notice the fault, connect to another parent, try it, attach, fetch the missing entries, and obtain a proof."""


def sources_of(process: Process) -> dict[ShardId, HostId]:
    """Return the current parent of each shard of a learner; empty if the process is down or is not a learner."""
    learner = process.host.tree.learner if process.host is not None else None
    return {} if learner is None else {status.shard: status.parent for status in learner.shards()}


def is_following(process: Process) -> bool:
    """Returns whether a learner is up, and all its shards are following their parents."""
    learner = process.host.tree.learner if process.host is not None else None
    return learner is not None and learner.is_following


def _is_copying(process: Process) -> bool:
    learner = process.host.tree.learner if process.host is not None else None
    return learner is not None and any(status.following is Following.COPYING for status in learner.shards())


def read_at(process: Process, age_us_max: int) -> bool:
    """Simulate a bounded read of each shard on ``process``. Returns whether all would be answered without waiting."""
    host = process.host
    if host is None or process.is_paused:
        return False
    ages_us = [host.proofs.keep_fresh(each, age_us_max, process.clock.now_us()) for each in host.replicas.values()]
    process.take(Tick)
    return all(age_us is not None and age_us <= age_us_max for age_us in ages_us)


class ParentFaults:
    """The kinds of faults that make a parent unusable.

    A fault returns False while a learner is not following its parents, or another of these faults is in progress.
    """

    def __init__(self, schedule: Schedule) -> None:
        self._schedule = schedule
        self._world = schedule.world
        self._until_us = 0
        self._began_us = 0
        self._chunks_before: dict[HostId, int] = {}
        """The snapshot chunks that each learner had received when the current fault began."""
        self._children_of_lost: set[HostId] = set()
        self._exempt: set[HostId] = set()
        """The learners that paused or copied a snapshot during the current fault, and their descendants."""
        options = self._world.options
        self._round_trip_us = max(REGION_ROUND_TRIPS_US[: options.regions], default=0) * len(options.learners)
        """The most that distance adds to a round trip from the last tier to the voters."""
        self.kinds: tuple[Callable[[], bool | None], ...] = (
            self._kill_parent,
            self._silence_parent,
            self._cut_off_parent,
            self._suspend_quorum,
        )

    def _kill_parent(self) -> bool:
        return self._inject(lambda parent, lasts_us: self._schedule.crash(parent, (lasts_us, lasts_us + 1)))

    def _silence_parent(self) -> bool:
        return self._inject(lambda parent, lasts_us: parent.pause(lasts_us))

    def _cut_off_parent(self) -> bool:
        """Cut a parent off from all hosts and learners except its children, to which it still appears alive."""

        def cut(parent: Process, lasts_us: int) -> None:
            others = [each for each in self._world.processes.values() if each is not parent]
            strangers = [each.node for each in others if parent.node not in sources_of(each).values()]
            directions = both_ways([parent.node], strangers)
            self._schedule.cut(f"{parent.node} reaches only its children", directions, (lasts_us, lasts_us + 1))

        return self._inject(cut)

    def _suspend_quorum(self) -> bool:
        """Briefly partition all voters.

        No parent can provide a freshness proof, and no learner should switch parents.
        """
        if not self._is_healthy():
            return False
        hosts = [process.node for process in self._world.voters()]
        directions = [(one, other) for one in hosts for other in hosts if one != other]
        self._schedule.cut("the voters are apart", directions, (300_000, 1_200_000))
        self._observe(None, _ELECTION_US + _HEALING_ROUND_TRIPS * self._round_trip_us)
        return True

    def _is_healthy(self) -> bool:
        world = self._world
        learners = world.learners()
        return bool(learners) and world.agenda.now_us >= self._until_us and all(map(is_following, learners))

    def _inject(self, harm: Callable[[Process, int], None]) -> bool:
        if not self._is_healthy():
            return False
        world = self._world
        parents = sorted({host for learner in world.learners() for host in sources_of(learner).values()})
        parent = world.processes[self._schedule.random.choice(parents)]
        lasts_us = _LASTS_US if parent.is_learner else _LASTS_US + _ELECTION_US
        lasts_us += _HEALING_ROUND_TRIPS * self._round_trip_us
        endpoint = self._given_endpoint(parent)
        if parent.is_learner and any(each.parents == (endpoint,) for each in world.learners()):
            # A learner with no other configured parent waits this long before it falls back to its ancestors.
            lasts_us += world.config.limits.parent_lacks_ms_max * 1000 * (len(world.options.learners) - 1)
        world.record(f"the children of {parent.node} lose it")
        self._observe(parent, lasts_us - _READ_US)
        harm(parent, lasts_us)
        return True

    def _observe(self, lost: Process | None, lasts_us: int) -> None:
        world = self._world
        end_us = world.agenda.now_us + lasts_us
        self._until_us = end_us + _LASTS_US
        self._began_us = world.agenda.now_us
        self._chunks_before = {learner.node: learner.disk.store.chunks_staged for learner in world.learners()}
        self._exempt.clear()
        before = {learner.node: sources_of(learner) for learner in world.learners() if learner is not lost}
        self._children_of_lost = {node for node, sources in before.items() if lost and lost.node in sources.values()}
        self._read(before, 0 if lost is None else lost.node, end_us)

    def _read(self, before: dict[HostId, dict[ShardId, HostId]], lost: HostId, end_us: int) -> None:
        world = self._world
        if not self._schedule.is_running:
            return
        stale = [learner.node for learner in world.learners() if not read_at(learner, self._age_us_max(learner))]
        is_over = world.agenda.now_us >= end_us
        if not is_over:
            world.agenda.after(_READ_US, self._read, before, lost, end_us)
        self._exempt_copying_learners()
        self._exempt_paused_learners(before)
        if not self._must_heal():
            return
        for node, sources in before.items():
            if node in self._exempt:
                continue
            if is_over:
                self._check_healed(world.processes[node], lost, is_stale=node in stale)
            if is_over or not lost:  # A learner that left without need would have returned by the end.
                self._check_stayed(world.processes[node], sources, lost)

    def _age_us_max(self, process: Process) -> int:
        """A proof ages on its own trip and on that of the next. A detour through a sibling adds tiers to both."""
        learner = None if process.host is None else process.host.tree.learner
        tiers = len(self._world.options.learners)
        tier = tiers if learner is None else max(tiers, learner.tier or 0)
        return _AGE_US_MAX + 2 * self._round_trip_us * tier // tiers

    def _exempt_copying_learners(self) -> None:
        """A snapshot transfer may take arbitrarily long, and the learner serves no reads or children meanwhile."""
        for learner in self._world.learners():  # In the order of their tiers.
            has_copied = learner.disk.store.chunks_staged != self._chunks_before[learner.node]
            if has_copied or _is_copying(learner) or not self._exempt.isdisjoint(sources_of(learner).values()):
                self._exempt.add(learner.node)

    def _exempt_paused_learners(self, before: dict[HostId, dict[ShardId, HostId]]) -> None:
        """A learner without space closes its links, and sends its children away."""
        for process in self._world.learners():
            if process.host is not None and process.host.disk_space.is_low:
                children = [node for node, sources in before.items() if process.node in sources.values()]
                self._exempt.update([process.node, *children])

    def _must_heal(self) -> bool:
        """Returns whether learners must find a working parent while the current fault still lasts.

        They need not if other kinds of faults or an upgrade may prevent that, or if there is only one voter, which has
        no substitute.
        """
        options, upgrades = self._world.options, self._world.upgrades
        if upgrades is not None and not upgrades.allows_healing_since(self._began_us - _ELECTION_US):
            return False
        return all(kind in KINDS for kind in options.kinds or ()) and options.hosts > 1

    def _check_healed(self, learner: Process, lost: HostId, *, is_stale: bool) -> None:
        after = sources_of(learner)
        if is_stale or (lost in after.values() and not self._is_fed_again(self._world.processes[lost])):
            raise SimulationFailure(f"the tree has not healed: learner {learner.node} follows {after}, and is behind")
        self._world.invariants.counts.healed_learners += 1

    def _is_fed_again(self, lost: Process) -> bool:
        """Returns whether a cut-off parent follows a former child as its sibling, so that its children may return."""
        sources = sources_of(lost).values()
        return is_following(lost) and all(each in self._children_of_lost for each in sources)

    def _check_stayed(self, learner: Process, before: dict[ShardId, HostId], lost: HostId) -> None:
        after = sources_of(learner)
        for shard, former in before.items():
            processes = self._world.processes
            parent = processes[former]
            endpoint = self._given_endpoint(parent)
            # Switching parents is an error only if the former parent was a permanent choice. Even without a fault, a
            # learner may leave a fallback parent, or a leader with too many children, and return to an earlier parent.
            is_lasting = endpoint in learner.parents and (parent.is_learner or self._has_small_first_tier())
            position = learner.parents.index(endpoint) if is_lasting else 0
            earlier = learner.parents[:position]
            has_returned = after[shard] in processes and self._given_endpoint(processes[after[shard]]) in earlier
            if former == lost or not is_lasting or has_returned:
                continue
            if after[shard] != former:
                raise SimulationFailure(f"learner {learner.node} left {former} without need, for {after[shard]}")
            self._world.invariants.counts.kept_parents += 1

    def _given_endpoint(self, parent: Process) -> str:
        """Return the endpoint under which children are given ``parent``. For a part, it is that of the first part."""
        return self._world.processes[learner_id(parent.node, parent.parts)].endpoint

    def _has_small_first_tier(self) -> bool:
        return self._world.options.learners[0] <= self._world.config.limits.leader_children_max
