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


def holds_on(machine: ShardStateMachine, wanted: Selection) -> list[Hold]:
    """Return the holds that will write a wanted key, oldest first."""
    return [
        hold
        for hold in machine.transactions.holds.values()
        if any(is_exclusive and wanted.has(key) for key, is_exclusive in hold.keys.items())
    ]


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


def lower(cut: Cut, shards: list[ReadShard], starts_stream: bool = False) -> CutReport | None:
    """Lower ``cut``, which must have all ``shards``. Returns None if one has forgotten a part that may not be in it."""
    report, given = CutReport(cut), dict(cut.indexes) if starts_stream else cut.indexes
    with_parts = [shard for shard in shards if shard[0].transactions.needs]
    found: list[tuple[bytes, ByName, list[Write]]] = []
    changes = -1
    while changes != cut.changes:
        changes, found = cut.changes, []
        for machine, wanted in with_parts:
            name = machine.key_range.start
            lowered = machine.past.lower_cut(cut, name, wanted)
            if lowered is None:
                return None
            found.append((name, lowered[0], lowered[1]))
    for name, older, parts in found:
        needs, index = report.needs, cut.indexes[name]
        for other, needed in older.items():
            if needed > needs.get(other, 0):
                needs[other] = needed
        for part in parts:
            if cut.has(part.transaction, part.lock_point):
                raise_needs(needs, part.lock_point)
                if starts_stream and part.index > index:
                    report.parts.append((name, part.revisions[0], part.revisions[1]))
            elif starts_stream and part.index - 1 == index < given[name]:
                report.revisions[name] = part.entry_revision
    for machine, _ in shards if found else ():
        report.needs.pop(machine.key_range.start, None)  # The lowering has checked these exactly.
    return report


def own_cut(replicas: Iterable[Replica]) -> dict[ShardId, Index]:
    """For each shard that has parts, return the index above which a stale read of all keys needs its past."""
    everything = Selection(KeyRange(), KeyRange(), 0)
    shards = [(replica.machine, everything) for replica in replicas if replica.serving and replica.has_caught_up]
    machines = [machine for machine, _ in shards if machine.transactions.needs]
    if not machines:
        return {}
    cut = applied_cut(shards)
    # Without a whole cut of all keys, a read of some keys may still need any record.
    is_whole = lower(cut, shards) is not None
    return {each.shard: each.past.saved_floor(cut, each.key_range.start) if is_whole else 0 for each in machines}
