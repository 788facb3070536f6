"""Caches repeated reads of the key index, because looking up and verifying each row is most of the cost of a list.

The cache has only flushed rows, and a walk merges the write buffers over them. So writes leave a result valid. It
becomes invalid when a state machine drops a flushed layer of its buffer, or is restored from another state.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final, NamedTuple

from shardraft.kv.records import decode_record
from shardraft.kv.scan import IndexedKeys
from shardraft.types import ShardId

INDEX_CACHE_BYTES_MAX: Final = 16 << 20
"""The memory for the cached results of one host."""
TRACKED_QUERIES_MAX: Final = 4096
"""The most distinct queries among which the cache recognizes a repeated one."""
_ROW_OVERHEAD_BYTES: Final = 176
"""The memory of a cached row in addition to its key and record."""


class IndexQuery(NamedTuple):
    """The arguments of ``StateReader.read_index`` that determine its result."""

    shards: tuple[ShardId, ...]
    span_edges: tuple[bytes, ...]
    """The start of each shard's span, and then the end of each."""
    start: bytes
    end: bytes
    reverse: bool
    with_values: bool
    rows_max: int
    bytes_max: int


class IndexCache:
    """The results of ``StateReader.read_index`` by query. A host's machines share it.

    A result is cached when its query is repeated, so a single list or export costs no memory and evicts nothing. It
    evicts only results that were unused between the two reads. So a repeated list that is larger than the cache keeps
    its first pages, and does not evict the results that are used more often.
    """

    def __init__(self, bytes_max: int = INDEX_CACHE_BYTES_MAX) -> None:
        self.size_bytes = 0
        self._bytes_max = bytes_max
        self._results: OrderedDict[IndexQuery, tuple[IndexedKeys, int]] = OrderedDict()
        """Each result and its size, least recently used first."""
        self._reads = 0
        self._last_reads: dict[int, int] = {}
        """The number of each query's latest read, by the query's hash, because a query may name many shards."""

    def clear(self) -> None:
        """Drop all results. A query that was read before is cached again at its next read."""
        self._results.clear()
        self.size_bytes = 0

    def find(self, query: IndexQuery) -> IndexedKeys | None:
        """Return the cached result, whose rows are in ``decoded``. The caller must not change it."""
        cached = self._results.get(query)
        if cached is None:
            return None
        self._results.move_to_end(query)
        self._count_read(query)
        return cached[0]

    def offer(self, query: IndexQuery, query_bytes: int, read: IndexedKeys) -> IndexedKeys:
        """Consider caching the store's result for a query that ``find`` has missed. Returns an equivalent result."""
        previous_read = self._count_read(query)
        if not previous_read:
            return read
        keys, records = read.keys, read.records
        size_bytes = query_bytes + _ROW_OVERHEAD_BYTES * len(keys) + sum(map(len, keys)) + sum(map(len, records))
        while self.size_bytes + size_bytes > self._bytes_max:
            oldest = next(iter(self._results), None)
            if oldest is None or self._last_reads.get(hash(oldest), 0) > previous_read:
                return read
            self.size_bytes -= self._results.pop(oldest)[1]
        decoded = [decode_record(keys[row], record) for row, record in enumerate(records)]
        result = IndexedKeys(keys, [], read.last, read.spent_bytes, decoded)
        self._results[query] = result, size_bytes
        self.size_bytes += size_bytes
        return result

    def _count_read(self, query: IndexQuery) -> int:
        """Record a read of ``query``. Returns the number of its previous read, or 0 if none is known."""
        digest = hash(query)
        previous_read = self._last_reads.get(digest, 0)
        if not previous_read and len(self._last_reads) == TRACKED_QUERIES_MAX:
            self._last_reads.clear()
        self._reads += 1
        self._last_reads[digest] = self._reads
        return previous_read
