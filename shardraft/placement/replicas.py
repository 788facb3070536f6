"""The rules that decide which hosts hold each shard's replicas."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from shardraft.placement.domains import Domains
from shardraft.placement.draft import IMBALANCE_MIN, VOTERS, Draft, hosts_needed, voters_for, without
from shardraft.placement.state import ShardState
from shardraft.placement.steps import Action, Step, hosts_in_words
from shardraft.reporting import counted, duration_in_words
from shardraft.types import NO_HOST, HostId


class ReplicaPlanner:
    """Plans membership changes."""

    def __init__(self, draft: Draft) -> None:
        state = self._state = draft.state
        self._draft = draft
        self._ready = [
            host for host in draft.available if host not in draft.starting and not state.hosts[host].avoided_ms
        ]
        """The hosts that may receive a new replica."""
        self._open = {shard.shard: shard for shard in state.shards if shard.leader and not shard.is_changing}
        """The shards that can still get a membership change in this plan."""
        self._domains = Domains(state)
        machines = self._domains.machines
        self._machines = {host: each.name for host, each in machines.items()}
        self._groups = {host: (machines[host].domain, each.leader_priority) for host, each in state.hosts.items()}
        """Hosts of one group have the same ``_risk`` unless their machine holds a voter, so a search tries few."""
        self._priority_max = max((state.hosts[host].leader_priority for host in draft.available), default=0)
        self._ranked: dict[bool, list[list[list[HostId]]]] = {}
        """Caches ``_ranked_groups`` until the next change is planned."""

    def plan(self) -> None:
        self._explain_hosts()
        for shard in self._state.shards:
            self._check_change(shard)
        for rule in (self._shrink, self._repair, self._drain, self._free_space):
            for shard in list(self._open.values()):
                rule(shard)
        if self._state.manual_ms:
            text = f"an operator moved something: rebalancing is paused for {duration_in_words(self._state.manual_ms)}"
            self._draft.wait(0, NO_HOST, text)
            return
        for rule in (self._grow, self._keep_together, self._separate):
            for shard in list(self._open.values()):
                rule(shard)
        self._rebalance()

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
                draft.wait(0, host, f"host {host} is in maintenance for {duration_in_words(each.away_ms)}")
            elif not each.answers:
                left = duration_in_words(state.config.dead_after_ms - each.silent_ms)
                draft.wait(0, host, f"host {host} is unreachable: it will be considered dead in {left}")
            elif each.avoided_ms:
                left = duration_in_words(each.avoided_ms)
                draft.wait(0, host, f"host {host} did not take a replica: it gets none for {left}")
            elif host in draft.starting and (
                not draft.replica_counts[host] or most - draft.replica_counts[host] >= IMBALANCE_MIN
            ):
                left = duration_in_words(state.config.settle_ms - each.uptime_ms)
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
                shard.shard,
                NO_HOST,
                f"it has no reachable leader, and needs a majority of {hosts_in_words(shard.voters)}",
            )
        elif hung and shard.is_committed:
            self._ready = [host for host in self._ready if host not in hung]
            reason = f"no progress on {hosts_in_words(hung)}"
            draft.steps.append(Step(Action.GIVE_UP, shard.shard, (), tuple(shard.staging), reason))
        elif shard.is_changing:
            reason = (
                f"it is being copied to {hosts_in_words(shard.staging)}" if shard.staging else "its voters are changing"
            )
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
        count = voters_for(len(draft.staying))
        while len(stay) > count:
            pairs = {host: self._domains.shared_pairs(without(stay, host)) for host in stay}
            stay.remove(min(stay, key=lambda host: (pairs[host], -draft.replica_counts[host], -host)))
        remove = [host for host in shard.voters if host not in stay]
        is_accepted = any(map(self._may_crowd_machine, remove))
        if len(stay) == count and (is_accepted or not self._domains.new_machine_majority(shard.voters, stay)):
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
        """Replace the first lost voter that can be replaced. If none can, say why the first has to wait."""
        waits = []
        for lost in shard.voters:
            reason = self._why_lost(shard, lost)
            if not reason:
                continue
            target = self._target(shard, without(shard.voters, lost))
            obstacle = "no other host is ready and has enough disk space"
            if target and not (obstacle := self._majority_obstacle(shard, [target], lost)):
                self._change(shard, (target,), (lost,), reason)
                return
            if self._can_recreate(shard, lost):
                self._change(shard, (), (lost,), f"{reason}, and makes way for a new one there")
                return
            waits.append((lost, f"{reason}, and {obstacle}"))
        if waits:
            self._postpone(shard, *waits[0])

    def _majority_obstacle(self, shard: ShardState, add: Sequence[HostId], remove: HostId) -> str:
        """Return why the change would make the shard depend on one domain or machine, or "" if it may proceed.

        A missing voter returns with its machine. After such a change, the loss of one other machine would stop the
        shard even then, and could lose acknowledged writes. Only an operator may accept that, with a drain.
        """
        stay = without(shard.voters, remove)
        domain = self._domains.new_majority(shard.voters, [*stay, *add])
        machine = self._domains.new_machine_majority(shard.voters, [*stay, *add])
        if not domain and not machine:
            return ""
        where = "in one failure domain" if domain else "on one machine"
        if self._may_crowd_machine(remove) if machine else remove in self._draft.draining:
            # The drain command gives no warning if a host that has just started avoids the majority.
            best = self._target(shard, stay, must_be_ready=False)
            if best not in self._draft.starting or self._majority_warning(shard, [*stay, best]):
                return ""
            return f"host {best}, which avoids a majority {where}, is not ready yet"
        override = f"shardraft drain {remove}" if remove else "shardraft member add"
        return (
            f"a new replica would put a majority of the voters {where}: "
            f"start a host {'in another domain' if domain else 'on another machine'}, or accept that with `{override}`"
        )

    def _may_crowd_machine(self, host: HostId) -> bool:
        """Returns whether an operator has accepted, with ``drain``, that the host's replicas may move anywhere."""
        return host in self._draft.draining and not self._state.hosts[host].is_drain_implied

    def _majority_warning(self, shard: ShardState, voters: Sequence[HostId]) -> str:
        if domain := self._domains.new_majority(shard.voters, voters):
            return f"; warning: failure domain {domain!r} will hold a majority of the voters"
        if machine := self._domains.new_machine_majority(shard.voters, voters):
            return f"; warning: {machine.in_words()} will hold a majority of the voters"
        return ""

    def _can_recreate(self, shard: ShardState, host: HostId) -> bool:
        """Returns whether a stopped replica can be removed and later recreated on the same host.

        With one of three replicas stopped, the quorum already needs the other two, so removing the stopped replica
        before it has a replacement adds no risk.
        """
        is_overdue = host in shard.stopped and self._is_silent(shard, host)
        if self._domains.new_machine_majority(without(shard.voters, host), shard.voters):
            return False  # The planner would not add the replica again.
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
            target = self._target(shard, [*shard.voters, *add])
            if not target:
                if len(shard.voters) + len(add) + len({*self._draft.starting} - shard.hosts) >= VOTERS:
                    # The shard can get more voters once the newly started hosts have run for settle_ms, so plan no
                    # other change for it now.
                    del self._open[shard.shard]
                return
            add.append(target)
        if add and (obstacle := self._majority_obstacle(shard, add, NO_HOST)):
            self._postpone(shard, NO_HOST, f"it has too few voters, and {obstacle}")
        elif add:
            self._change(shard, add, (), f"there are hosts for {VOTERS} voters")

    def _keep_together(self, shard: ShardState) -> None:
        """Postpone moves of a shard that was recently split.

        The new shard serves watches from its parent's history, which exists only on hosts that hold both halves.
        """
        if shard.together_ms:
            reason = f"after a split, both halves stay on the same hosts for {duration_in_words(shard.together_ms)}"
            self._postpone(shard, NO_HOST, reason)

    def _separate(self, shard: ShardState) -> None:
        """Move a replica if that spreads the voters over more domains or machines, or adds a higher leader priority."""
        risk = self._risk(shard.voters)
        if risk == (0, 0, 0):
            return
        for host in sorted(shard.voters, key=lambda each: -self._draft.replica_counts[each]):
            stay = without(shard.voters, host)
            target = self._target(shard, stay)
            if target and (lower := self._risk([*stay, target])) < risk:
                if lower[0] < risk[0]:
                    self._move(shard, host, f"host {host} shares a failure domain with another voter")
                elif lower[1] < risk[1]:
                    self._move(shard, host, f"host {host} shares a machine with another voter")
                else:
                    self._move(shard, host, f"host {target} has a higher leader priority than any voter")
                return

    def _rebalance(self) -> None:
        """Plan moves from the hosts with the most replicas to those with the fewest."""
        replica_counts = self._draft.replica_counts
        # Wait until all new, empty hosts have run for settle_ms. Otherwise replicas would move to the first of these
        # hosts, and then move again.
        if any(not replica_counts[host] for host in self._draft.starting):
            return
        movable: dict[HostId, list[ShardState]] = {}
        for shard in self._open.values():
            for host in () if self._absent(shard) else shard.voters:
                movable.setdefault(host, []).append(shard)
        leads = Counter(shard.leader for shard in self._open.values())
        # Choosing the host first limits each search to that host's shards, which keeps the cost of a plan linear.
        while movable:
            host = max(movable, key=lambda each: (replica_counts[each], -leads[each]))
            shards = [shard for shard in movable[host] if shard.shard in self._open and self._source(shard)]
            if not self._rebalance_from(host, shards):
                del movable[host]

    def _rebalance_from(self, host: HostId, shards: list[ShardState]) -> bool:
        """Plan to move one of ``shards`` from ``host`` to the emptiest host that can take one. Returns if it did."""
        counts, held_bytes = self._draft.replica_counts, self._draft.held_bytes
        targets = [each for each in self._ready if counts[host] - counts[each] >= IMBALANCE_MIN]
        occupied = {self._machines[voter] for shard in shards for voter in shard.voters}
        safe: dict[tuple[str, int, str], list[ShardState]] = {}
        for target in sorted(targets, key=counts.__getitem__):
            if self._is_at_moves_max(target):
                continue
            group = *self._groups[target], self._machines[target] if self._machines[target] in occupied else ""
            if group not in safe:
                safe[group] = [shard for shard in shards if not self._adds_risk(shard, host, target)]
            moves = [
                (host == shard.leader, abs(held_bytes[host] - held_bytes[target] - 2 * shard.size_bytes), shard.shard)
                for shard in safe[group]
                if target not in shard.voters and self._fits(shard, target)
            ]
            if moves:
                reason = f"host {host} holds {counts[host]} replicas, host {target} holds {counts[target]}"
                self._change(self._open[min(moves)[-1]], (target,), (host,), reason)
                return True
        return False

    # Helpers for the rules.

    def _move(self, shard: ShardState, host: HostId, reason: str) -> None:
        """Plan to move the shard's working replica from ``host`` to another host.

        Unlike a repair, the move is not urgent. So it is postponed while a voter is down, or while a host in a better
        failure domain or on a better machine is not ready yet.
        """
        stay = without(shard.voters, host)
        target, best = self._target(shard, stay), self._target(shard, stay, must_be_ready=False)
        if absent := self._absent(shard):
            self._postpone(shard, host, f"{reason}, but {hosts_in_words(absent)} must be back or replaced first")
        elif not target or self._risk([*stay, target]) > self._risk([*stay, best]):
            self._draft.wait(shard.shard, host, f"{reason}, and no other host is ready and has enough disk space now")
        elif obstacle := self._majority_obstacle(shard, [target], host):
            self._draft.wait(shard.shard, host, f"{reason}, and {obstacle}")
        else:
            self._change(shard, (target,), (host,), reason)

    def _change(self, shard: ShardState, add: Sequence[HostId], remove: Sequence[HostId], reason: str) -> None:
        draft, source = self._draft, self._source(shard)
        if add and (not source or any(map(self._is_at_moves_max, add))):
            self._postpone(shard, remove[0] if remove else NO_HOST, f"{reason}; other snapshot transfers come first")
            return
        reason += self._majority_warning(shard, [host for host in (*shard.voters, *add) if host not in remove])
        self._ranked.clear()
        draft.count(shard, add, remove)
        draft.snapshots[source] += bool(add)
        draft.steps.append(Step(Action.CHANGE, shard.shard, tuple(add), tuple(remove), reason))
        del self._open[shard.shard]

    def _postpone(self, shard: ShardState, host: HostId, reason: str) -> None:
        self._draft.wait(shard.shard, host, reason)
        del self._open[shard.shard]

    def _target(self, shard: ShardState, stay: Sequence[HostId], *, must_be_ready: bool = True) -> HostId:
        """Return the best host for a new replica of the shard, or NO_HOST if none has enough disk space.

        ``stay`` lists the hosts of the voters that remain. Prefers the lowest ``_risk``, then the lowest ``_rank``.
        """
        candidates = self._candidates(shard, stay, must_be_ready)
        return min(candidates, key=lambda host: (self._risk([*stay, host]), self._rank(host)), default=NO_HOST)

    def _candidates(self, shard: ShardState, stay: Sequence[HostId], must_be_ready: bool) -> Iterator[HostId]:
        """Yield a few hosts of each group that can take a replica of the shard, among them the group's best."""
        taken, occupied = {*shard.voters, *stay}, {self._machines[host] for host in stay}
        for group in self._ranked_groups(must_be_ready):
            for hosts in group:
                if best := next((host for host in hosts if host not in taken and self._fits(shard, host)), NO_HOST):
                    yield best
                if best == hosts[0] and self._machines[best] not in occupied:
                    break  # No later host of the group has a lower risk or rank.

    def _ranked_groups(self, must_be_ready: bool) -> list[list[list[HostId]]]:
        """Return the ready or the available hosts by group and then by machine, both in order of ``_rank``."""
        if must_be_ready not in self._ranked:
            groups: dict[tuple[str, int], dict[str, list[HostId]]] = {}
            for host in sorted(self._ready if must_be_ready else self._draft.available, key=self._rank):
                groups.setdefault(self._groups[host], {}).setdefault(self._machines[host], []).append(host)
            self._ranked[must_be_ready] = [list(machines.values()) for machines in groups.values()]
        return self._ranked[must_be_ready]

    def _rank(self, host: HostId) -> tuple[bool, int, HostId]:
        return self._is_at_moves_max(host), self._draft.replica_counts[host], host

    def _risk(self, voters: Sequence[HostId]) -> tuple[int, int, int]:
        """Rate a set of voters: first by shared failure domains, then by shared machines, then by the lack of a host
        with the highest leader priority. (0, 0, 0) is best.
        """
        priority = max([self._state.hosts[host].leader_priority for host in voters])
        return *self._domains.shared_pairs(voters), max(0, self._priority_max - priority)

    def _adds_risk(self, shard: ShardState, host: HostId, target: HostId) -> bool:
        return self._risk([*without(shard.voters, host), target]) > self._risk(shard.voters)

    def _source(self, shard: ShardState) -> HostId:
        """Predict which voter's host will send the snapshot to a new replica. The shard's leader makes the real choice.

        Returns NO_HOST if no voter's host has capacity for another snapshot transfer.
        """
        able = [host for host in shard.voters if self._draft.is_active(shard, host) and not self._is_at_moves_max(host)]
        return min(able, key=self._draft.snapshots.__getitem__, default=NO_HOST)

    def _absent(self, shard: ShardState) -> list[HostId]:
        return [host for host in shard.voters if not self._draft.is_active(shard, host)]

    def _fits(self, shard: ShardState, host: HostId) -> bool:
        return self._draft.has_space(host, shard.size_bytes)

    def _is_at_moves_max(self, host: HostId) -> bool:
        return self._draft.snapshots[host] >= self._state.config.moves_max
