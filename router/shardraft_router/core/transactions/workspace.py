"""The reads and writes of one attempt of a transaction."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

from shardraft.kv.commands import (
    ANY_REVISION,
    DELETE,
    KEEP,
    PUT,
    PUT_EXPIRING,
    TTL_BYTES,
    with_ttl,
    written_value,
)
from shardraft.types import Revision
from shardraft_router.core.transactions.key_queues import READS, WRITES

Operation: TypeAlias = tuple[int, bytes, bytes, int]
"""Kind, key, value and condition."""


class Workspace:
    """The reads and buffered writes of one attempt of a transaction."""

    def __init__(self) -> None:
        self.snapshot: dict[bytes, tuple[bytes | None, Revision]] = {}
        """The values and revisions from a snapshot read that was made before the attempt began."""
        self.reads: dict[bytes, tuple[bytes | None, Revision]] = {}
        self.writes: dict[bytes, tuple[int, bytes]] = {}

    def has(self, key: bytes) -> bool:
        return key in self.writes or key in self.reads

    def value_of(self, key: bytes) -> bytes | None:
        if key not in self.writes:
            return self.reads[key][0]
        kind, value = self.writes[key]
        return None if kind == DELETE else written_value(kind, value)

    def read_from_snapshot(self, keys: Sequence[bytes]) -> list[bytes]:
        """Record the ``keys`` that are in ``snapshot`` as read, and return the other keys."""
        for key in keys:
            if key in self.snapshot:
                self.reads.setdefault(key, self.snapshot[key])
        return [key for key in keys if key not in self.snapshot]

    @property
    def is_within_snapshot(self) -> bool:
        return all(key in self.snapshot for key in self.reads)

    def record_read(self, key: bytes, value: bytes | None, revision: Revision) -> None:
        self.reads.setdefault(key, (value, revision))

    def put(self, key: bytes, value: bytes, ttl_ms: int) -> None:
        """Buffer a put. With a ``ttl_ms`` of 0, the key keeps its expiry, including one set earlier in this attempt."""
        former = self.writes.get(key)
        if former is None or ttl_ms:
            self.writes[key] = (PUT_EXPIRING, with_ttl(ttl_ms, value))
        elif former[0] == PUT_EXPIRING:
            self.writes[key] = (PUT_EXPIRING, former[1][:TTL_BYTES] + value)
        else:
            self.writes[key] = (PUT, value)

    def delete(self, key: bytes) -> None:
        self.writes[key] = (DELETE, b"")

    def accesses(self) -> dict[bytes, int]:
        """Return the ``READS`` and ``WRITES`` bits of each key, for ``KeyQueues.join``."""
        accesses = dict.fromkeys(self.reads, READS)
        for key in self.writes:
            accesses[key] = accesses.get(key, 0) | WRITES
        return accesses

    def operations(self) -> list[Operation]:
        """Return the operations of the atomic batch that commits this attempt."""
        reads, writes = self.reads, self.writes
        operations = [(KEEP, key, b"", revision) for key, (_, revision) in reads.items() if key not in writes]
        for key, (kind, value) in writes.items():
            operations.append((kind, key, value, reads[key][1] if key in reads else ANY_REVISION))
        return operations
