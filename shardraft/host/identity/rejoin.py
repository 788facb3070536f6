"""Returns a host whose disk was emptied to its cluster, with its old host id and new replica ids.

The driver collects host reports until ``plan_rejoin`` succeeds, prepares a new directory with ``install``, and restarts
the host on it. While ``IdentityRecord.is_rejoining`` is true, it then sends the requests from ``replacement_steps``.
See docs/protocol/identity.md, "Rejoining".
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import attrs

from shardraft.errors import Unavailable
from shardraft.host.identity.guard import IdentityGuard
from shardraft.host.identity.record import IdentityRecord, LostReplica
from shardraft.host.ports import Store, empty_state
from shardraft.placement.maps import map_of
from shardraft.requests.placement import HostReport, MoveRequest, ReplicaReport
from shardraft.shards.founding import Directory
from shardraft.shards.shard_map import HostAddress, Shard, ShardMap
from shardraft.types import NO_HOST, HostId, ReplicaId, ShardId

STARTS_SKIPPED: Final = 10_000
"""The number of incarnations that a host skips when it rejoins on a new directory.

Peers that are down during the rejoin may have seen higher incarnations of the old disk than the other peers report.
"""
STEPS_MAX: Final = 8
"""The most lost replicas that are replaced at the same time."""
_STEP_TIMEOUT_MS: Final = 1_000


@attrs.frozen(slots=True)
class RejoinPlan:
    """The initial contents of a rejoining host's new directory."""

    record: IdentityRecord
    shard_map: ShardMap
    tombstones: dict[ShardId, ReplicaId]
    """For each shard, the highest replica id that the host must never create, because it may have held that replica."""


def plan_rejoin(guard: IdentityGuard, address: HostAddress, replies: Sequence[HostReport]) -> RejoinPlan:
    """Plan the new directory from ``replies``, the reports of the cluster that ``guard.rejoin_through`` belongs to.

    Raises ``Unavailable``, with the reason, if the host cannot safely rejoin yet.
    """
    witnesses = [answer for peer, answer in guard.answers.items() if answer and peer in guard.rejoin_through]
    if any(answer.is_connected for answer in witnesses):
        raise Unavailable(f"another process is connected as host {address.host}: stop it, or correct --id")
    if not witnesses or not replies:
        raise Unavailable("no host reports its shards: check that the other hosts are running")
    known, reports = map_of(replies), _by_shard(replies)
    shards: list[Shard] = []
    lost: list[LostReplica] = []
    tombstones: dict[ShardId, ReplicaId] = {}
    deferred: dict[ShardId, ReplicaId | None] = {}
    for shard in known.shards:
        shards.append(shard.without(address.host))
        try:
            led = _confirmed_leader(shard.shard, reports.get(shard.shard, {}))
        except Unavailable:
            if shard.membership.replica_on(address.host):
                raise
            # The map does not list this host for the shard, but it may be outdated. Only a leader can rule out that
            # this host had a replica, so defer the decision until the shard has a leader.
            deferred[shard.shard] = None
            tombstones[shard.shard] = shard.membership.members[-1].replica
            continue
        tombstones[shard.shard] = led.last_replica
        if led.membership.replica_on(address.host):
            lost.append(LostReplica(shard.shard, led.last_replica, len(led.membership.voters)))
    record = IdentityRecord(
        directory=Directory(0, max([answer.met_incarnation for answer in witnesses]) + STARTS_SKIPPED),
        founding_id=guard.record.emptied_from or b"",
        founders=dict(witnesses[0].founders),
        lost=tuple(lost),
        deferred=deferred,
    )
    known = known.with_removal(address.host, is_removed=False).with_hosts([address])
    return RejoinPlan(record, attrs.evolve(known, shards=tuple(shards)), tombstones)


def _by_shard(replies: Sequence[HostReport]) -> dict[ShardId, dict[HostId, ReplicaReport]]:
    reports: dict[ShardId, dict[HostId, ReplicaReport]] = {}
    for reply in replies:
        for report in reply.replicas:
            reports.setdefault(report.shard, {})[reply.host] = report
    return reports


