"""A reference model of the state machine: a plain dict, and the first result of every operation, retained forever."""

from __future__ import annotations

from shardraft.kv.commands import (
    ANY_REVISION,
    DELETE,
    FOUND_EXPIRING,
    IF_PERMANENT,
    PUT_EXPIRING,
    TTL_BYTES,
    Batch,
    Outcome,
)
from shardraft.shards.keyspace import KeyRange

Identity = tuple[bytes, int, int]
"""An operation's (session, sequence number of its original batch, position in that batch)."""
Result = tuple[Outcome, int, int]
"""An operation's (outcome, revision, found revision)."""
Values = dict[bytes, tuple[int, bytes]]
Expiring = set[bytes]
"""The keys that have a TTL. No time passes in this model."""


class Reference:
    """Applies one operation at a time (docs/protocol/writes.md, "Revisions"), without session windows or buffers."""

    def __init__(self, key_range: KeyRange) -> None:
        self.key_range = key_range
        self.values: Values = {}
        self.expiring: Expiring = set()
        self.revision = 0
        self.recorded: dict[Identity, Result] = {}
        self.rejected: dict[Identity, Result] = {}
        """The results of atomic batches with a key outside of the range. They were not applied, so a retry may be."""

    def apply(self, batch: Batch) -> list[Result]:
        positions = batch.positions or range(len(batch.keys))
        identities = [(batch.session, batch.sequence, position) for position in positions]
        if batch.atomic:
            return self._apply_atomic(batch, identities)
        pending = [index for index, identity in enumerate(identities) if self._may_apply(identity, batch.keys[index])]
        for index in pending:
            self.revision += 1
            self.recorded[identities[index]] = self._operate(self.values, self.expiring, batch, index, self.revision)
        return [self.recorded[identity] for identity in identities]

    def _apply_atomic(self, batch: Batch, identities: list[Identity]) -> list[Result]:
        is_inside = all(map(self.key_range.holds, batch.keys))
        if identities[0] in self.recorded:
            return [self.recorded[identity] for identity in identities]
        if identities[0] in self.rejected and not is_inside:
            return [self.rejected[identity] for identity in identities]
        attempt, expiring = dict(self.values), set(self.expiring)
        first = self.revision + 1
        self.revision += len(batch.keys)
        if not is_inside:
            for index, key in enumerate(batch.keys):
                outcome = Outcome.ABORTED if self.key_range.holds(key) else Outcome.WRONG_SHARD
                self.rejected[identities[index]] = (outcome, first + index, 0)
            return [self.rejected[identity] for identity in identities]
        results: list[Result] = []
        for index in range(len(batch.keys)):
            results.append(self._operate(attempt, expiring, batch, index, first + index))
            if results[-1][0] is Outcome.CONFLICT:
                results = [(Outcome.ABORTED, first + other, 0) for other in range(len(batch.keys))]
                results[index] = self._operate(attempt, expiring, batch, index, first + index)
                attempt, expiring = self.values, self.expiring
                break
        self.values, self.expiring = attempt, expiring
        self.recorded.update(zip(identities, results, strict=True))
        return results

    def _may_apply(self, identity: Identity, key: bytes) -> bool:
        recorded = self.recorded.get(identity)
        return recorded is None or (recorded[0] is Outcome.WRONG_SHARD and self.key_range.holds(key))

    def _operate(self, values: Values, expiring: Expiring, batch: Batch, index: int, revision: int) -> Result:
        key = batch.keys[index]
        if not self.key_range.holds(key):
            return Outcome.WRONG_SHARD, revision, 0
        condition = batch.conditions[index] if batch.conditions else ANY_REVISION
        found = values[key][0] if key in values else 0
        if condition != ANY_REVISION and condition != found:
            return Outcome.CONFLICT, revision, found
        kind, value = batch.kinds[index], batch.values[index]
        if kind == PUT_EXPIRING:
            ttl, value = value[:TTL_BYTES], value[TTL_BYTES:]
            if ttl == IF_PERMANENT and key in expiring:
                return Outcome.CONFLICT, revision, FOUND_EXPIRING
            if ttl not in (IF_PERMANENT, bytes(TTL_BYTES)):
                expiring.add(key)
        else:
            expiring.discard(key)
        if kind != DELETE:
            values[key] = (revision, value)
            return Outcome.WRITTEN, revision, 0
        if values.pop(key, None) is None:
            return Outcome.MISSING, revision, 0
        return Outcome.DELETED, revision, 0
