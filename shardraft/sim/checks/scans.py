"""Checks the result of a finished scan or count against the committed history.

A scan is not a snapshot, so each key is checked separately: it must have a version that is no older than the read
policy allows, and a key that was unchanged since then must not be missing.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from typing import TYPE_CHECKING

from shardraft.shards.keyspace import KeyRange
from shardraft.sim.checks.oracle import ShardOracle
from shardraft.sim.failure import SimulationFailure
from shardraft.types import Index, Revision, ShardId
from shardraft_router.core.scans.cursors import Row

if TYPE_CHECKING:
    from shardraft.sim.world import World


def covered_by(rows: list[Row], wanted: KeyRange, limit: int | None, reverse: bool) -> KeyRange:
    """Return the part of ``wanted`` of which a finished scan has returned all keys."""
    if len(rows) != limit:
        return wanted
    return KeyRange(rows[-1][0], wanted.end) if reverse else KeyRange(wanted.start, rows[-1][0] + b"\0")


class ScanCheck:
    """The check of one scan of the user keys ``wanted``. Create it when the scan begins.

    ``floors`` has the lowest revision of each shard that the scan may observe, or is None for a linearizable scan.
    """

    def __init__(self, world: World, wanted: KeyRange, floors: dict[ShardId, Revision] | None) -> None:
        self._world = world
        self._wanted = wanted
        self._shard_map = world.shard_map
        self._slot_bytes = world.shard_map.partitioning.slot_bytes
        self._floors: dict[ShardId, Revision] = {}
        for each in world.shard_map.shards:
            shard = each.shard
            self._floors[shard] = world.invariants.oracle(shard).revision if floors is None else floors.get(shard, 0)

    def _shards(self) -> Iterator[tuple[ShardOracle, Index]]:
        """Yield the oracle of each current shard, with the lowest index that the scan may observe.

        A shard that was split off during the scan continues the history of its parent.
        """
        for shard in self._world.shard_map.shards:
            oracle = self._world.invariants.oracle(shard.shard)
            floor = self._floors[self._shard_map.shard_of(shard.key_range.start).shard]
            yield oracle, bisect_right(range(oracle.applied_index + 1), floor, key=oracle.revision_at) - 1

    def _unchanged(self, oracle: ShardOracle, index: Index, covered: KeyRange) -> list[bytes]:
        """Return the user keys in ``covered`` that have existed unchanged since ``index``."""
        floor, slot_bytes = oracle.revision_at(index), self._slot_bytes
        keys = [key[slot_bytes:] for key, version in oracle.items.items() if version[0] <= floor]
        return [key for key in keys if covered.holds(key)]

    def check_rows(self, rows: list[Row], limit: int | None, reverse: bool, keys_only: bool) -> None:
        keys, wanted = [row[0] for row in rows], self._wanted
        if keys != sorted({key for key in keys if wanted.holds(key)}, reverse=reverse)[:limit]:
            raise SimulationFailure(f"a scan of {wanted} returned keys out of order or out of range: {keys}")
        covered = covered_by(rows, wanted, limit, reverse)
        routed = [(self._shard_map.routing_key(row[0]), row) for row in rows]
        for oracle, index in self._shards():
            missing = sorted(set(self._unchanged(oracle, index, covered)) - set(keys))
            if missing:
                raise SimulationFailure(f"a scan of {self._wanted} missed {missing[0]!r}, which existed throughout")
            for routing_key, (key, value, revision, _) in routed:
                if not oracle.key_range.holds(routing_key):
                    continue
                written = dict(oracle.puts_of(routing_key)).get(revision)
                oldest = oracle.at(routing_key, index)
                is_outdated = revision <= oracle.revision_at(index) and oldest != (revision, written)
                if written is None or is_outdated or value != (b"" if keys_only else written):
                    raise SimulationFailure(f"a scan returned a wrong or outdated revision {revision} of {key!r}")

    def check_count(self, total: int) -> None:
        least = most = 0
        slot_bytes = self._slot_bytes
        for oracle, index in self._shards():
            floor = oracle.revision_at(index)
            least += len(self._unchanged(oracle, index, self._wanted))
            possible = oracle.keys_at(index) | {key for key, revision, _ in oracle.changes if revision > floor}
            most += sum([oracle.key_range.holds(key) and self._wanted.holds(key[slot_bytes:]) for key in possible])
        if not least <= total <= most:
            raise SimulationFailure(f"a count of {self._wanted} was {total}, and not between {least} and {most}")
