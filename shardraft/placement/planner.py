"""The planner: a pure function from the state of a cluster to the next few steps, each with its reason.

The priorities, highest first, are: stalled changes, lost replicas, the number of voters, drains, disk space, failure
domains, replica balance, leader balance, and splits. docs/shards.md has the rules.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from enum import Enum
from typing import Final, TypeAlias

import attrs

from shardraft.levels import SPLITS_LEVEL
from shardraft.placement.reshaping import host_loads, reasons_to_split, split_boundary
from shardraft.placement.state import ClusterState, ShardState
from shardraft.reporting import counted
from shardraft.shards.splits import SHARDS_MAX
from shardraft.types import NO_HOST, HostId, ShardId

VOTERS: Final = 3
"""A shard with fewer voters than this is grown to this number."""
IMBALANCE_MIN: Final = 2
"""The smallest difference in replica or leader counts that is rebalanced.

With a difference of 1, a move would only reverse the imbalance.
"""
TRANSFERS_MAX: Final = 16
"""The number of leadership transfers at which a plan stops adding more, and leaves the rest to the next plan.

A chain of transfers that belong together is never cut short, so a plan can exceed this number.
"""
RELIEF_PERCENT_MIN: Final = 10
"""Two hosts swap leaderships only if that reduces the busiest host's load by at least this percentage."""
_SWAP_CANDIDATES_MAX: Final = 16
"""How many of a host's busiest or least busy shards are considered when two hosts swap leaderships."""
_FREE_SHARE: Final = 5
"""The divisor that gives the part of a disk that must stay free: a fifth, or ``free_bytes_min`` if that is less.

A host gets new replicas only while this much stays free.
"""

_Chain: TypeAlias = list[tuple[ShardState, HostId]]


class Action(Enum):
    CHANGE = "change"
    GIVE_UP = "give up"
    LEAD = "lead"
    SPLIT = "split"
    WAIT = "wait"


@attrs.frozen(slots=True)
class Step:
    """One step of a plan.

    ``add`` lists the hosts that gain a replica or the leadership, and ``remove`` the hosts that lose one. In a ``WAIT``
    step, they are the hosts that the postponed change concerns, and ``shard`` is 0 if it concerns no particular shard.
    """

    action: Action
    shard: ShardId
    add: tuple[HostId, ...]
    remove: tuple[HostId, ...]
    reason: str


def plan(state: ClusterState) -> list[Step]:
    """Return the steps to take now, and the steps that have to wait.

    The list is empty if the cluster needs no change. No shard gets more than one action.
    """
    draft = _Draft(state)
    _Replicas(draft).plan()
    _Leaders(draft).plan()
    _plan_split(draft)
    return draft.steps


def hosts_needed(state: ClusterState) -> int:
    """Return the minimum number of live hosts that must remain after a host is drained."""
    return min(VOTERS, max(len(shard.voters) for shard in state.shards))


def admitted_drains(state: ClusterState) -> set[HostId]:
    """Return the hosts whose drain may proceed. Drains are admitted oldest first, while enough live hosts remain."""
    staying = {host for host in state.hosts if not state.is_dead(host)}
    draining = set()
    for _, host in sorted((each.drain, each.host) for each in state.hosts.values() if each.drain):
        if len(staying - {host}) >= hosts_needed(state):
            staying.discard(host)
            draining.add(host)
    return draining


