"""The rules that decide which voter leads each shard."""

from __future__ import annotations

from collections import Counter
from typing import Final, TypeAlias

import attrs

from shardraft.placement.draft import IMBALANCE_MIN, Draft, without
from shardraft.placement.reshaping import host_loads
from shardraft.placement.state import ClusterState, ShardState
from shardraft.placement.steps import Action, Step
from shardraft.types import Fitness, HostId, ShardId, fitness_of

TRANSFERS_MAX: Final = 16
"""The number of leadership transfers at which a plan stops adding more, and leaves the rest to the next plan.

A chain of transfers that belong together is never cut short, so a plan can exceed this number.
"""
RELIEF_PERCENT_MIN: Final = 10
"""Two hosts swap leaderships only if that reduces the busiest host's load by at least this percentage."""
_SWAP_CANDIDATES_MAX: Final = 16
"""How many of a host's busiest or least busy shards are considered when two hosts swap leaderships."""

_Chain: TypeAlias = list[tuple[ShardState, HostId]]


@attrs.frozen(slots=True)
class _Loads:
    """The loads of hosts and shards in one unit. ``of_hosts`` omits hosts that must take no part in a swap."""

    of_hosts: dict[HostId, float]
    of_shards: dict[ShardId, float]
    busy_min: int
    reason: str
    """A format for the reason of a swap, with the busy host, its load, the target and its load."""

    def of(self, shard: ShardState | None) -> float:
        return 0 if shard is None else self.of_shards[shard.shard]


def _in_time(state: ClusterState, operations: Counter[HostId]) -> _Loads:
    """Return the busy shares. A host's share is divided among the shards that it leads, by their operations."""
    hosts = {host: float(each.busy_percent) for host, each in state.hosts.items() if each.busy_percent is not None}
    shards = {
        shard.shard: hosts.get(shard.leader, 0) * (shard.operations_per_second or 0) / max(1, operations[shard.leader])
        for shard in state.shards
    }
    return _Loads(hosts, shards, state.config.busy_percent, "host {} is busy {:.0f} % of the time, host {} {:.0f} %")


def _in_operations(state: ClusterState, operations: Counter[HostId]) -> _Loads:
    """Return the operations per second. A host that few operations keep busy is omitted, as it only seems idle."""
    busy_min = state.config.busy_operations_per_second
    hosts = [host for host in state.hosts if operations[host] >= busy_min or not state.has_high_busy_share(host)]
    shards = {shard.shard: float(shard.operations_per_second or 0) for shard in state.shards}
    reason = "host {} serves {:,.0f} operations/s, host {} serves {:,.0f}"
    return _Loads({host: operations[host] for host in hosts}, shards, busy_min, reason)


def _fitness_of_targets(draft: Draft) -> dict[HostId, Fitness]:
    """Return the fitness of each host that is ready for a transfer."""
    hosts = draft.state.hosts
    # If all are throttled, none is faster. Under equal quotas they notice it one after the other, and the last one
    # has all leaderships by then.
    are_all_throttled = all(each.is_throttled for each in hosts.values())
    return {
        host: fitness_of(
            is_full=draft.is_low_on_space(host),
            is_leaving=host not in draft.available,
            is_slow=each.has_slow_disk or (each.is_throttled and not are_all_throttled),
        )
        for host, each in hosts.items()
        if each.answers and host not in draft.starting and not each.passed_over_ms
    }


