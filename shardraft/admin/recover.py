"""Forced recovery of shards that lost their majority (docs/protocol/recovery.md, "Lineage")."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

import attrs

from shardraft.admin.inventory import Inventory, catch_up_warnings, fetch_snapshot, hold_splits
from shardraft.admin.procedure import (
    OnProgress,
    Procedure,
    Sleep,
    expect,
    invoke,
    listed,
    new_deadline,
    now,
    report,
    request_all,
    request_one,
)
from shardraft.admin.recover_splits import (
    POLL_US,
    block_splits,
    final_inventory,
    push_ranges,
    recovered_map,
    repair_map,
    settled_inventory,
    unmapped_shards,
)
from shardraft.admin.selection import selected_hosts
from shardraft.config import CLIENT_TIMEOUT_MS_MAX
from shardraft.errors import Conflict, InvalidArgument, ShardraftError, Unavailable
from shardraft.requests import AddressReply, AddressRequest
from shardraft.requests.placement import HostReport, HostReportRequest, PushMapRequest
from shardraft.requests.recovery import (
    FenceRequest,
    ForceRecoverRequest,
    RecoveryReply,
    ReplayRequest,
    ReplicaInfo,
    StageRequest,
)
from shardraft.shards.founding import may_match
from shardraft.shards.lineage import SMALL_GAP, first_number
from shardraft.shards.marks import DRAIN_LOST, Mark, MarkKind
from shardraft.shards.shard_map import Shard, ShardMap
from shardraft.types import NO_HOST, NO_REPLICA, HostId, Index, Member, ShardId

TRANSACTIONS_WARNING = (
    "warning: a cross-shard transaction may be lost in a recovered shard and remain applied in the others; "
    "check your data afterwards, or restore a backup instead"
)
_FOREIGN_BACKUP = "the backup is from another cluster: use one of this cluster, or shardraft restore"
_REPLAYED_BACKUP = (
    "the backup was replayed from an archive, so its shards may not match the surviving replicas: use a backup of the "
    "running cluster, such as a base of the archive, or shardraft restore"
)


class SavedBackup(Protocol):
    """A backup to recover from, as returned by ``storage.backup_file.read_backup``."""

    @property
    def shard_map(self) -> ShardMap: ...

    @property
    def founding_id(self) -> bytes: ...

    @property
    def holdings(self) -> Sequence[ReplicaInfo]: ...

    def read_shard(self, shard: ShardId) -> Iterator[bytes]: ...


@attrs.frozen(slots=True)
class ShardRecovery:
    """How one shard is recovered: on ``host``, from the replica ``source``.

    Writes after the last index of ``source`` are lost. ``source`` is None if no data is left. ``source_name`` is "host
    N", "learner N", "the backup" or "nothing". A shard that came from a split and has no data left is recovered from an
    ancestor's replica from before that split.
    """

    host: HostId
    source: ReplicaInfo | None
    source_name: str
    request: ForceRecoverRequest
    is_done: bool = False
    error: ShardraftError | None = None

    @property
    def shard(self) -> ShardId:
        return self.request.shard


@attrs.frozen(slots=True)
class RecoveryPlan:
    """The ``shards`` that have no quorum, the ``healthy_shards`` that are left alone, and the hosts that are down."""

    shards: tuple[ShardRecovery, ...]
    healthy_shards: tuple[ShardId, ...]
    unreachable_hosts: tuple[HostId, ...]
    unmapped_shards: tuple[ShardId, ...] = ()
    """The shards that an earlier recovery left out of the shard map. Adding them again loses nothing."""


def recover(
    endpoints: Sequence[str],
    lost: Sequence[HostId | str],
    wall_us: int,
    *,
    backup: SavedBackup | None = None,
    allow_empty: bool = False,
    repair: bool = False,
    on_progress: OnProgress = None,
    founding_id: Callable[[], bytes] = bytes,
) -> Procedure[RecoveryPlan]:
    """Force-recover the shards that have no quorum. If ``lost`` is empty, only return the plan.

    With ``lost`` or ``repair``, the plan's ``unmapped_shards`` are added to the map. ``repair`` raises ``Conflict`` if
    a shard has no quorum and ``lost`` is empty. If some shards fail, the others continue, and the first error is raised
    at the end.
    """
    if getattr(backup, "is_replayed", False):  # A program's own ``SavedBackup`` need not have this attribute.
        raise InvalidArgument(_REPLAYED_BACKUP)
    before = yield from settled_inventory(endpoints)
    if backup is not None and not may_match(backup.founding_id, founding_id()):
        raise InvalidArgument(_FOREIGN_BACKUP)
    plan = plan_recovery(before, backup, wall_us)
    warnings = yield from _warn(plan, before, on_progress)
    if plan.unmapped_shards and not plan.shards and (lost or repair):
        yield from repair_map(before)
    if plan.shards and repair and not lost:
        shards = listed([step.shard for step in plan.shards], ",")
        raise Conflict(f"shards {shards} have no quorum: start their hosts, or name those with --lost")
    if not plan.shards or not lost:
        return plan
    addresses = {each.host: each.endpoint for each in before.shard_map.hosts}
    lost = selected_hosts(lost, {host: before.shard_map.domain_of(host) for host in addresses}, addresses)
    _check_lost(before, plan, lost, allow_empty)
    wait_ms = yield from _retry_window_ms(before, lost)
    yield from _fence(before, lost)
    yield from report(on_progress, f"permanently fenced: hosts {listed(lost, ',')}")
    is_marked = yield from _mark_lost(before, lost)
    if wait_ms:
        yield from report(on_progress, f"waiting {wait_ms // 1000 + 1} s until clients stop retrying lost transactions")
        yield Sleep(1000 * wait_ms)

    lost_shards = {step.shard for step in plan.shards}
    yield from block_splits(before, lost_shards)
    # The hold also cancels a split that only a lost register shard had recorded.
    yield from hold_splits(before, is_held=True)
    try:
        # Plan again: until they were fenced, the lost hosts could still have sent entries.
        after = yield from final_inventory(before, lost_shards)
        for host, node in before.nodes.items():
            if host not in after.nodes:
                raise Unavailable(f"{node.name} became unreachable and may have the newest data: start it, then retry")
        plan = plan_recovery(after, backup, wall_us)
        _check_lost(after, plan, lost, allow_empty)
        if plan.shards or plan.unmapped_shards:
            yield from push_ranges(after, _map_for(after, backup))
        yield from _warn(plan, after, on_progress, reported=warnings)
        results = yield from _recover_shards(plan, after, backup, on_progress)
    except Exception:
        yield from hold_splits(before, is_held=False)
        raise
    yield from hold_splits(before, is_held=False)
    if not is_marked:
        yield from _mark_lost(after, lost)
    if not plan.healthy_shards:
        for host in lost:
            # Remove the lost host's address. Errors are ignored: a host that is still catching up refuses the request,
            # and ``shardraft member remove`` can remove the address later.
            yield from request_all(_host_endpoints(after), AddressRequest(0, host, ""))
    return attrs.evolve(plan, shards=tuple(results))


def _warn(
    plan: RecoveryPlan, found: Inventory, on_progress: OnProgress, reported: Sequence[str] = ()
) -> Procedure[list[str]]:
    """Return the warnings about ``plan``, and report those that are not ``reported`` yet."""
    warnings = catch_up_warnings(found, {step.shard: step.source for step in plan.shards if step.source is not None})
    if plan.shards and found.unreachable_learners:
        learners = listed(found.unreachable_learners, ",")
        warnings.append(f"learners {learners} are unreachable and may have newer data: try to start them")
    if plan.shards and len(found.shard_map.shards) > 1:
        warnings.append(TRANSACTIONS_WARNING)
    for warning in warnings:
        if warning not in reported:
            yield from report(on_progress, warning)
    return warnings


def _host_endpoints(found: Inventory) -> list[str]:
    return [found.nodes[host].endpoint for host in found.hosts]


def _check_lost(found: Inventory, plan: RecoveryPlan, lost: Sequence[HostId], allow_empty: bool) -> None:
    """Check that ``lost`` names exactly the unreachable hosts.

    Unless ``allow_empty`` is set, also check that some data is left for every shard of the plan.
    """
    for host in lost:
        if host in found.nodes:
            node = found.nodes[host]
            raise Conflict(f"{node.name} is reachable at {node.endpoint}: stop it, or remove it from --lost")
        if host not in plan.unreachable_hosts:
            raise InvalidArgument(f"this cluster has no host {host}: remove it from --lost")
    for host in plan.unreachable_hosts:
        if host not in lost:
            raise Conflict(f"host {host} is unreachable and may have the newest data: start it, or add it to --lost")
    empty = [step.shard for step in plan.shards if step.source is None]
    if empty and not allow_empty:
        raise Conflict(
            f"no data is left for shards {listed(empty, ',')}: add a learner with --endpoint, or use --backup or "
            "--allow-empty"
        )


def _retry_window_ms(found: Inventory, lost: Sequence[HostId]) -> Procedure[int]:
    """Return how many more milliseconds a client may resend a transaction that the lost hosts coordinated.

    Recovery must wait this long: a recovered coordinator may have no record of the transaction, and would apply it a
    second time in the other shards.
    """
    if not any(each.transaction_index for each in found.holdings):
        return 0
    silent_ms = [CLIENT_TIMEOUT_MS_MAX]
    for reply in (yield from request_all(_host_endpoints(found), HostReportRequest(0))):
        if not isinstance(reply, HostReport):
            return CLIENT_TIMEOUT_MS_MAX
        silent_ms += [reply.uptime_ms, *[each.silent_ms for each in reply.heard if each.host in lost]]
    return CLIENT_TIMEOUT_MS_MAX - min(silent_ms)


def _fence(found: Inventory, lost: Sequence[HostId]) -> Procedure[None]:
    """Fence the lost hosts on every surviving host.

    Fencing cannot be undone, so a trial round first checks that no survivor is still connected to a lost host.
    """
    for is_trial in (True, False):
        for outcome in (yield from request_all(_host_endpoints(found), FenceRequest(0, tuple(lost), is_trial))):
            expect(outcome, RecoveryReply)


def _mark_lost(found: Inventory, lost: Sequence[HostId]) -> Procedure[bool]:
    """Record in the hosts' shard maps that the fenced hosts are lost, so that the planner does not wait for them.

    Returns whether any host accepted the update.
    """
    nodes = [found.nodes[host] for host in found.hosts]
    version = 1 + max([mark.version for node in nodes for mark in node.map_reply.shard_map.marks], default=0)
    marks = tuple(Mark(MarkKind.DRAIN, host, version, DRAIN_LOST) for host in lost)
    outcomes = []
    for node in nodes:
        # Add the marks to each host's own shard map. A newer map could make the host delete a replica that recovery
        # needs.
        request = PushMapRequest(0, attrs.evolve(node.map_reply.shard_map, marks=marks))
        outcomes += yield from request_all([node.endpoint], request)
    return any(isinstance(outcome, AddressReply) for outcome in outcomes)


def _recover_shards(
    plan: RecoveryPlan, found: Inventory, backup: SavedBackup | None, on_progress: OnProgress
) -> Procedure[list[ShardRecovery]]:
    results = []
    needed: dict[ShardId, ShardId] = {}
    for step in plan.shards:
        ancestor = step.request.staged_shard
        try:
            if step.shard in needed or ancestor in needed:
                child = needed.get(step.shard) or needed[ancestor]
                raise Conflict(f"shard {child} must be recovered first, from the same replica: run the command again")
            yield from _recover_shard(step, plan, found, backup, on_progress)
            results.append(attrs.evolve(step, is_done=True))
        except ShardraftError as error:
            results.append(attrs.evolve(step, error=error))
            if ancestor:
                needed.setdefault(ancestor, step.shard)
        yield from report(on_progress, result=results[-1])
    for result in results:
        if result.error is not None:
            raise result.error
    return results


def _recover_shard(
    step: ShardRecovery, plan: RecoveryPlan, found: Inventory, backup: SavedBackup | None, on_progress: OnProgress
) -> Procedure[None]:
    request, source, target = step.request, step.source, found.nodes[step.host].endpoint
    shard = request.staged_shard or step.shard

    def upload(number: int, chunk: bytes) -> Procedure[None]:
        yield from request_one(target, StageRequest(0, shard, number, chunk), RecoveryReply)
        yield from report(on_progress, size_bytes=len(chunk), manifest=b"" if number else chunk)

    if source is not None and source.host == NO_HOST:
        assert backup is not None, "a source without a host must be a backup"
        chunks, number = backup.read_shard(shard), 0
        while chunk := (yield from invoke(lambda: next(chunks, b""))):
            yield from upload(number, chunk)
            number += 1
        request = attrs.evolve(request, staged_index=source.last_index, staged_term=source.last_term)
    elif source is not None and (source.host != step.host or request.staged_shard):
        endpoint, index = found.nodes[source.host].endpoint, source.last_index
        if source.replica and shard in plan.healthy_shards:
            index = source.commit_index
        elif source.replica:
            index = yield from _replay(endpoint, shard, step.shard)
        snapshot = yield from fetch_snapshot(endpoint, shard, index, upload)
        request = attrs.evolve(request, staged_index=snapshot.index, staged_term=snapshot.term)
    yield from request_one(target, request, RecoveryReply)


def _replay(endpoint: str, ancestor: ShardId, child: ShardId) -> Procedure[Index]:
    """Make the voter at ``endpoint`` apply its log of ``ancestor``, and return the index that it reached.

    The voter stops before a split that would remove keys of ``child``. Without this request, a leaderless voter never
    applies the end of its log, which may contain acknowledged writes for ``child``.
    """
    deadline_us = yield from new_deadline()
    while not (index := (yield from request_one(endpoint, ReplayRequest(0, ancestor, child), RecoveryReply)).index):
        if (yield from now()) >= deadline_us:
            raise Unavailable(f"the host at {endpoint} is still applying shard {ancestor}: run the command again")
        yield Sleep(POLL_US)
    return index


def plan_recovery(found: Inventory, backup: SavedBackup | None, wall_us: int) -> RecoveryPlan:
    """Choose a source and a host for each shard that cannot elect a leader."""
    if not found.hosts:
        raise Unavailable("only learners are reachable: save their data with shardraft backup --stale, then restore it")
    holdings, shard_map = _holdings_of(found, backup), _map_for(found, backup)
    steps: list[ShardRecovery] = []
    healthy = []
    for shard in shard_map.shards:
        held = [each for each in holdings if each.shard == shard.shard]
        if can_elect(held):
            healthy.append(shard.shard)
            continue
        step = _plan_shard(shard.shard, held, _ancestor_of(shard, shard_map, holdings), found, wall_us)
        # Replaying or recovering an ancestor shrinks its key range from the upper end. So the shards that need its data
        # are recovered first, highest range first.
        steps.insert(0 if step.request.staged_shard else len(steps), step)
    unmapped = tuple(sorted(unmapped_shards(found, found.shard_map)))
    return RecoveryPlan(tuple(steps), tuple(healthy), tuple(found.unreachable_hosts), unmapped)


def _map_for(found: Inventory, backup: SavedBackup | None) -> ShardMap:
    return recovered_map(found, None if backup is None else backup.shard_map, _holdings_of(found, backup))


def _holdings_of(found: Inventory, backup: SavedBackup | None) -> list[ReplicaInfo]:
    if backup is None:
        return found.holdings
    if backup.shard_map.cluster_id != found.shard_map.cluster_id:
        raise InvalidArgument(_FOREIGN_BACKUP)
    # Use the backup only if its initial shards match this cluster's. A cluster that was founded again under the same
    # name may have other shards.
    founders = {shard.shard: shard.key_range for shard in found.shard_map.with_splits(()).shards}
    is_same = {shard.shard: shard.key_range for shard in backup.shard_map.with_splits(()).shards} == founders
    return [*found.holdings, *(backup.holdings if is_same else ())]


def _ancestor_of(shard: Shard, shard_map: ShardMap, holdings: Sequence[ReplicaInfo]) -> ReplicaInfo | None:
    """Return the most up-to-date replica of an ancestor shard that still has all keys of ``shard``.

    Such a replica predates the split that created ``shard``. Returns None if the shard itself has data left, or if no
    such replica exists.
    """
    for candidate in [shard.shard, *shard_map.ancestors_of(shard.shard)]:
        held = [each for each in holdings if each.shard == candidate and each.last_index]
        covering = [each for each in held if each.covers(shard.key_range)]
        if covering:
            return None if candidate == shard.shard else max(covering, key=_preference)
    return None


def can_elect(holdings: Sequence[ReplicaInfo]) -> bool:
    """Returns whether these replicas of a shard can elect a leader without any others."""
    lineage = max([each.lineage for each in holdings if each.replica], default=0)
    return any(each.may_stand and each.lineage == lineage and _wins(each, holdings) for each in holdings)


def _wins(candidate: ReplicaInfo, holdings: Sequence[ReplicaInfo]) -> bool:
    membership = candidate.membership
    backers = [
        each.replica
        for each in holdings
        if each.replica and membership.host_of(each.replica) == each.host and each.rank <= candidate.rank
    ]
    halves = [membership.voters, membership.voters_outgoing or membership.voters]
    return all(2 * len(set(half) & set(backers)) > len(half) for half in halves)


def _preference(holding: ReplicaInfo) -> tuple[tuple[int, int, int], bool, bool, int]:
    """Return a sort key that is highest for the best replica to recover from.

    The newest data wins. Among equals a voter wins, because it needs no snapshot transfer.
    """
    return holding.rank, holding.replica != NO_REPLICA, holding.host != NO_HOST, -holding.host


def _plan_shard(
    shard: ShardId, held: list[ReplicaInfo], ancestor: ReplicaInfo | None, found: Inventory, wall_us: int
) -> ShardRecovery:
    ranked = sorted(held, key=_preference, reverse=True)
    voters = [each for each in ranked if each.replica]
    members = [
        Member(each.replica, each.host)
        for each in voters[1:]
        if voters[0].membership.host_of(each.replica) == each.host
    ]
    held = held if ancestor is None else [*held, ancestor]
    request = ForceRecoverRequest(
        1,
        shard,
        lineage=max([each.lineage for each in held], default=0),
        start=first_number(max([max(each.last_index, each.revision) for each in held], default=0), wall_us),
        term=max([each.last_term for each in held], default=0) + SMALL_GAP,
        last_replica=max([max(each.last_replica, each.replica) for each in held], default=0) + SMALL_GAP,
        others=tuple([member for member in members if member.replica != voters[0].replica]),
        staged_shard=0 if ancestor is None else ancestor.shard,
    )
    source = ancestor or (ranked[0] if ranked and ranked[0].last_index else None)
    name = "nothing" if source is None else found.nodes[source.host].name if source.host else "the backup"
    return ShardRecovery(voters[0].host if voters else found.hosts[shard % len(found.hosts)], source, name, request)
