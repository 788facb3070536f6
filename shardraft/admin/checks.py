"""Safety checks for taking a host out of service. Each raises ``Conflict`` with the reason and the remedy."""

from __future__ import annotations

from shardraft.admin.procedure import listed
from shardraft.errors import Conflict, InvalidArgument
from shardraft.placement.planner import admitted_drains, hosts_needed
from shardraft.placement.state import ClusterState, HostState, ShardState
from shardraft.reporting import counted
from shardraft.types import HostId


def find_host(state: ClusterState, host: HostId) -> HostState:
    if host not in state.hosts:
        raise InvalidArgument(f"there is no host {host} in this cluster: its hosts are {listed(state.hosts)}")
    return state.hosts[host]


def shards_on(state: ClusterState, host: HostId) -> list[ShardState]:
    return [shard for shard in state.shards if host in shard.hosts]


def check_planner_is_on(state: ClusterState) -> None:
    if state.is_off:
        raise Conflict("the planner is off, so nothing would move: switch it on with shardraft plan --on")


def check_drain(state: ClusterState, host: HostId) -> None:
    """Check that the planner can move all replicas off ``host``."""
    if find_host(state, host).drain or not shards_on(state, host):
        return
    check_planner_is_on(state)
    draining = admitted_drains(state) | {host}
    left = [other for other in state.hosts if other not in draining and not state.is_dead(other)]
    if len(left) < hosts_needed(state):
        raise Conflict(
            f"draining host {host} would leave {counted(len(left), 'live host')}, "
            f"and shards need {hosts_needed(state)}: add another host first"
        )


def check_maintenance(state: ClusterState, host: HostId) -> None:
    """Check that every shard keeps its quorum without ``host`` and the hosts that are down or in maintenance."""
    if not find_host(state, host).answers:
        return  # The host is already down, so its maintenance cannot cost a quorum.
    absent = {host, *(other for other, each in state.hosts.items() if each.away_ms or not each.answers)}
    for shard in shards_on(state, host):
        left = {*shard.voters} - absent - {*shard.stopped}
        if 2 * len(left) <= len(shard.voters):
            raise Conflict(
                f"without host {host}, shard {shard.shard} would have no majority ({len(left)} of {len(shard.voters)} "
                "voters): bring the other hosts back first (see shardraft hosts)"
            )
