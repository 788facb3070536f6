"""Checks the planner's guarantees: each decision, and the placement once the planner is idle.

See docs/operate/shards.md.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from shardraft.host.events import PeerConnected, PeerDisconnected, PeerFrameReceived
from shardraft.kv.records import HEADER_BYTES
from shardraft.placement.coordinator import Decision
from shardraft.placement.planner import Action, Step, describe
from shardraft.placement.state import ClusterState, state_of
from shardraft.requests.placement import HostReport
from shardraft.shards.boundaries import MiddleFinder
from shardraft.shards.marks import MarkKind, without_remaining_time
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.process import Process
from shardraft.types import NO_HOST, HostId, ShardId

if TYPE_CHECKING:
    from shardraft.sim.world import World

_SOONEST: Final = 800
_LATEST: Final = 1_300
"""``_SOONEST`` and ``_LATEST`` bound the world time, in microseconds, that one millisecond of a planner timeout may
take. They allow for clock drift, and for the time to collect host reports.
"""
_REPORT_AGE_US_MAX: Final = 100_000


def _must(holds: bool, message: str) -> None:
    if not holds:
        raise SimulationFailure(message)


def _concentrates(state: ClusterState, before: Iterable[HostId], after: Iterable[HostId]) -> bool:
    """Returns whether a change of voters creates or enlarges a majority in one of three or more failure domains.

    It uses the domains that the cluster knows, because a host may be lost before it has ever reported its own.
    """
    holders = {host for shard in state.shards for host in shard.hosts}
    in_use = {each.domain for each in state.hosts.values() if each.domain and (each.host in holders or not each.drain)}
    domains = state.domains
    return len(in_use) >= 3 and _largest_share(domains, after) > max(0.5, _largest_share(domains, before))


def _crowds_machine(state: ClusterState, before: Iterable[HostId], after: Iterable[HostId]) -> bool:
    """Returns whether a change of voters creates or enlarges a majority on one machine, where that is forbidden.

    Creating one is forbidden if the cluster has ever had three machines, and enlarging one if three are in use.
    """
    machines = {host: _machine(each.endpoint or f"{host}:", each.domain) for host, each in state.hosts.items()}
    holders = {host for shard in state.shards for host in shard.hosts}
    known = [host for host, each in state.hosts.items() if each.endpoint]
    share = _largest_share(machines, before)
    if share > 0.5:
        count = len({machines[host] for host in known if host in holders or not state.hosts[host].drain})
    else:
        count = max(state.machines_max, len({machines[host] for host in known}))
    return count >= 3 and _largest_share(machines, after) > max(0.5, share)


def _is_drained_by_operator(state: ClusterState, host: HostId) -> bool:
    return bool(state.hosts[host].drain) and not state.hosts[host].is_drain_implied


def _machine(endpoint: str, domain: str) -> str:
    """Name a host's machine without the planner's code. Simulated voter hosts have no ``--processes`` command."""
    return f"{endpoint.rpartition(':')[0]} in {domain}"


def _largest_share(groups: Mapping[HostId, str], voters: Iterable[HostId]) -> float:
    counts = Counter([groups[host] for host in voters])
    return max(counts.values()) / sum(counts.values())


def _evenness(groups: Iterable[str]) -> int:
    return -sum([count * count for count in Counter(groups).values()])


class Placement:
    """Checks the planner's decisions and the final placement. Every check raises ``SimulationFailure``."""

    def __init__(self, world: World, domains: dict[HostId, str], priorities: dict[HostId, int]) -> None:
        self._world = world
        self._config = world.config.planner
        self._domains = domains
        self._priorities = priorities
        self._last_state: ClusterState | None = None
        """The state on which the latest decision was based."""
        self._frames_us: dict[tuple[HostId, int, HostId], int] = {}
        """The world time of the last frame received, by (receiving host, its restart counter ``boot``, sending
        host).
        """
        self._last_seen_us: dict[HostId, int] = {}
        """For each host, the last world time at which any peer saw a frame from it, or saw it connect or disconnect."""
        self._unmoved_us: dict[tuple[HostId, int], dict[str, int]] = {}
        """The world time since which each pending membership change has made no progress.

        The outer key is (placement coordinator's host, its restart counter ``boot``), and the inner key describes the
        change.
        """
        self._given_up_us: dict[tuple[HostId, int, HostId], int] = {}
        """The world time at which a placement coordinator last abandoned a replica move to a host, by (coordinator's
        host, its restart counter ``boot``, target host).
        """

    def stepped(self, process: Process, event: Any) -> None:
        if type(event) in (PeerFrameReceived, PeerConnected, PeerDisconnected):
            self._last_seen_us[event.host] = self._world.agenda.now_us
        if type(event) is PeerFrameReceived:
            self._frames_us[process.node, process.boot, event.host] = self._world.agenda.now_us

    # Checks of each decision.

    def check_decision(self, coordinator: Process, replies: Sequence[HostReport], decision: Decision) -> None:
        state = state_of(replies)
        for host in state.hosts:
            self._check_silence(state, replies, host)
        if state.steward == coordinator.node:
            self._last_state = state
            self._check_move_timeout(coordinator, state, decision)
        for move in decision.moves:
            self._check_step(coordinator, state, move.step)
        if decision.new_split is not None:
            self._check_split(state, decision, decision.new_split)

    def _check_split(self, state: ClusterState, decision: Decision, step: Step) -> None:
        what, shard = describe(step), next(each for each in state.shards if each.shard == step.shard)
        _must(state.is_reshaping and not state.is_off, f"a split is planned although that is switched off: {what}")
        _must(not state.unfinished_split, f"a split is planned before the previous one has ended: {what}")
        _must(not shard.retry_ms, f"a cancelled split is repeated at once: {what}")
        is_moved = shard.is_changing or any(move.step.shard == step.shard for move in decision.moves)
        _must(not is_moved, f"a shard is split and moved at once: {what}")

    def _check_silence(self, state: ClusterState, replies: Sequence[HostReport], host: HostId) -> None:
        now_us, dead_ms = self._world.agenda.now_us, self._config.dead_after_ms
        if state.is_dead(host):
            for reply in replies:
                received_us = self._frames_us.get((reply.host, self._world.processes[reply.host].boot, host))
                is_recent = received_us is not None and _REPORT_AGE_US_MAX < now_us - received_us < dead_ms * _SOONEST
                _must(reply.host != host and not is_recent, f"living host {host} was taken for dead")
        elif not state.hosts[host].answers and not state.hosts[host].away_ms:
            is_gone = now_us - self._last_seen_us.get(host, 0) > dead_ms * _LATEST
            could_know = any(reply.uptime_ms > dead_ms for reply in replies)
            _must(not (is_gone and could_know), f"host {host}, which nobody hears, is not found dead in time")

    def _check_move_timeout(self, coordinator: Process, state: ClusterState, decision: Decision) -> None:
        now_us = self._world.agenda.now_us
        before = self._unmoved_us.get((coordinator.node, coordinator.boot), {})
        unmoved: dict[str, int] = {}
        self._unmoved_us[coordinator.node, coordinator.boot] = unmoved
        ended = {move.step.shard for move in decision.moves}
        for shard in state.shards:
            if shard.staging and shard.leader and shard.is_committed and shard.shard not in ended:
                what = f"shard {shard.shard} at {shard.membership_index}, {shard.staging}"
                unmoved[what] = before.get(what, now_us)
                is_overdue = now_us - unmoved[what] > self._config.move_timeout_ms * _LATEST
                _must(not is_overdue, f"a change without progress blocks its shard: {what}")

    def _check_step(self, coordinator: Process, state: ClusterState, step: Step) -> None:
        now_us, what = self._world.agenda.now_us, describe(step)
        shard = next(each for each in state.shards if each.shard == step.shard)
        if step.action is Action.GIVE_UP and len(step.remove) == 1 and not state.hosts[step.remove[0]].avoided_ms:
            self._given_up_us[coordinator.node, coordinator.boot, step.remove[0]] = now_us
        if step.action is not Action.CHANGE:
            return
        working = {*shard.voters} - {*shard.stopped}
        after = ({*shard.voters} - {*step.remove}) | {*step.add}
        _must(len(after) >= min(3, len(working)), f"a shard is left with too few voters: {what}")
        _must(len(after) != 2 or len(shard.voters) > 1, f"a shard grows to two voters: {what}")
        is_needless = " holds " in step.reason and self._spread(after) < self._spread(shard.voters)
        _must(not is_needless, f"replicas were put together in a domain or on a machine for evenness: {what}")
        if step.add and not any(state.hosts[host].drain for host in step.remove):
            _must(not _concentrates(state, shard.voters, after), f"a majority is put in one failure domain: {what}")
        if step.add and not any(_is_drained_by_operator(state, host) for host in step.remove):
            _must(not _crowds_machine(state, shard.voters, after), f"a majority is put on one machine: {what}")
        _must(not (" holds " in step.reason and shard.together_ms), f"the halves of a split are separated: {what}")
        for host in step.remove:
            is_spared = state.hosts[host].away_ms > 0 and not state.hosts[host].drain and bool(step.add)
            _must(not is_spared or state.hosts[host].answers, f"a host that is away is replaced: {what}")
        for host in step.add:
            _must(state.hosts[host].free_bytes > shard.size_bytes, f"a host without room gets a replica: {what}")
            failed_us = self._given_up_us.get((coordinator.node, coordinator.boot, host))
            is_soon = failed_us is not None and now_us - failed_us < self._config.target_backoff_ms * _SOONEST
            _must(not is_soon, f"a host that has just failed is chosen again: {what}")

    # Final checks.

    def check_end(self) -> None:
        """Check the final placement. Call this long after all faults have ended, when the planner is idle."""
        world = self._world
        usable = self._usable()
        voters: dict[ShardId, list[HostId]] = {}
        leaders: dict[ShardId, HostId] = {}
        for each in world.shard_map.shards:
            membership, leader = world.invariants.members.committed(each.shard), world.leader_of(each.shard)
            if leader is None or membership.staging:
                raise SimulationFailure(f"the planner is silent, and shard {each.shard} is not led, or still changes")
            voters[each.shard], leaders[each.shard] = [member.host for member in membership.members], leader.node
        holds, leads = Counter(host for hosts in voters.values() for host in hosts), Counter(leaders.values())
        for shard, hosts in voters.items():
            free = [host for host in usable if host not in hosts]
            may_wait = len(usable) < 3 or (len(hosts) == 2 and not self._can_add(hosts, NO_HOST, free))
            _must(len(hosts) >= 3 or may_wait, f"shard {shard} has not grown to three voters")
            # The planner makes no other change to a shard whose repair has to wait.
            is_whole = all(self._works(shard, host) for host in hosts) and (len(hosts) >= 3 or len(usable) < 3)
            for host in hosts:
                if not self._works(shard, host):
                    is_overdue = self._can_add(hosts, host, free)
                    _must(not is_overdue, f"the lost replica of shard {shard} on host {host} is not replaced")
                elif host not in usable:
                    _must(not is_whole, f"drained host {host} still holds shard {shard}")
                else:
                    lead = self._priorities[leaders[shard]] - self._priorities[host]
                    _must(lead >= 0, f"host {host} has a higher priority than the leader of shard {shard}")
                    _must(lead > 0 or leads[leaders[shard]] - leads[host] < 2, f"leaders are not even: {leaders}")
                    for other in free if is_whole else []:
                        before, after = self._rating(hosts), self._rating(list({*hosts, other} - {host}))
                        _must(after[0] <= before[0], f"replicas of shard {shard} share a domain, and need not")
                        _must(after[:2] <= before[:2], f"replicas of shard {shard} share a machine, and need not")
                        _must(after <= before, f"shard {shard} has no voter with the highest leader priority")
                        _must(after < before or holds[host] - holds[other] < 2, f"replicas are not even: {voters}")
            if world.shard_map.is_reshaping and all(self._works(shard, host) for host in hosts):
                self._check_size(shard)

    def _can_add(self, voters: list[HostId], lost: HostId, free: list[HostId]) -> bool:
        """Returns whether the planner may add a ``free`` host to ``voters``, in place of ``lost`` if given."""
        state = self._last_state
        if state is None or (lost and _is_drained_by_operator(state, lost)):
            return bool(free)
        free = [other for other in free if not _crowds_machine(state, voters, {*voters, other} - {lost})]
        if lost and state.hosts[lost].drain:
            return bool(free)
        return any(not _concentrates(state, voters, {*voters, other} - {lost}) for other in free)

    def _works(self, shard: ShardId, host: HostId) -> bool:
        return host not in self._world.absent and shard not in self._world.processes[host].stopped

    def _check_size(self, shard: ShardId) -> None:
        finder = MiddleFinder(self._world.shard_map.partitioning)
        for key, _, value in self._world.invariants.oracle(shard).ordered():
            finder.add(key, len(key) + HEADER_BYTES + len(value))
        _, lower_bytes = finder.middle()
        is_overdue = min(lower_bytes, finder.size - lower_bytes) >= self._config.split_bytes
        _must(not is_overdue, f"shard {shard} holds {finder.size} bytes, and has not been split")

    def _usable(self) -> list[HostId]:
        """Return the hosts on which replicas may remain: all live hosts, except drained hosts that the cluster can
        spare.

        Also checks that all live hosts agree on the settings that operators made, such as drains, and on the voters of
        each shard.
        """
        world = self._world
        living = [process for process in world.voters() if process.node not in world.absent]
        maps = [process.host.addresses.as_of(process.clock.now_us()) for process in living if process.host is not None]
        committed = [world.invariants.members.committed(shard.shard) for shard in world.shard_map.shards]
        for process, known in zip(living, maps, strict=True):
            _must(
                without_remaining_time(known.marks) == without_remaining_time(maps[0].marks),
                "hosts disagree on what operators said",
            )
            for shard, membership in zip(known.shards, committed, strict=True):
                is_current = shard.membership == membership or shard.shard in process.stopped
                _must(is_current, f"host {process.node} tells clients old voters of shard {shard.shard}")
        usable = [process.node for process in living]
        needed = min(3, max(len(membership.voters) for membership in committed))
        for mark in maps[0].marks:
            if mark.kind is MarkKind.DRAIN and mark.value and mark.host in usable and len(usable) > needed:
                usable.remove(mark.host)
        return usable

    def _spread(self, hosts: Collection[HostId]) -> list[int]:
        """Return numbers that are higher the more evenly ``hosts`` are spread over domains, and over machines."""
        machines = [_machine(self._world.processes[host].endpoint, self._domains[host]) for host in hosts]
        return [_evenness([self._domains[host] for host in hosts]), _evenness(machines)]

    def _rating(self, voters: list[HostId]) -> list[int]:
        return [*self._spread(voters), max([self._priorities[host] for host in voters])]