class _Draft:
    """A plan under construction.

    It tracks each host's replica count and free disk space as they will be once the planned steps and all changes in
    progress have completed.
    """

    def __init__(self, state: ClusterState) -> None:
        self.state = state
        self.steps: list[Step] = []
        self.draining = admitted_drains(state)
        self.staying = [host for host in state.hosts if host not in self.draining and not state.is_dead(host)]
        """The hosts that are neither draining nor dead."""
        self.available = [host for host in self.staying if state.hosts[host].answers and not state.hosts[host].away_ms]
        """The hosts that are reachable, and are not draining, dead or in maintenance."""
        self.starting = [host for host in self.available if state.hosts[host].uptime_ms < state.config.settle_ms]
        self.free_bytes = {host: each.free_bytes for host, each in state.hosts.items()}
        self.replica_counts: Counter[HostId] = Counter()
        self.held_bytes: Counter[HostId] = Counter()
        self.snapshots: Counter[HostId] = Counter()
        """The number of snapshot transfers that each host sends or receives."""
        for shard in state.shards:
            for host in shard.hosts - shard.staging.keys():
                self.replica_counts[host] += 1
                self.held_bytes[host] += shard.size_bytes
            self.count(shard, shard.staging, shard.leaving)
            self.snapshots.update(shard.sources or [shard.leader] * bool(shard.staging))

    def count(self, shard: ShardState, add: Iterable[HostId], remove: Iterable[HostId]) -> None:
        for hosts, sign in ((add, 1), (remove, -1)):
            for host in hosts:
                self.replica_counts[host] += sign
                self.held_bytes[host] += sign * shard.size_bytes
                self.free_bytes[host] -= sign * shard.size_bytes
                self.snapshots[host] += sign > 0

    def wait(self, shard: ShardId, host: HostId, reason: str) -> None:
        self.steps.append(Step(Action.WAIT, shard, (), (host,) if host else (), reason))

    def is_splitting(self, shard: ShardState) -> bool:
        """Returns whether the shard is being split.

        The planner does not move such a shard, because its leader would refuse a membership change, or cancel the
        split.
        """
        return shard.is_splitting or shard.shard == self.state.unfinished_split

    def _reserve_bytes(self, host: HostId) -> int:
        return min(self.state.hosts[host].disk_bytes // _FREE_SHARE, self.state.config.free_bytes_min)

    def has_space(self, host: HostId, size_bytes: int = 0) -> bool:
        return self.free_bytes[host] - size_bytes >= self._reserve_bytes(host)

    def is_low_on_space(self, host: HostId) -> bool:
        """Returns whether the host is so low on disk space that replicas must move off it.

        The threshold is half that of ``has_space``. Between the two thresholds, a host gets no new replicas but keeps
        those that it has, so replicas do not move back and forth.
        """
        return self.state.hosts[host].answers and self.free_bytes[host] < self._reserve_bytes(host) // 2

    def is_active(self, shard: ShardState, host: HostId) -> bool:
        """Returns whether the replica on ``host`` is running, reachable and in contact with its leader."""
        is_heard = shard.silent_ms.get(host, 0) <= self.state.config.suspect_after_ms
        has_replica = host not in shard.stopped and host not in shard.unreported
        return is_heard and self.state.hosts[host].answers and has_replica


class _Replicas:
    """Plans membership changes."""

    def __init__(self, draft: _Draft) -> None:
        state = self._state = draft.state
        self._draft = draft
        self._ready = [
            host for host in draft.available if host not in draft.starting and not state.hosts[host].avoided_ms
        ]
        """The hosts that may receive a new replica."""
        self._open = {shard.shard: shard for shard in state.shards if shard.leader and not shard.is_changing}
        """The shards that can still get a membership change in this plan."""

    def plan(self) -> None:
        self._explain_hosts()
        for shard in self._state.shards:
            self._check_change(shard)
        for rule in (self._shrink, self._repair, self._drain, self._free_space):
            for shard in list(self._open.values()):
                rule(shard)
        if self._state.manual_ms:
            text = f"an operator moved something: rebalancing is paused for {in_words(self._state.manual_ms)}"
            self._draft.wait(0, NO_HOST, text)
            return
        for rule in (self._grow, self._keep_together, self._separate):
            for shard in list(self._open.values()):
                rule(shard)
        while self._rebalance():
            pass

    def _explain_hosts(self) -> None:
        draft, state = self._draft, self._state
        most = max(draft.replica_counts.values())
        for host, each in state.hosts.items():
            if each.drain and not each.is_lost and host not in draft.draining:
                needed = counted(hosts_needed(state), "live host")
                draft.wait(0, host, f"draining host {host} would leave fewer than {needed}")
            elif host not in draft.staying:
                continue
            elif each.away_ms:
                draft.wait(0, host, f"host {host} is in maintenance for {in_words(each.away_ms)}")
            elif not each.answers:
                left = in_words(state.config.dead_after_ms - each.silent_ms)
                draft.wait(0, host, f"host {host} is unreachable: it will be considered dead in {left}")
            elif each.avoided_ms:
                draft.wait(0, host, f"host {host} did not take a replica: it gets none for {in_words(each.avoided_ms)}")
            elif host in draft.starting and (
                not draft.replica_counts[host] or most - draft.replica_counts[host] >= IMBALANCE_MIN
            ):
                left = in_words(state.config.settle_ms - each.uptime_ms)
                draft.wait(0, host, f"host {host} has just started: it gets no replicas for {left}")
            elif not draft.has_space(host) and most - draft.replica_counts[host] >= IMBALANCE_MIN:
                draft.wait(0, host, f"host {host} has too little disk space for replicas (free_bytes_min)")

    def _check_change(self, shard: ShardState) -> None:
        """Plan to abort the shard's membership change if it has stalled. If the shard must wait, add a step that says
        why.

        A shard can have only one membership change at a time, so a stalled change would block all its later changes.
        """
        draft = self._draft
        hung = shard.stalled or [host for host in shard.staging if self._why_lost(shard, host)]
        if not shard.leader:
            draft.wait(
                shard.shard, NO_HOST, f"it has no reachable leader, and needs a majority of {_named(shard.voters)}"
            )
        elif hung and shard.is_committed:
            self._ready = [host for host in self._ready if host not in hung]
            reason = f"no progress on {_named(hung)}"
            draft.steps.append(Step(Action.GIVE_UP, shard.shard, (), tuple(shard.staging), reason))
        elif shard.is_changing:
            reason = f"it is being copied to {_named(shard.staging)}" if shard.staging else "its voters are changing"
            draft.steps.append(Step(Action.WAIT, shard.shard, tuple(shard.staging), shard.leaving, reason))
        elif draft.is_splitting(shard):
            self._postpone(shard, NO_HOST, "it is being split")

    # The rules that plan membership changes, in order of priority.

    def _shrink(self, shard: ShardState) -> None:
        """Reduce the number of voters of a shard that has more than three, if a drain leaves fewer hosts than
        voters.
        """
        draft = self._draft
        if len(shard.voters) <= max(VOTERS, len(draft.staying)) or draft.draining.isdisjoint(shard.voters):
            return
        stay = [host for host in shard.voters if host not in draft.draining and draft.is_active(shard, host)]
        # Round down to an odd number: an even number tolerates no additional failure.
        count = (len(draft.staying) - 1) | 1
        while len(stay) > count:
            stay.remove(
                max(stay, key=lambda host: (self._domains(_without(stay, host)), draft.replica_counts[host], host))
            )
        if len(stay) == count:
            remove = [host for host in shard.voters if host not in stay]
            self._change(shard, (), remove, f"{len(draft.staying)} hosts remain, enough for {count} voters")

    def _why_lost(self, shard: ShardState, host: HostId) -> str:
        each = self._state.hosts[host]
        if self._state.is_dead(host):
            return f"host {host} is dead"
        if host in self._draft.draining and not self._draft.is_active(shard, host):
            return f"host {host} is draining and unreachable"
        if each.away_ms:
            return ""
        if host in shard.stopped:
            return f"the replica on host {host} has stopped"
        return f"its leader does not hear host {host}" if self._is_silent(shard, host) else ""

    def _is_silent(self, shard: ShardState, host: HostId) -> bool:
        return shard.silent_ms.get(host, 0) > self._state.config.dead_after_ms

    def _repair(self, shard: ShardState) -> None:
        lost = next((host for host in shard.voters if self._why_lost(shard, host)), NO_HOST)
        if not lost:
            return
        reason, stay = self._why_lost(shard, lost), _without(shard.voters, lost)
        if target := self._target(shard, stay, self._ready):
            self._change(shard, (target,), (lost,), reason)
        elif self._can_recreate(shard, lost):
            self._change(shard, (), (lost,), f"{reason}, and makes way for a new one there")
        else:
            self._postpone(shard, lost, f"{reason}, and no other host is ready and has enough disk space")

    def _can_recreate(self, shard: ShardState, host: HostId) -> bool:
        """Returns whether a stopped replica can be removed and later recreated on the same host.

        With one of three replicas stopped, the quorum already needs the other two, so removing the stopped replica
        before it has a replacement adds no risk.
        """
        is_overdue = host in shard.stopped and self._is_silent(shard, host)
        return is_overdue and len(shard.voters) == VOTERS and host in self._ready and self._fits(shard, host)

    def _drain(self, shard: ShardState) -> None:
        if host := next((host for host in shard.voters if host in self._draft.draining), NO_HOST):
            self._move(shard, host, f"host {host} is draining")

    def _free_space(self, shard: ShardState) -> None:
        if host := next(filter(self._draft.is_low_on_space, shard.voters), NO_HOST):
            self._move(shard, host, f"host {host} is low on disk space")

    def _grow(self, shard: ShardState) -> None:
        """Grow the shard to three voters in one change. With two voters, the loss of either would stop the shard."""
        add: list[HostId] = []
        while len(shard.voters) + len(add) < VOTERS:
            target = self._target(shard, [*shard.voters, *add], self._ready)
            if not target:
                if len(shard.voters) + len(add) + len({*self._draft.starting} - shard.hosts) >= VOTERS:
                    # The shard can get more voters once the newly started hosts have run for settle_ms, so plan no
                    # other change for it now.
                    del self._open[shard.shard]
                return
            add.append(target)
        if add:
            self._change(shard, add, (), f"there are hosts for {VOTERS} voters")

    def _keep_together(self, shard: ShardState) -> None:
        """Postpone moves of a shard that was recently split.

        The new shard serves watches from its parent's history, which exists only on hosts that hold both halves.
        """
        if shard.together_ms:
            reason = f"after a split, both halves stay on the same hosts for {in_words(shard.together_ms)}"
            self._postpone(shard, NO_HOST, reason)

    def _separate(self, shard: ShardState) -> None:
        for host in sorted(shard.voters, key=lambda each: -self._draft.replica_counts[each]):
            stay = _without(shard.voters, host)
            target = self._target(shard, stay, self._ready)
            if target and self._domains([*stay, target]) > self._domains(shard.voters):
                self._move(shard, host, f"host {host} shares a failure domain with another voter")
                return

    def _rebalance(self) -> bool:
        """Plan one move between the hosts whose replica counts differ most. Returns whether a move was planned."""
        replica_counts, held_bytes = self._draft.replica_counts, self._draft.held_bytes
        most = max(replica_counts.values())
        # Wait until all new, empty hosts have run for settle_ms. Otherwise replicas would move to the first of these
        # hosts, and then move again.
        if any(not replica_counts[host] for host in self._draft.starting):
            return False
        targets = [host for host in self._ready if not self._is_busy(host) and replica_counts[host] < most]
        moves = [
            (
                replica_counts[target] - replica_counts[host],
                host == shard.leader,
                abs(held_bytes[host] - held_bytes[target] - 2 * shard.size_bytes),
                shard.shard,
                host,
                target,
            )
            for shard in self._open.values()
            if targets and not self._absent(shard) and self._source(shard)
            for target in targets
            if target not in shard.voters and self._fits(shard, target)
            for host in shard.voters
            if replica_counts[host] - replica_counts[target] >= IMBALANCE_MIN
            if self._domains([*_without(shard.voters, host), target]) >= self._domains(shard.voters)
        ]
        if moves:
            number, host, target = min(moves)[-3:]
            reason = f"host {host} holds {replica_counts[host]} replicas, host {target} holds {replica_counts[target]}"
            self._change(self._open[number], (target,), (host,), reason)
        return bool(moves)

    # Helpers for the rules.

    def _move(self, shard: ShardState, host: HostId, reason: str) -> None:
        """Plan to move the shard's working replica from ``host`` to another host.

        Unlike a repair, the move is not urgent. So it is postponed while a voter is down, or while a host in a better
        failure domain is not ready yet.
        """
        stay = _without(shard.voters, host)
        target, best = self._target(shard, stay, self._ready), self._target(shard, stay, self._draft.available)
        if absent := self._absent(shard):
            self._postpone(shard, host, f"{reason}, but {_named(absent)} must be back or replaced first")
        elif not target or self._domains([*stay, target]) < self._domains([*stay, best]):
            self._draft.wait(shard.shard, host, f"{reason}, and no other host is ready and has enough disk space now")
        else:
            self._change(shard, (target,), (host,), reason)

    def _change(self, shard: ShardState, add: Sequence[HostId], remove: Sequence[HostId], reason: str) -> None:
        draft, source = self._draft, self._source(shard)
        if add and (not source or any(map(self._is_busy, add))):
            self._postpone(shard, remove[0] if remove else NO_HOST, f"{reason}; other snapshot transfers come first")
            return
        draft.count(shard, add, remove)
        draft.snapshots[source] += bool(add)
        draft.steps.append(Step(Action.CHANGE, shard.shard, tuple(add), tuple(remove), reason))
        del self._open[shard.shard]

    def _postpone(self, shard: ShardState, host: HostId, reason: str) -> None:
        self._draft.wait(shard.shard, host, reason)
        del self._open[shard.shard]

    def _target(self, shard: ShardState, stay: Sequence[HostId], among: Sequence[HostId]) -> HostId:
        """Return the best host in ``among`` for a new replica of the shard, or NO_HOST if none has enough disk space.

        ``stay`` lists the hosts of the voters that remain. Prefers a failure domain that they are not in, then spare
        capacity for a snapshot transfer, then the fewest replicas.
        """
        return min(
            (host for host in among if host not in shard.voters and host not in stay and self._fits(shard, host)),
            key=lambda host: (
                -self._domains([*stay, host]),
                self._is_busy(host),
                self._draft.replica_counts[host],
                host,
            ),
            default=NO_HOST,
        )

    def _source(self, shard: ShardState) -> HostId:
        """Predict which voter's host will send the snapshot to a new replica. The shard's leader makes the real choice.

        Returns NO_HOST if no voter's host has capacity for another snapshot transfer.
        """
        able = [host for host in shard.voters if self._draft.is_active(shard, host) and not self._is_busy(host)]
        return min(able, key=self._draft.snapshots.__getitem__, default=NO_HOST)

    def _absent(self, shard: ShardState) -> list[HostId]:
        return [host for host in shard.voters if not self._draft.is_active(shard, host)]

    def _fits(self, shard: ShardState, host: HostId) -> bool:
        return self._draft.has_space(host, shard.size_bytes)

    def _is_busy(self, host: HostId) -> bool:
        return self._draft.snapshots[host] >= self._state.config.moves_max

    def _domains(self, hosts: Iterable[HostId]) -> int:
        return len({self._state.hosts[host].domain for host in hosts})


class _Leaders:
    """Plans leadership transfers.

    It first moves leaders off hosts that are draining, in maintenance or low on disk space. Then it balances the number
    of leaders per host, and finally the load per host.
    """

    def __init__(self, draft: _Draft) -> None:
        self._draft = draft
        self._changed = {step.shard for step in draft.steps if step.action is not Action.WAIT}
        self._eligible = {host for host in draft.available if host not in draft.starting and draft.has_space(host)}
        """The hosts that may become the target of a transfer."""
        self._eligible -= {host for host, each in draft.state.hosts.items() if each.passed_over_ms}
        self._leads = Counter(shard.heir or shard.leader for shard in draft.state.shards)
        self._open: dict[HostId, list[ShardState]] = {host: [] for host in draft.state.hosts}
        """For each host, the shards that it leads and that can still be transferred in this plan."""
        self._transfers = 0
        for shard in draft.state.shards:
            if draft.is_splitting(shard):
                continue
            if shard.leader and not (shard.heir or shard.is_changing or shard.shard in self._changed):
                self._open[shard.leader].append(shard)

    def plan(self) -> None:
        draft, state = self._draft, self._draft.state
        for host, each in state.hosts.items():
            if host in draft.draining or each.away_ms or draft.is_low_on_space(host):
                self._relieve(
                    host,
                    "draining" if host in draft.draining else "in maintenance" if each.away_ms else "low on disk space",
                )
        # Do not rebalance leaders while a host restarts or a replica moves, so that they are rebalanced only once,
        # afterwards.
        silent = [
            state.hosts[host] for host in draft.staying if not state.hosts[host].answers and draft.replica_counts[host]
        ]
        if state.manual_ms or self._changed or any(each.silent_ms <= state.config.suspect_after_ms for each in silent):
            return
        if any(draft.replica_counts[host] for host in draft.starting):
            return
        while self._transfers < TRANSFERS_MAX and self._rebalance():
            pass
        loads = host_loads(state)
        if loads is not None and not self._transfers and not any(shard.heir for shard in state.shards):
            while self._transfers < TRANSFERS_MAX and self._swap(loads):
                pass

    def _relieve(self, host: HostId, why: str) -> None:
        for shard in list(self._open[host]):
            targets = self._targets(shard)
            if targets and self._transfers < TRANSFERS_MAX:
                self._lead(shard, min(targets, key=self._leads.__getitem__), f"host {host} is {why}")

    def _rebalance(self) -> bool:
        leads = self._leads
        for host in sorted(self._open, key=lambda each: -leads[each]):
            if chain := self._chain_from(host):
                last = chain[-1][1]
                reason = f"host {host} leads {leads[host]} shards, host {last} leads {leads[last]}"
                for shard, target in chain:
                    self._lead(shard, target, reason)
                return True
        return False

    def _swap(self, loads: Counter[HostId]) -> bool:
        """Plan to swap the leaderships of a busy shard on the busiest host and a less busy shard on another host.

        Returns whether a swap was planned. Leader counts stay balanced, so no other rule undoes the swap.
        """
        host = max(self._open, key=loads.__getitem__)
        if loads[host] < self._draft.state.config.busy_operations_per_second:
            return False
        returns = {target: self._swap_candidates(target, host) for target in self._eligible - {host}}
        swaps = [
            (max(loads[host] - moved, loads[target] + moved), moved, hot, target, cold)
            for hot in sorted(self._open[host], key=_load_of, reverse=True)[:_SWAP_CANDIDATES_MAX]
            for target in self._targets(hot)
            for cold in returns[target]
            for moved in [_load_of(hot) - _load_of(cold)]
        ]
        if not swaps:
            return False
        peak, moved, hot, target, cold = min(swaps, key=lambda swap: swap[0])
        if 100 * peak > (100 - RELIEF_PERCENT_MIN) * loads[host]:
            return False
        reason = f"host {host} serves {loads[host]:,} operations/s, host {target} serves {loads[target]:,}"
        self._lead(hot, target, reason)
        if cold is not None:
            self._lead(cold, host, reason)
        loads[host] -= moved
        loads[target] += moved
        return True

    def _swap_candidates(self, giver: HostId, taker: HostId) -> list[ShardState | None]:
        """Return the shards whose leadership ``giver`` can transfer to ``taker`` in a swap, least busy first.

        If ``giver`` leads fewer shards than ``taker``, the list starts with None, which means that ``giver`` takes over
        a leadership without giving one in return.
        """
        shards = sorted([shard for shard in self._open[giver] if taker in self._targets(shard)], key=_load_of)
        nothing = [None] if self._leads[giver] < self._leads[taker] else []
        return [*nothing, *shards[:_SWAP_CANDIDATES_MAX]]

    def _chain_from(self, first: HostId) -> _Chain:
        """Return the shortest chain of leadership transfers from ``first`` to a host that leads too few shards.

        Each host in between gains one leadership and loses another. A chain is needed because the first and the last
        host may have no shard in common. Returns an empty list if there is no chain.
        """
        chains: dict[HostId, _Chain] = {first: []}
        queue = [first]
        for host in queue:
            if self._leads[first] - self._leads[host] >= IMBALANCE_MIN:
                return chains[host]
            # Try the lowest-numbered shard last, because transferring its leadership also moves the placement
            # coordinator to another host.
            for shard in reversed(self._open[host]):
                for target in self._targets(shard):
                    if target not in chains:
                        chains[target] = [*chains[host], (shard, target)]
                        queue.append(target)
        return []

    def _targets(self, shard: ShardState) -> list[HostId]:
        others = _without(shard.voters, shard.leader)
        return [host for host in others if host in self._eligible and self._draft.is_active(shard, host)]

    def _lead(self, shard: ShardState, target: HostId, reason: str) -> None:
        self._open[shard.leader].remove(shard)
        self._leads[shard.leader] -= 1
        self._leads[target] += 1
        self._transfers += 1
        self._draft.steps.append(Step(Action.LEAD, shard.shard, (target,), (shard.leader,), reason))


def _load_of(shard: ShardState | None) -> int:
    return 0 if shard is None else shard.operations_per_second or 0


def _plan_split(draft: _Draft) -> None:
    """Plan the most urgent split that is possible, and record why the other splits wait."""
    state = draft.state
    if not state.is_reshaping:
        return
    moved = {step.shard for step in draft.steps if step.action is not Action.WAIT}
    is_taken = bool(state.unfinished_split)
    explained = set()
    for shard, reason in reasons_to_split(state, len(draft.available)):
        explained.add(shard.shard)
        if draft.is_splitting(shard):
            continue
        obstacle = _obstacle_to_split(draft, shard, moved) or ("another split comes first" if is_taken else "")
        if obstacle:
            draft.wait(shard.shard, NO_HOST, f"{reason}, but {obstacle}")
        else:
            draft.steps.append(Step(Action.SPLIT, shard.shard, (), (), reason))
            is_taken = True
    for shard in state.shards:
        if shard.is_measuring and shard.shard not in explained:
            draft.wait(shard.shard, NO_HOST, "its leader is measuring its size")


def _obstacle_to_split(draft: _Draft, shard: ShardState, moved: set[ShardId]) -> str:
    state = draft.state
    if len(state.shards) >= SHARDS_MAX:
        return f"the cluster has the maximum of {SHARDS_MAX:,} shards"
    if state.level < SPLITS_LEVEL:
        return f"splits need feature level {SPLITS_LEVEL} (see `shardraft level`)"
    if shard.measured_bytes >= state.config.split_bytes and not shard.middle:
        return "most of it is one key, tag or slot, which cannot be divided"
    if not split_boundary(shard):
        return (
            "no boundary has divided its load so far: a split does not help one hot key or ascending keys, nor a "
            "queue or batches that it would divide"
        )
    if state.manual_ms:
        return "an operator's change has paused rebalancing"
    if shard.retry_ms:
        return f"its last split was cancelled: the next attempt is in {in_words(shard.retry_ms)}"
    if absent := [host for host in shard.voters if not draft.is_active(shard, host)]:
        return f"{_named(absent)} must be back or replaced first"
    if shard.is_changing or shard.heir or shard.shard in moved:
        return "its replicas or its leader are being moved"
    if not state.shards[0].leader:
        return f"shard {state.shards[0].shard}, which records splits, has no leader"
    return ""


def _without(hosts: Iterable[HostId], left_out: HostId) -> list[HostId]:
    return [host for host in hosts if host != left_out]


def _named(hosts: Iterable[HostId]) -> str:
    numbers = list(map(str, hosts))
    return f"host{'s' * (len(numbers) > 1)} {' '.join(numbers)}"


def in_words(time_ms: int) -> str:
    """Format a duration, rounded up to whole seconds, minutes or hours."""
    unit, unit_ms = ("s", 1000) if time_ms < 120_000 else ("min", 60_000) if time_ms < 7_200_000 else ("h", 3_600_000)
    return f"{-(-time_ms // unit_ms)} {unit}"


def describe(step: Step) -> str:
    """Describe a step in one line."""
    add, remove = _named(step.add), _named(step.remove)
    if step.action is Action.WAIT:
        return f"shard {step.shard} waits: {step.reason}" if step.shard else step.reason
    if step.action is Action.LEAD:
        what = f"let {add} lead"
    elif step.action is Action.SPLIT:
        what = "split"
    elif step.action is Action.GIVE_UP:
        what = f"give up the move to {remove}"
    elif step.add and step.remove:
        what = f"move from {remove} to {add}"
    else:
        what = f"add {add}" if step.add else f"remove {remove}"
    return f"shard {step.shard}: {what} ({step.reason})"
