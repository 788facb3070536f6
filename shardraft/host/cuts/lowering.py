"""Lowers a cut until it is whole in the shards of this host."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeAlias

from shardraft.host.replica import Replica
from shardraft.kv.cuts.blocks import Write
from shardraft.kv.cuts.cut import ByName, Cut, raise_needs
from shardraft.kv.cuts.pins import Selection
from shardraft.kv.state_machine import ShardStateMachine
from shardraft.kv.transactions.table import Hold
from shardraft.requests.cuts import CutReport
from shardraft.shards.keyspace import KeyRange
from shardraft.types import Index, ShardId

ReadShard: TypeAlias = tuple[ShardStateMachine, Selection]
_Examined: TypeAlias = tuple[ShardStateMachine, int, list[Write]]
"""A shard, and the result of its ``Past.lower_cut``."""


def holds_on(machine: ShardStateMachine, wanted: Selection) -> list[Hold]:
    """Return the holds that will write a wanted key, oldest first."""
    return [
        hold
        for hold in machine.transactions.holds.values()
        if any(is_exclusive and wanted.has(key) for key, is_exclusive in hold.keys.items())
    ]


def are_settled(machines: list[ShardStateMachine]) -> bool:
    """Returns whether the applied states are certainly whole together, for any keys and without lowering."""
    needs, met = machines[0].past.host_needs, 0
    for machine in machines:
        if machine.transactions.holds:
            return False
        need = needs.get(machine.key_range.start)
        if need is not None and need <= machine.last_applied:
            met += 1
    # Another name may be that of a split which one of the replicas has not applied.
    return met == len(needs) or len(machines) == 1


def applied_cut(shards: list[ReadShard]) -> Cut:
    """Return the cut of the applied indexes, which need not be whole."""
    cut = Cut()
    for machine, wanted in shards:
        name = machine.key_range.start
        cut.limit(name, machine.key_range.end, machine.last_applied)
        if machine.transactions.holds:
            for hold in holds_on(machine, wanted):
                cut.add_hold(name, hold.transaction, hold.index)
    return cut


def _lower_shards(cut: Cut, with_parts: list[ReadShard]) -> list[_Examined] | None:
    """Lower ``cut`` until no shard changes it. Returns None if one has forgotten a part that may not be in it."""
    host_needs = with_parts[0][0].past.host_needs
    outside = {name for name in host_needs if name not in cut.indexes}
    found: list[_Examined] = []
    changes = -1
    while changes != cut.changes:
        # A pass that lowers the cut may miss doubts, but another pass follows it.
        changes, found, doubts = cut.changes, [], cut.unmet(host_needs)
        for machine, wanted in with_parts:
            lowered = machine.past.lower_cut(cut, machine.key_range.start, wanted, doubts, outside)
            if lowered is None:
                return None
            found.append((machine, lowered[0], lowered[1]))
    return found


def lower(cut: Cut, shards: list[ReadShard], starts_stream: bool = False) -> CutReport | None:
    """Lower ``cut``, which must have all ``shards``. Returns None if one has forgotten a part that may not be in it."""
    report, given = CutReport(cut), dict(cut.indexes) if starts_stream else cut.indexes
    with_parts = [shard for shard in shards if shard[0].transactions.needs]
    if not with_parts:
        return report
    found = _lower_shards(cut, with_parts)
    if found is None:
        return None
    own = {shard[0].key_range.start for shard in shards}  # The lowering has checked the needs of these exactly.
    needs, others = ByName(), [name for name in found[0][0].past.host_needs if name not in own]
    for machine, first, parts in found:
        name = machine.key_range.start
        index = cut.indexes[name]
        if others:
            _merge_needs(needs, machine.past.needs_before(first), others)
        for part in parts:
            if cut.has(part.transaction, part.lock_point):
                raise_needs(needs, part.lock_point)
                if starts_stream and part.index > index:
                    report.parts.append((name, part.revisions[0], part.revisions[1]))
            elif starts_stream and part.index - 1 == index < given[name]:
                report.revisions[name] = part.entry_revision
    report.needs = {other: needs[other] for other in others if other in needs}
    return report


def _merge_needs(needs: ByName, more: ByName, names: list[bytes]) -> None:
    """Raise ``needs`` to ``more``, at least for ``names``."""
    for name in names if len(names) < len(more) else list(more):
        index = more.get(name, 0)
        if index > needs.get(name, 0):
            needs[name] = index


def own_cut(replicas: Iterable[Replica]) -> dict[ShardId, Index]:
    """For each shard that has parts, return the index above which a stale read of all keys needs its past."""
    everything = Selection(KeyRange(), KeyRange(), 0)
    shards = [(replica.machine, everything) for replica in replicas if replica.serving and replica.has_caught_up]
    with_parts = [shard for shard in shards if shard[0].transactions.needs]
    if not with_parts:
        return {}
    cut, machines = applied_cut(shards), [shard[0] for shard in with_parts]
    if _lower_shards(cut, with_parts) is None:
        # Without a whole cut of all keys, a read of some keys may still need any record.
        return {each.shard: 0 for each in machines}
    doubts = cut.unmet(machines[0].past.host_needs)
    return {each.shard: each.past.saved_floor(cut, each.key_range.start, doubts) for each in machines}
