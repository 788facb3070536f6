"""The voters and machines that a cluster's shards should have, for the health verdict and for ``member remove``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import Final

from shardraft.admin.availability import Need
from shardraft.admin.contact import contact_of
from shardraft.admin.health.causes import Cause
from shardraft.admin.machines import distinct_machines
from shardraft.admin.view import ClusterView, ShardView
from shardraft.placement.domains import MACHINES_MIN
from shardraft.placement.draft import VOTERS
from shardraft.reporting import named
from shardraft.shards.founding import FOUNDING_VOTERS
from shardraft.shards.machines import Machine, losses_survived, machine_count, machines_max
from shardraft.shards.marks import MarkKind
from shardraft.types import NO_HOST, HostId, ShardId

_NEEDED: Final = {1: "a third machine is needed", 2: "a second and a third machine are needed"}


def intended_voters(view: ClusterView) -> int:
    """Return ``VOTERS`` if the cluster has several hosts or once had that many, and otherwise 1.

    A host that was removed or fenced leaves the shard map, but its drain mark stays.
    """
    hosts = {host for shard in view.shards for host in shard.hosts}
    if view.shard_map is not None:
        hosts.update(each.host for each in view.shard_map.hosts)
    marks = () if view.shard_map is None else view.shard_map.marks
    drained = {mark.host for mark in marks if mark.kind is MarkKind.DRAIN}
    return VOTERS if len(hosts - drained) > 1 or len(hosts | drained) >= VOTERS else 1


def machine_losses_survived(view: ClusterView) -> int | None:
    """Return how many more machines can be lost now, whichever they are. None means that a shard has no leader."""
    if not view.all_led:
        return None
    names = {host: machine.name for host, machine in view.machines.items()}
    availability = contact_of(view).availability
    losses = []
    for shard in view.shards:
        able = availability.qualified(shard, Need.FAILOVER)
        for voters in (shard.voters, shard.voters_outgoing or shard.voters):
            working = [names.get(host, "") for host in voters if host in able]
            losses.append(losses_survived(working, len(voters)))
    return min(losses)


def shortages(view: ClusterView, without: HostId = NO_HOST) -> Iterator[tuple[list[ShardId], str]]:
    """Yield each group of shards with too few voters, and a description such as "1 voter instead of 3: ...".

    With ``without``, yield the shards that would have too few voters after the removal of that host.
    """
    counts = {
        shard.shard: len(set(shard.voters) - {without})
        for shard in view.shards
        if without == NO_HOST or without in shard.voters
    }
    if intended_voters(view) > 1 and (single := [shard for shard, count in counts.items() if count == 1]):
        yield single, f"1 voter instead of {VOTERS}, so the loss of that host loses the data"
    if pairs := [shard for shard, count in counts.items() if count == 2]:
        yield pairs, "2 voters, so the failure of either host stops all writes"


def machine_shortage(view: ClusterView, without: Collection[HostId] = ()) -> str:
    """Return "a third machine is needed" or the like, if the usable hosts, other than ``without``, are on too few.

    Returns an empty string for a cluster that has always been on one machine.
    """
    shard_map, machines = view.shard_map, view.machines
    if shard_map is None or machines_max(shard_map, machines) <= 1:
        return ""
    in_use = machine_count({host: machines[host] for host in _usable_hosts(view).difference(without)})
    return _NEEDED.get(MACHINES_MIN - in_use, "")


def has_enough_hosts(view: ClusterView) -> bool:
    """Returns whether the planner could give each shard three voters without further hosts."""
    return len(_usable_hosts(view)) >= VOTERS and not machine_shortage(view)


def has_enough_domains(view: ClusterView, shards: Collection[ShardId]) -> bool:
    """Returns whether the usable hosts can hold the voters of ``shards`` without a majority in one failure domain."""
    usable = _usable_hosts(view)
    sizes = Counter(domain for host, domain in view.domains.items() if host in usable).values()
    counts = {max(VOTERS, len(shard.voters)) for shard in view.shards if shard.shard in shards}
    return all(sum(min(size, voters // 2) for size in sizes) >= voters for voters in counts)


def _usable_hosts(view: ClusterView) -> set[HostId]:
    marks = () if view.shard_map is None else view.shard_map.marks
    drained = {mark.host for mark in marks if mark.kind is MarkKind.DRAIN and mark.value}
    return set(view.machines) - drained - {each.host for each in view.unreachable}


def machine_majorities(view: ClusterView) -> Iterator[tuple[Machine, list[ShardId], str, Cause]]:
    """Yield each machine whose failure would stop shards, those shards, a description and the cause.

    A machine that is a whole failure domain is left out where that domain is reported to hold the majority.
    """
    machines = distinct_machines(view.machines)
    domains = [machine.domain for machine in machines]
    for machine in machines:
        shards = [shard for shard in view.shards if shard.majority_machine == machine.name]
        if domains.count(machine.domain) == 1:
            shards = [shard for shard in shards if shard.majority_domain != machine.domain]
        if ids := [shard.shard for shard in shards]:
            is_half = any(2 * len({*shard.voters} & {*machine.hosts}) == len(shard.voters) for shard in shards)
            share = "at least half" if is_half else "a majority"
            reason = f"{machine.in_words()} holds {share} of the voters of {named('shard', ids)}"
            yield machine, ids, reason, _majority_cause(view, shards)


def _majority_cause(view: ClusterView, shards: Sequence[ShardView]) -> Cause:
    if machine_shortage(view):
        return Cause.FEW_MACHINES
    return Cause.EVEN_VOTERS if any(len(shard.voters) % 2 == 0 for shard in shards) else Cause.MOVE_PENDING


def removal_warnings(
    view: ClusterView, host: HostId, shard: ShardId | None, leaving: Collection[HostId] = ()
) -> Iterator[str]:
    """Yield the warnings for removing ``host`` from ``shard``, or from all shards if that is None.

    ``leaving`` has the hosts that the same command removes.
    """
    down = view.domains.keys() - {reply.host for reply in view.hosts}
    needed = machine_shortage(view, {host, *leaving, *down} if shard is None else down)
    advice = "use shardraft member replace, or add a host afterwards"
    if needed and view.shard_map is not None and machines_max(view.shard_map, view.machines) >= MACHINES_MIN:
        advice = f"{needed}: start hosts there"
    held = [each for each in view.shards if host in each.voters and shard in (None, each.shard)]
    if reduced := [each.shard for each in held if len(each.voters) == max(FOUNDING_VOTERS)]:
        yield (
            f"warning: without host {host}, {named('shard', reduced)} will have 4 voters, which survive only one loss; "
            "to keep 5, use shardraft member replace, or shardraft member add afterwards"
        )
    for shards, shortage in shortages(view, host):
        if affected := [each for each in shards if shard in (None, each)]:
            yield (
                f"warning: without host {host}, {named('shard', affected)} will have {shortage}; "
                f"to keep the number of voters, {advice}"
            )
