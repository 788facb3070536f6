"""Finds a *cut*: one snapshot per shard, such that every transaction is in all of its shards or in none.

Each shard has a *transaction index*, the last log index at which it began or applied a transaction. We read all shards
linearizably until none coordinates an open transaction, pin snapshots, and read them all again. If no transaction index
moved, there was a moment between the two rounds with no transaction in flight, and every snapshot holds exactly the
transactions that had finished by then. Pausing new transactions only makes that likely: safety does not depend on it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

import attrs

from shardraft.admin.inventory import Inventory
from shardraft.admin.procedure import Procedure, Receive, Send, Sleep, expect, now, request_all
from shardraft.errors import ShardraftError, Unavailable
from shardraft.reporting import named
from shardraft.requests import Consistency, ReadReply, ReadRequest
from shardraft.requests.recovery import InventoryRequest, PauseRequest, PinRequest, RecoveryReply, ReplicaInfo
from shardraft.shards.shard_map import Shard
from shardraft.types import HostId, Index, ShardId

READS_IN_FLIGHT_MAX: Final = 128
_READ_TIMEOUT_MS: Final = 2_000
_POLL_US: Final = 10_000
_LAG_ENTRIES_MAX: Final = 1_000


@attrs.frozen(slots=True)
class CutPoint:
    """One shard's position in a *cut*, a set of snapshots in which no cross-shard transaction is partly applied.

    A snapshot of the shard belongs to the cut if it is at ``index`` or later and has this ``transaction_index``.
    ``pinned_on`` is the host that takes and retains such a snapshot.
    """

    index: Index
    transaction_index: Index
    pinned_on: HostId
    fetch_id: int = 0
    """The id of that host's pinned snapshots."""


def pin_cut(found: Inventory, pause_ms: int, failures: Counter[HostId]) -> Procedure[dict[ShardId, CutPoint]]:
    """Try once to make hosts take and retain (*pin*) a consistent set of snapshots, and return each shard's position.

    Raises ``Unavailable`` if the attempt fails. Hosts with the fewest ``failures`` are preferred as sources. A host's
    count is incremented if it fails to take its snapshots.
    """
    deadline_us = (yield from now()) + 1000 * pause_ms
    yield from notify(found, found.hosts, PauseRequest(0, pause_ms))
    try:
        before = yield from _drain(found, deadline_us)
        cut = _choose_sources(found, before, failures)
        cut = yield from _pin(found, cut, failures)
        after = yield from _read_states(found)
    except ShardraftError:
        yield from notify(found, found.hosts, PauseRequest(0, 0))
        raise
    yield from notify(found, found.hosts, PauseRequest(0, 0))
    moved = [each.shard for each in after if each.transaction_index != cut[each.shard].transaction_index]
    if moved:
        raise Unavailable(f"transactions continued in {named('shard', moved)} while the snapshots were taken")
    return cut


def notify(found: Inventory, hosts: Iterable[HostId], request: PauseRequest | PinRequest) -> Procedure[None]:
    """Send ``request`` to ``hosts``, and ignore errors.

    A lost request is harmless, because pauses of transactions and retained snapshots expire by themselves.
    """
    endpoints = [found.nodes[host].endpoint for host in sorted(hosts) if host in found.nodes]
    yield from request_all(endpoints, request)


def _drain(found: Inventory, deadline_us: int) -> Procedure[list[ReplicaInfo]]:
    """Poll the leaders until no cross-shard transaction is open, and return each leader's state.

    Two consecutive polls must report the same transaction indexes, because a single poll can miss a transaction's entry
    that is still being committed. After the deadline, one poll without open transactions is enough.
    """
    previous = None
    while True:
        states = yield from _read_states(found)
        busy = [each.shard for each in states if each.open_transactions]
        indexes = [each.transaction_index for each in states]
        is_late = (yield from now()) >= deadline_us
        if not busy and (indexes == previous or is_late):
            return states
        if is_late:
            raise Unavailable(f"transactions in {named('shard', busy)} did not finish")
        previous = indexes
        yield Sleep(_POLL_US)