def _leader(reports: dict[HostId, ReplicaReport]) -> HostId:
    """Return the host of the leader with the highest term.

    Returns ``NO_HOST`` if there is no leader, or if its configuration is joint or uncommitted.
    """
    leaders = [(report.term, host) for host, report in reports.items() if report.leads]
    if not leaders:
        return NO_HOST
    host = max(leaders)[1]
    led = reports[host]
    return NO_HOST if led.membership.is_joint or led.membership_index > led.commit_index else host


def _confirmed_leader(shard: ShardId, reports: dict[HostId, ReplicaReport]) -> ReplicaReport:
    """Return the report of the shard's leader, if a majority of the voters is in its term.

    Without that check, the leader could be a deposed one that does not know the highest replica id. Raises
    ``Unavailable`` if there is no such leader, or if the shard is being split.
    """
    led = reports.get(_leader(reports))
    if led is not None and led.is_splitting:
        raise Unavailable(f"shard {shard} is being split")  # The new shard may be in no map yet.
    if led is not None:
        voters = led.membership.voters
        current = [each for each in reports.values() if each.term == led.term and not each.is_stopped]
        if 2 * len([each for each in current if each.replica in voters]) > len(voters):
            return led
    raise Unavailable(
        f"shard {shard} has no leader with a majority that this host can reach: start its other hosts, and see "
        "shardraft health"
    )


def install(plan: RejoinPlan, store: Store) -> None:
    """Write the plan's tombstones and shard map to an empty store.

    The caller persists ``plan.record`` afterwards, so that a crash before then leaves the directory pending.
    """
    for shard in plan.shard_map.shards:
        last_replica = plan.tombstones[shard.shard]
        store.create_replica(last_replica, empty_state(plan.shard_map, shard.shard))
        store.remove_replica(shard.shard, last_replica)
        store.remove_log(shard.shard)
    store.save_shard_map(plan.shard_map)


def _confirm_deferred(guard: IdentityGuard, reports: dict[ShardId, dict[HostId, ReplicaReport]]) -> None:
    """Resolve the shards that had no confirmed leader when this host rejoined, and have one now.

    Records the highest replica id of each such shard, and any replica that this host has lost. ``reports`` must include
    this host's own report.
    """
    deferred, lost = dict(guard.record.deferred), list(guard.record.lost)
    for shard in [shard for shard, last_replica in deferred.items() if last_replica is None]:
        try:
            led = _confirmed_leader(shard, reports.get(shard, {}))
        except Unavailable:
            continue
        deferred[shard] = led.last_replica
        # A replica that exists here is not lost: a forced recovery has created it.
        if led.membership.replica_on(guard.host) and guard.host not in reports[shard]:
            lost.append(LostReplica(shard, led.last_replica, len(led.membership.voters)))
    guard.store(attrs.evolve(guard.record, deferred=deferred, lost=tuple(lost)))


def replacement_steps(guard: IdentityGuard, replies: Sequence[HostReport]) -> list[tuple[HostId, MoveRequest]]:
    """Return the next requests that replace lost replicas, each with the host of the leader to send it to.

    A lost replica is first removed, and then a new one is added. Shards whose replacement is complete are removed from
    the identity record.
    """
    reports, host = _by_shard(replies), guard.host
    if any(reply.host == host for reply in replies):
        _confirm_deferred(guard, reports)
    remaining: list[LostReplica] = []
    steps: list[tuple[HostId, MoveRequest]] = []
    catching_up = 0
    for lost in guard.record.lost:
        leader = _leader(reports.get(lost.shard, {}))
        if leader != NO_HOST:
            led = reports[lost.shard][leader]
            replica, voters = led.membership.replica_on(host), led.membership.voters
            is_new = replica > lost.last_replica
            # Round the recorded number of voters up to an odd number. It may be one too low, if it was recorded after
            # another rejoining host's replica was removed and before the replacement was added.
            is_replaced_elsewhere = not replica and len(voters) >= (lost.voters | 1)
            if (is_new and replica in voters) or is_replaced_elsewhere:
                continue
            if is_new:
                catching_up += 1
            else:
                step = MoveRequest(1, lost.shard, _STEP_TIMEOUT_MS, led.membership_index)
                step = attrs.evolve(step, remove=(host,)) if replica else attrs.evolve(step, add=(host,))
                steps.append((leader, step))
        remaining.append(lost)
    guard.store(attrs.evolve(guard.record, lost=tuple(remaining)))
    return steps[: max(0, STEPS_MAX - catching_up)]
