"""Checks that each state of a watch or an in-memory replica is whole (docs/protocol/cuts.md).

The rule is that of ``whole_reads``. A stream has many states, so only the newly reflected writes are checked.
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Callable
from typing import TYPE_CHECKING

from shardraft.shards.keyspace import KeyRange, user_key
from shardraft.sim.checks.oracle import Origin
from shardraft.sim.failure import SimulationFailure
from shardraft.types import Revision, ShardId

if TYPE_CHECKING:
    from shardraft.sim.world import World


class CommittedChanges:
    """Every committed version of every user key, collected from the oracles."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._taken: dict[ShardId, int] = {}
        self.revisions: dict[bytes, list[Revision]] = {}
        self.values: dict[tuple[bytes, Revision], bytes | None] = {}
        world.split_listeners.append(self._was_split)

    def _was_split(self, parent: ShardId, child: ShardId) -> None:
        # The parent's oracle has moved some of its changes to the child's oracle, so read its list again.
        self._taken[parent] = 0

    def refresh(self) -> None:
        shard_map = self._world.shard_map
        for shard in shard_map.shards:
            changes = self._world.invariants.oracle(shard.shard).changes
            taken = self._taken.get(shard.shard, 0)
            for routing_key, revision, value in changes[taken:]:
                key = user_key(routing_key, shard_map.partitioning)
                if (key, revision) not in self.values:
                    self.values[key, revision] = value
                    insort(self.revisions.setdefault(key, []), revision)
            self._taken[shard.shard] = len(changes)

    def last_at(self, key: bytes, revision: Revision) -> Revision:
        """Return the revision of the last change of ``key`` at or before ``revision``, or 0 if there is none."""
        revisions = self.revisions.get(key, [])
        count = bisect_right(revisions, revision)
        return revisions[count - 1] if count else 0

    def last_absence(self, key: bytes) -> Revision:
        """Return the revision of the last deletion of ``key``, or 0. A listing without the key may be that new."""
        return max([each for each in self.revisions.get(key, []) if self.values[key, each] is None], default=0)


class WholeStreamCheck:
    """The check of one stream of the user keys ``keys``. ``committed`` must be refreshed before each call."""

    def __init__(self, world: World, committed: CommittedChanges, keys: KeyRange) -> None:
        self._world = world
        self._committed = committed
        self._keys = keys
        self._unchecked: dict[Origin, bytes] = {}
        """The newly reflected writes, each with one of its keys."""

    def reflects(self, key: bytes, after: Revision, revision: Revision) -> None:
        """Record that the stream has advanced ``key`` from revision ``after`` to ``revision``."""
        oracle = self._world.invariants.oracle(self._world.shard_map.locate(key)[0].shard)
        revisions = self._committed.revisions.get(key, [])
        for number in range(bisect_right(revisions, after), bisect_right(revisions, revision)):
            self._unchecked[oracle.origin_of(revisions[number])] = key

    def check(self, stream: str, revision_of: Callable[[bytes], Revision]) -> int:
        """Check the state in which each key is at ``revision_of``. Returns the number of transactions checked."""
        unchecked, self._unchecked, transactions = self._unchecked, {}, 0
        for origin, reflected in unchecked.items():
            if origin[0] == "transaction":
                if not self._world.invariants.oracle(origin[1]).transactions.has_lock_point((origin[1], origin[2])):
                    continue
                transactions += 1
            if lacking := self._lacking(origin, revision_of):
                raise SimulationFailure(f"{stream} is not whole: it has {reflected!r} of {origin}, not {lacking}")
        return transactions

    def _lacking(self, origin: Origin, revision_of: Callable[[bytes], Revision]) -> str:
        shard_map = self._world.shard_map
        for shard in shard_map.shards:
            oracle = self._world.invariants.oracle(shard.shard)
            accesses = list(oracle.accesses.get(origin, ()))
            if origin[0] == "transaction":
                written, read = oracle.transactions.held_by((origin[1], origin[2]))
                for key in [user_key(each, shard_map.partitioning) for each in written]:
                    if self._keys.holds(key):
                        return f"its pending write of {key!r}"
                accesses += [(oracle.revision, each) for each in read]
            for revision, accessed in accesses:
                if isinstance(accessed, bytes):
                    keys = [user_key(accessed, shard_map.partitioning)]
                else:
                    keys = [key for key in self._committed.revisions if accessed.holds(shard_map.routing_key(key))]
                for key in filter(self._keys.holds, keys):
                    if revision_of(key) < (needed := self._committed.last_at(key, revision)):
                        return f"revision {needed} of {key!r}"
        return ""
