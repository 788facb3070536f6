"""Whether the voter hosts have enough connections for the loss of one machine.

See docs/troubleshooting/cannot-connect.md, "Room for a failover".
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import attrs

from shardraft.admin.availability import Need
from shardraft.admin.contact import contact_of
from shardraft.admin.health.causes import Cause
from shardraft.admin.health.findings import Finding, finding_of
from shardraft.admin.machines import distinct_machines
from shardraft.admin.view import ClusterView
from shardraft.reporting import named
from shardraft.requests.admin import StatusReply
from shardraft.types import HostId


@attrs.frozen(slots=True)
class Shortage:
    """After the loss of ``lost``, which is a machine or a host in words, ``host`` may need too many connections."""

    host: HostId
    needed: int
    limit: int
    lost: str


def connection_shortages(view: ClusterView) -> list[Shortage] | None:
    """Return the worst shortage of each host that has one, largest first. None until all report their limits."""
    gauges = {reply.host: dict(reply.counters) for reply in view.hosts}
    if not gauges or not all("connections" in each and "connections_max" in each for each in gauges.values()):
        return None
    leaders = {shard.leader for shard in view.shards}
    worst: dict[HostId, Shortage] = {}
    for name, lost in _survivable_losses(view):
        added_to_all = _connections_added(view, gauges, lost)
        # The processes of one machine may all have the same programs that use several shards.
        multi_shard = max(gauges[host].get("connections_multi_shard", 0) for host in lost)
        for host in gauges.keys() - lost:
            # A host that leads no shard has only those of them that remain from its earlier leaderships.
            connected = multi_shard if host in leaders else gauges[host].get("connections_multi_shard", 0)
            added = added_to_all + max(0, multi_shard - connected)
            # The links from the lost hosts close.
            needed, limit = gauges[host]["connections"] - len(lost) + added, gauges[host]["connections_max"]
            if added > 0 and needed > (worst[host].needed if host in worst else limit):
                worst[host] = Shortage(host, needed, limit, name)
    return sorted(worst.values(), key=lambda each: (each.limit - each.needed, each.host))


def failover_findings(view: ClusterView) -> Iterator[Finding]:
    """Yield one warning for all hosts that may run out of connections after the loss of one machine."""
    shortages = connection_shortages(view)
    if shortages:
        worst, hosts = shortages[0], tuple(sorted(each.host for each in shortages))
        reason = (
            f"if {worst.lost} fails, host {worst.host} may need {worst.needed:,} connections, but accepts "
            f"{worst.limit:,} (connections_max); the refused programs would lose their registrations and locks"
        )
        if len(hosts) > 1:
            reason += f"; one failure can exhaust the connections of {named('host', hosts)}"
        yield finding_of("warning", "connections-after-failover", Cause.FAILOVER_CONNECTIONS, reason, hosts)


def _survivable_losses(view: ClusterView) -> Iterator[tuple[str, set[HostId]]]:
    """Yield the name and the running hosts of each machine that all shards can lose.

    Connections do not matter once a quorum is lost. So the hosts of any other machine are considered one by one.
    """
    availability = contact_of(view).availability

    def is_survivable(lost: set[HostId]) -> bool:
        return all(availability.has_quorum(shard, Need.WORKING_REPLICA, without=lost) for shard in view.shards)

    running = {reply.host for reply in view.hosts}
    for machine in distinct_machines(view.machines):
        hosts = running.intersection(machine.hosts)
        if len(hosts) > 1 and is_survivable(hosts):
            yield machine.in_words(), hosts
        else:
            yield from [(f"host {host}", {host}) for host in sorted(hosts) if is_survivable({host})]


def _connections_added(view: ClusterView, gauges: Mapping[HostId, Mapping[str, int]], lost: set[HostId]) -> int:
    """Estimate the connections that every surviving host gets from the clients of ``lost``.

    - A program that renews keys of one shard needs that shard's next leader. It connects to all voters to find it,
      and one host can win all elections. So each survivor needs room for all of these programs.
    - A program that uses several shards is connected to the other leaders already.
    - The other programs, such as watchers, can use any replica. They spread evenly.
    """
    renewing = others = 0
    for reply in view.hosts:
        if reply.host in lost:
            own = gauges[reply.host]
            clients = _clients_of(reply, own["connections"], peers=len(view.hosts) - 1)
            own_renewing = own.get("connections_renewing", 0)
            renewing += own_renewing
            others += max(0, clients - own_renewing - own.get("connections_multi_shard", 0))
    return renewing + others // max(1, len(view.hosts) - len(lost))


def _clients_of(reply: StatusReply, connections: int, peers: int) -> int:
    """Return the connections without those of hosts and learners, which have reserves on the surviving hosts."""
    return max(0, connections - peers - len(reply.children))
