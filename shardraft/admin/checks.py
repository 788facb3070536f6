"""Safety checks for taking hosts out of service. A check raises ``Conflict`` with the reason and the remedy."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from shardraft.admin.availability import Availability, Need
from shardraft.admin.procedure import listed
from shardraft.errors import Conflict, InvalidArgument
from shardraft.placement.domains import Domains
from shardraft.placement.draft import VOTERS, Draft, admitted_drains, hosts_needed, voters_for, without
from shardraft.placement.state import ClusterState, HostState, ShardState
from shardraft.reporting import counted, named
from shardraft.types import HostId, ShardId


def find_host(state: ClusterState, host: HostId) -> HostState:
    if host not in state.hosts:
        raise InvalidArgument(f"there is no host {host} in this cluster: its hosts are {listed(state.hosts)}")
    return state.hosts[host]


def shards_on(state: ClusterState, *hosts: HostId) -> list[ShardState]:
    return [shard for shard in state.shards if not shard.hosts.isdisjoint(hosts)]


def check_planner_is_on(state: ClusterState) -> None:
    if state.is_off:
        raise Conflict("the planner is off, so nothing would move: switch it on with shardraft plan --on")


def check_drain(state: ClusterState, hosts: Sequence[HostId]) -> None:
    """Check that the planner can move all replicas off ``hosts``."""
    if not shards_on(state, *[host for host in hosts if not find_host(state, host).drain]):
        return
    check_planner_is_on(state)
    draining = admitted_drains(state) | {*hosts}
    left = [other for other in state.hosts if other not in draining and not state.is_dead(other)]
    if len(left) < hosts_needed(state):
        raise Conflict(
            f"draining {named('host', hosts)} would leave {counted(len(left), 'live host')}, "
            f"and shards need {hosts_needed(state)}: add another host first"
        )


def check_maintenance(state: ClusterState, hosts: Sequence[HostId]) -> None:
    """Check that every shard keeps its quorum without ``hosts`` and the hosts that are down or in maintenance."""
    # The maintenance of a host that is already down cannot cost a quorum.
    running = [host for host in hosts if find_host(state, host).answers]
    availability = Availability.of_state(state)
    for shard in shards_on(state, *running):
        if not availability.has_quorum(shard, Need.MAINTENANCE, without=hosts):
            left = availability.qualified(shard, Need.MAINTENANCE, without=hosts)
            raise Conflict(
                f"without {named('host', hosts)}, shard {shard.shard} would have no majority ({len(left)} of "
                f"{len(shard.voters)} voters): bring the other hosts back first (see shardraft hosts)"
            )


def drain_warnings(state: ClusterState, hosts: Sequence[HostId]) -> list[str]:
    """Return a warning if the hosts that can take over from ``hosts`` would put a majority in one domain or machine."""
    domains, draft, changes = Domains(state), Draft(state), []
    staying = {*draft.staying} - {*hosts}
    usable = [host for host, each in state.hosts.items() if each.answers and not (each.drain or each.away_ms)]
    for shard in shards_on(state, *hosts):
        voters = {*shard.voters} - {*hosts}
        with_space = {host for host in usable if draft.has_space(host, shard.size_bytes)}
        while len(voters) < len(shard.voters) and (free := with_space - voters - {*hosts}):
            voters.add(min([(domains.shared_pairs([*voters, host]), host) for host in free])[1])
        # If too few hosts remain, the planner reduces the voters to an odd number.
        if VOTERS < len(voters) < len(shard.voters) and len(voters) > voters_for(len(voters)):
            voters.remove(min([(domains.shared_pairs(without(voters, host)), host) for host in voters])[1])
        changes.append((shard, voters))
    warnings = _majority_warnings(domains, changes)
    if reduced := [shard.shard for shard, _ in changes if len(shard.voters) > max(VOTERS, len(staying))]:
        warnings.append(
            f"warning: too few hosts remain, so {named('shard', reduced)} will have fewer voters; to keep their "
            "number, start another host first, or use shardraft member add afterwards"
        )
    return warnings


def member_warnings(state: ClusterState, add: HostId, remove: HostId, shards: Sequence[ShardId]) -> list[str]:
    """Return a warning if adding and removing these voters of ``shards`` puts a majority in one domain or machine."""
    added = {add} & state.hosts.keys()
    changes = [(each, ({*each.voters} | added) - {remove}) for each in state.shards if each.shard in shards]
    return _majority_warnings(Domains(state), changes)


def _majority_warnings(domains: Domains, changes: Iterable[tuple[ShardState, set[HostId]]]) -> list[str]:
    affected: dict[tuple[str, str], list[ShardId]] = {}
    for shard, voters in changes:
        if domains.new_majority(shard.voters, voters):
            affected.setdefault(("failure domain", "in another domain"), []).append(shard.shard)
        elif domains.new_machine_majority(shard.voters, voters):
            affected.setdefault(("machine", "on another machine"), []).append(shard.shard)
    return [
        f"warning: one {unit} will hold a majority of the voters of {named('shard', shards)}, so its failure "
        f"stops all writes there and its loss can lose data; to avoid that, add a host {where}"
        for (unit, where), shards in affected.items()
    ]