class LeaderPlanner:
    """Plans leadership transfers.

    It first moves leaders off hosts that are draining, in maintenance or low on disk space, and to hosts with a higher
    leader priority. Then it balances the number of leaders per host, and finally the load per host.

    A slow host gives up its leaderships by itself. The planner gives it one only to relieve a host that is less fit.
    """

    def __init__(self, draft: Draft) -> None:
        self._draft = draft
        self._changed = {step.shard for step in draft.steps if step.action is not Action.WAIT}
        fitness = _fitness_of_targets(draft)
        self._fit = {host for host in fitness if fitness[host] is Fitness.FIT}
        self._slow = {host for host in fitness if fitness[host] is Fitness.SLOW}
        self._fit_with_margin = {host for host in self._fit if draft.has_space(host)}
        """The targets of transfers that can wait. Without a margin, a nearly full host would gain and lose leaders."""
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
        if not state.manual_ms:
            self._follow_priorities()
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
        operations = host_loads(state)
        if operations is None or self._transfers or any(shard.heir for shard in state.shards):
            return
        self._balance_load(_in_operations(state, operations))
        if not self._transfers and not state.swap_backoff_ms:
            self._balance_load(_in_time(state, operations))

    def _relieve(self, host: HostId, why: str) -> None:
        for shard in list(self._open[host]):
            targets = (
                self._successors(shard, self._fit_with_margin)
                or self._successors(shard, self._fit)
                or self._successors(shard, self._slow)
            )
            if targets and self._transfers < TRANSFERS_MAX:
                self._lead(shard, min(targets, key=self._leads.__getitem__), f"host {host} is {why}")

    def _follow_priorities(self) -> None:
        highest = max(map(self._priority, self._fit_with_margin), default=0)
        for host, shards in self._open.items():
            for shard in list(shards) if self._priority(host) < highest else ():
                target = min(self._targets(shard), key=self._leads.__getitem__, default=host)
                if self._priority(target) > self._priority(host) and self._transfers < TRANSFERS_MAX:
                    self._lead(shard, target, f"host {target} has a higher leader priority than host {host}")

    def _rebalance(self) -> bool:
        leads = self._leads
        searched: set[HostId] = set()
        for host in sorted(self._open, key=lambda each: -leads[each]):
            if host not in searched and (chain := self._chain_from(host, searched)):
                last = chain[-1][1]
                reason = f"host {host} leads {leads[host]} shards, host {last} leads {leads[last]}"
                for shard, target in chain:
                    self._lead(shard, target, reason)
                return True
        return False

    def _balance_load(self, loads: _Loads) -> None:
        """Relieve the busy hosts, busiest first. One that cannot be relieved does not hold up the others."""
        hosts = list(loads.of_hosts)
        while hosts and self._transfers < TRANSFERS_MAX:
            host = max(hosts, key=loads.of_hosts.__getitem__)
            if loads.of_hosts[host] < loads.busy_min:
                return
            if not self._swap(host, loads):
                hosts.remove(host)

    def _swap(self, host: HostId, loads: _Loads) -> bool:
        """Plan to swap the leaderships of a busy shard on ``host`` and a less busy shard on another host.

        Returns whether a swap was planned. Leader counts stay balanced, so no other rule undoes the swap.
        """
        totals = loads.of_hosts
        busiest = sorted(self._open[host], key=loads.of, reverse=True)[:_SWAP_CANDIDATES_MAX]
        offers = [(hot, target) for hot in busiest for target in self._targets(hot) if target in totals]
        returns = {target: self._swap_candidates(target, host, loads) for target in {target for _, target in offers}}
        swaps = [
            (max(totals[host] - moved, totals[target] + moved), moved, hot, target, cold)
            for hot, target in offers
            for cold in returns[target]
            for moved in [loads.of(hot) - loads.of(cold)]
        ]
        if not swaps:
            return False
        peak, moved, hot, target, cold = min(swaps, key=lambda swap: swap[0])
        if 100 * peak > (100 - RELIEF_PERCENT_MIN) * totals[host]:
            return False
        reason = loads.reason.format(host, totals[host], target, totals[target])
        self._lead(hot, target, reason)
        if cold is not None:
            self._lead(cold, host, reason)
        totals[host] -= moved
        totals[target] += moved
        return True

    def _swap_candidates(self, giver: HostId, taker: HostId, loads: _Loads) -> list[ShardState | None]:
        """Return the shards whose leadership ``giver`` can transfer to ``taker`` in a swap, least busy first.

        If ``giver`` leads fewer shards than ``taker``, the list starts with None, which means that ``giver`` takes over
        a leadership without giving one in return.
        """
        shards = [shard for shard in self._open[giver] if taker in shard.voters and taker in self._targets(shard)]
        nothing = [None] if self._leads[giver] < self._leads[taker] else []
        return [*nothing, *sorted(shards, key=loads.of)[:_SWAP_CANDIDATES_MAX]]

    def _chain_from(self, first: HostId, searched: set[HostId]) -> _Chain:
        """Return the shortest chain of leadership transfers from ``first`` to a host that leads too few shards.

        Each host in between gains one leadership and loses another. A chain is needed because the first and the last
        host may have no shard in common. Returns an empty list if there is no chain.

        ``searched`` collects the hosts of failed searches. Later searches would find no chain through them either.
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
                    if target not in chains and target not in searched:
                        chains[target] = [*chains[host], (shard, target)]
                        queue.append(target)
        searched.update(queue)
        return []

    def _successors(self, shard: ShardState, hosts: set[HostId]) -> list[HostId]:
        """Return the voters on ``hosts`` that can take over, and have the highest leader priority among those."""
        others = without(shard.voters, shard.leader)
        able = [host for host in others if host in hosts and self._draft.is_active(shard, host)]
        highest = max(map(self._priority, able), default=0)
        return [host for host in able if self._priority(host) == highest]

    def _targets(self, shard: ShardState) -> list[HostId]:
        """Return the voters that may get the leadership for balance or priority, which never lowers its priority.

        Such a transfer can wait. On a slow disk, it would stop writes for long enough to cost locks their leases.
        """
        if self._draft.state.hosts[shard.leader].has_slow_disk:
            return []
        successors = self._successors(shard, self._fit_with_margin)
        return [host for host in successors if self._priority(host) >= self._priority(shard.leader)]

    def _priority(self, host: HostId) -> int:
        return self._draft.state.hosts[host].leader_priority

    def _lead(self, shard: ShardState, target: HostId, reason: str) -> None:
        self._open[shard.leader].remove(shard)
        self._leads[shard.leader] -= 1
        self._leads[target] += 1
        self._transfers += 1
        self._draft.steps.append(Step(Action.LEAD, shard.shard, (target,), (shard.leader,), reason))