def _choose_sources(
    found: Inventory, states: Sequence[ReplicaInfo], failures: Counter[HostId]
) -> dict[ShardId, CutPoint]:
    """Choose the host that takes each shard's snapshot, spreading the load over followers that are caught up."""
    replicas: dict[ShardId, list[ReplicaInfo]] = {}
    for each in found.filled_holdings:
        replicas.setdefault(each.shard, []).append(each)
    assigned: Counter[HostId] = Counter()
    cut = {}
    for leader in states:
        caught_up = max(each.commit_index for each in replicas[leader.shard]) - _LAG_ENTRIES_MAX
        *_, host = min(
            (
                failures[each.host],
                each.commit_index < caught_up,
                not each.replica,
                each.host == leader.host,
                assigned[each.host],
                each.host,
            )
            for each in replicas[leader.shard]
        )
        assigned[host] += 1
        cut[leader.shard] = CutPoint(leader.commit_index, leader.transaction_index, host)
    return cut


def _pin(
    found: Inventory, cut: dict[ShardId, CutPoint], failures: Counter[HostId]
) -> Procedure[dict[ShardId, CutPoint]]:
    """Make the hosts that ``cut`` names take and retain their snapshots. Returns ``cut`` with the fetch ids.

    The requests have no deadline, because the router would mistake a slow flush for a dead connection. The host limits
    the wait itself.
    """
    hosts = sorted({point.pinned_on for point in cut.values()})
    sent = []
    for host in hosts:
        wanted = tuple((shard, point.index) for shard, point in cut.items() if point.pinned_on == host)
        sent.append(Send(found.nodes[host].endpoint, PinRequest(0, wanted, is_resumable=True)))
        yield sent[-1]
    errors, fetch_ids = [], {}
    for host, outcome in zip(hosts, (yield Receive(sent)), strict=True):
        if isinstance(outcome, ShardraftError):
            failures[host] += 1
            errors.append(f"{found.nodes[host].name}: {outcome}")
        else:
            fetch_ids[host] = expect(outcome, RecoveryReply).fetch_id
    if errors:
        raise Unavailable("; ".join(errors))
    return {shard: attrs.evolve(point, fetch_id=fetch_ids[point.pinned_on]) for shard, point in cut.items()}


def _read_states(found: Inventory) -> Procedure[list[ReplicaInfo]]:
    """Return the state of every shard's leader, in map order.

    Each state is fetched after a linearizable read at the same host, so it is at least as recent as that read.
    """
    leaders = yield from read_indexes(found, found.shard_map.shards)
    endpoints = sorted({found.nodes[host].endpoint for host, _ in leaders.values()})
    outcomes = yield from request_all(endpoints, InventoryRequest(0))
    held = {(each.shard, each.host): each for outcome in outcomes for each in expect(outcome, RecoveryReply).holdings}
    states = []
    for shard in found.shard_map.shards:
        host, index = leaders[shard.shard]
        state = held.get((shard.shard, host))
        if state is None or state.applied_index < index:  # The replica was removed, or its host restarted.
            raise Unavailable(f"the leader of shard {shard.shard} changed")
        states.append(state)
    return states


def read_indexes(found: Inventory, shards: Sequence[Shard]) -> Procedure[dict[ShardId, tuple[HostId, Index]]]:
    """Return each shard's leader, and the index of a linearizable read there, which covers all acknowledged writes."""
    candidates: dict[ShardId, list[HostId]] = {shard.shard: [] for shard in shards}
    for each in found.filled_holdings:
        if each.replica and each.shard in candidates:
            hosts = candidates[each.shard]
            hosts.insert(len(hosts) if each.shard in found.nodes[each.host].leads else 0, each.host)
    leaders: dict[ShardId, tuple[HostId, Index]] = {}
    while unread := [shard for shard in shards if shard.shard not in leaders][:READS_IN_FLIGHT_MAX]:
        for shard in unread:
            if not candidates[shard.shard]:
                raise Unavailable(
                    f"shard {shard.shard} has no leader: use --stale to back up what its remaining replicas hold"
                )
        sent = []
        for shard in unread:
            keys = [shard.key_range.start or b"\0"]
            read = ReadRequest(0, shard.shard, found.shard_map.epoch, _READ_TIMEOUT_MS, Consistency.LINEARIZABLE, keys)
            sent.append(Send(found.nodes[candidates[shard.shard][-1]].endpoint, read))
            yield sent[-1]
        for shard, outcome in zip(unread, (yield Receive(sent)), strict=True):
            host = candidates[shard.shard].pop()
            if isinstance(outcome, ReadReply):
                leaders[shard.shard] = host, outcome.applied_index
    return leaders
