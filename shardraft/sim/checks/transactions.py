"""Compares the results that the clients of ``--transactions`` received with the versions that the shards committed.

The checks do not depend on the commit protocol. Each attempt writes a unique value, so a version identifies its writer.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from typing import Final

import attrs

from shardraft.kv.commands import ABSENT
from shardraft.shards.keyspace import KeyRange, user_key
from shardraft.shards.shard_map import ShardMap
from shardraft.sim.checks.oracle import Origin, ShardOracle
from shardraft.sim.checks.serializable import Transaction, find_cycle
from shardraft.sim.failure import SimulationFailure
from shardraft.types import INTEGER_MAX, Revision, ShardId

_VALUE_STEP: Final = 1_000_000
"""Every value that is put is a multiple of this number, so that ``add`` can increment it and the sum differs from every
value that is put.
"""


@attrs.define(slots=True, eq=False)
class Attempt:
    """One atomic operation as its client saw it. ``applied`` is "yes", "no" or "unknown"."""

    name: str
    value: bytes
    began: int
    ended: int = INTEGER_MAX
    applied: str = "unknown"
    reads: dict[bytes, Revision] = attrs.field(factory=dict)
    puts: list[bytes] = attrs.field(factory=list)
    deletes: list[bytes] = attrs.field(factory=list)
    origin: Origin | None = None
    ranges: list[KeyRange] = attrs.field(factory=list)
    """The ranges that the attempt scanned. It saw every key in them as absent that is not in ``reads``."""
    present: list[bytes] = attrs.field(factory=list)
    """The keys of which the attempt learned only that they exist."""


@attrs.frozen(slots=True)
class _Version:
    revision: Revision
    value: bytes | None
    committed: int
    """The position in time at which the version was committed, comparable with ``Attempt.began``."""


class TransactionHistory:
    """The history of the keys that contain ``marker``. Every method may raise ``SimulationFailure``."""

    def __init__(self, shard_map: ShardMap, oracles: Mapping[ShardId, ShardOracle], marker: bytes) -> None:
        self._shard_map = shard_map
        self._oracles = dict(oracles)
        self._marker = marker
        self._position = 0
        self._revisions_seen = dict.fromkeys(oracles, 0)
        self._attempts: dict[bytes, Attempt] = {}
        self._versions: dict[bytes, list[_Version]] = {}
        self._numbers: dict[tuple[bytes, Revision], int] = {}
        self._writes: dict[Origin, dict[bytes, int]] = {}

    # Recording.

    def add_child(self, shard_map: ShardMap, oracle: ShardOracle) -> None:
        """Start tracking the child of the last split in ``shard_map``, which has just been committed."""
        split = shard_map.splits[-1]
        self._shard_map, self._oracles[split.child] = shard_map, oracle
        self._revisions_seen[split.child] = self._revisions_seen[split.parent]

    def now(self) -> int:
        """Record all newly committed versions, and return a new position in time that is later than all of them."""
        for shard, oracle in self._oracles.items():
            first = bisect_right(oracle.changes, self._revisions_seen[shard], key=lambda change: change[1])
            for routing_key, revision, value in oracle.changes[first:]:
                if self._marker in routing_key:
                    key = user_key(routing_key, self._shard_map.partitioning)
                    self._record(key, _Version(revision, value, self._position + 1), oracle.origin_of(revision))
            self._revisions_seen[shard] = oracle.revision
        self._position += 2
        return self._position

    def _record(self, key: bytes, version: _Version, origin: Origin) -> None:
        versions, writes = self._versions_of(key), self._writes.setdefault(origin, {})
        attempt = self._attempts.get(version.value or b"")
        if attempt is not None:
            if key in writes or attempt.origin not in (None, origin):
                raise SimulationFailure(f"exactly once: {attempt.name} was applied twice")
            attempt.origin = origin
        writes[key] = self._numbers[key, version.revision] = len(versions)
        versions.append(version)

    def _versions_of(self, key: bytes) -> list[_Version]:
        return self._versions.setdefault(key, [_Version(ABSENT, None, 0)])

    def _written_by(self, attempt: Attempt) -> dict[bytes, int]:
        return {} if attempt.origin is None else self._writes[attempt.origin]

    def begin(self, kind: str) -> Attempt:
        number = len(self._attempts) + 1
        attempt = Attempt(f"{kind} {number}", b"%d" % (number * _VALUE_STEP), self.now())
        self._attempts[attempt.value] = attempt
        return attempt

    def read(self, attempt: Attempt, key: bytes, revision: Revision, value: bytes | None) -> None:
        self.now()
        version = self._versions_of(key)[self._numbers.get((key, revision), 0)]
        if (version.revision, version.value) != (revision, value):
            raise SimulationFailure(f"{attempt.name} read a version of {key!r} that was never committed")
        attempt.reads[key] = revision

    def end(self, attempt: Attempt, applied: str) -> None:
        attempt.applied = applied
        if applied == "yes":
            attempt.ended = self.now()
            missing = [key for key in attempt.puts if key not in self._written_by(attempt)]
            if missing:
                raise SimulationFailure(f"{attempt.name} was acknowledged before it was applied to {missing}")

    def end_with_conflict(self, attempt: Attempt, key: bytes, found: Revision) -> None:
        """End ``attempt`` as not applied, and record its conflict as a linearizable read of the conflicting key."""
        if attempt.reads.get(key, found) == found:
            raise SimulationFailure(f"{attempt.name} reports a conflict on {key!r}, whose condition held")
        self.end(attempt, "no")
        conflict = self.begin(f"conflict of {attempt.name}, read")
        conflict.began, conflict.reads = attempt.began, {key: found}
        self.end(conflict, "yes")

    # Checks.

    def _check_atomic(self) -> None:
        for attempt in self._attempts.values():
            written = self._written_by(attempt)
            if written and not set(attempt.puts) <= written.keys() <= {*attempt.puts, *attempt.deletes}:
                raise SimulationFailure(f"atomicity: {attempt.name} put {attempt.puts}, but {list(written)} changed")

    def check_serializable(self, is_complete: bool) -> int:
        """Check the history for strict serializability. Returns the number of operations ordered.

        Unless ``is_complete``, some transactions may have applied only part of their writes so far.
        """
        self.now()
        if is_complete:
            self._check_atomic()
        history, unclaimed = [], dict(self._writes)
        for attempt in self._attempts.values():
            writes = {} if attempt.origin is None else unclaimed.pop(attempt.origin)
            if writes and attempt.applied == "no":
                raise SimulationFailure(f"{attempt.name} was reported as not applied, but it was applied")
            if writes or attempt.applied == "yes":
                history.append(self._transaction(attempt, writes, is_complete))
        for writes in unclaimed.values():
            name = f"expiry, delete or add {writes}"
            history.append(Transaction(name, 0, self._visible_at(writes), {}, writes))
        cycle = find_cycle(history)
        if cycle is not None:
            raise SimulationFailure(f"not strictly serializable: {cycle}")
        return len(history)

    def _visible_at(self, writes: dict[bytes, int]) -> int:
        """Return the earliest commit time of any of a transaction's ``writes``, as a position in the history.

        A reader could see that first write from then on, so every operation that begins later must see the
        transaction's other writes too.
        """
        return min([self._versions[key][number].committed for key, number in writes.items()], default=INTEGER_MAX)

    def _transaction(self, attempt: Attempt, writes: dict[bytes, int], is_complete: bool) -> Transaction:
        ended = min(attempt.ended, self._visible_at(writes))
        # A delete that changed nothing has found its key absent.
        seen = {key: ABSENT for key in attempt.deletes if key not in writes and is_complete}
        reads: dict[bytes, list[int]] = {}
        unlisted = [key for key in self._versions if any(each.holds(key) for each in attempt.ranges)]
        for key, revision in (dict.fromkeys(unlisted, ABSENT) | attempt.reads).items():
            if seen.setdefault(key, revision) != revision:
                raise SimulationFailure(f"atomicity: {attempt.name} was applied without its delete of {key!r}")
        for key, revision in seen.items():
            if revision == ABSENT:
                reads[key] = self._candidates(key, False, writes, ended)
            elif (key, revision) in self._numbers:
                reads[key] = [self._numbers[key, revision]]
            else:
                raise SimulationFailure(f"{attempt.name} saw revision {revision} of {key!r}, which was never committed")
        for key in attempt.present:
            reads[key] = self._candidates(key, True, writes, ended)
            if key in seen or not reads[key]:
                raise SimulationFailure(f"not strictly serializable: {attempt.name} relied on the absent key {key!r}")
        return Transaction(attempt.name, attempt.began, ended, reads, writes)

    def _candidates(self, key: bytes, exists: bool, writes: dict[bytes, int], ended: int) -> list[int]:
        """Return the versions of ``key`` that a transaction may have seen, if it knows only whether the key exists."""
        versions = self._versions_of(key)
        end = writes.get(key, len(versions))
        earlier = enumerate(versions[:end])
        return [number for number, each in earlier if (each.value is not None) == exists and each.committed <= ended]

    def total_added(self, keys: Sequence[bytes]) -> int:
        """The sum of all that ``add`` has added to these keys."""
        total = 0
        for key in keys:
            counts = [int(version.value or b"0") for version in self._versions_of(key)]
            total += sum([count - counts[number - 1] for number, count in enumerate(counts) if count % _VALUE_STEP])
        return total

    def _saved_revision(self, key: bytes, revisions: Mapping[ShardId, Revision]) -> Revision:
        """Return the backup's revision for the shard of ``key``, or for its ancestor if the backup predates a split."""
        shard = self._shard_map.locate(key)[0].shard
        return next(revisions[each] for each in [shard, *self._shard_map.ancestors_of(shard)] if each in revisions)

    def check_backup(self, began: int, revisions: Mapping[ShardId, Revision]) -> None:
        """Check that a backup contains each transaction entirely or not at all, and every one acknowledged before
        ``began``.

        ``began`` is the start of the backup, and ``revisions`` gives the revision at which it saved each shard.
        """
        for attempt in self._attempts.values():
            written = self._written_by(attempt)
            saved = [
                key
                for key, number in written.items()
                if self._versions[key][number].revision <= self._saved_revision(key, revisions)
            ]
            if saved and len(saved) < len({*written, *attempt.puts}):
                raise SimulationFailure(f"a backup holds only part of {attempt.name}: {saved}")
            if written and not saved and attempt.ended < began:
                raise SimulationFailure(f"a backup lacks {attempt.name}, which was acknowledged before it began")
