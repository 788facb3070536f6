"""The in-memory view of one replica's log: the term and size of every entry, recent entries, and configurations.

The log has three boundaries::

    first_index ........ persisted_index ........ last_index
       | on disk, readable    | in memory, perhaps being written

Unpersisted entries are always in memory. Persisted entries stay there until the cache is full, and are then read from
the store. ``RaftLog`` does not depend on the roles: a learner uses one that has only committed entries.

*Generations.* Several writes may be in flight, and a truncation may overwrite entries whose write has not completed. So
a truncation or a reset increments ``generation``, and each write carries the generation in which it was taken. When a
write of an older generation completes, ``persisted_index`` stays below the lowest index that was overwritten since.
This prevents the append ABA race of etcd-io/raft (docs/protocol/raft.md, "Log generations").
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from itertools import accumulate
from typing import Final

from shardraft.errors import Compacted, StorageError
from shardraft.raft.entry import HEADER_BYTES, Entry, EntryKind, decode_entry
from shardraft.raft.membership import MembershipError, decode_membership
from shardraft.raft.ready import HardState, LogReader, LogSummary, LogWrite
from shardraft.types import Index, Membership, ReplicaId, ShardId, Term

_CUT_BLOCK: Final = 4_096
"""``cut_for_bytes`` sums entry sizes in blocks of this many entries, because a retained log may have millions."""

_SCAN_BYTES_MAX: Final = 1 << 20

CACHED_ENTRY_BYTES: Final = 256
"""The approximate memory overhead of one cached entry: the ``Entry`` object, its fields and its list slot."""


class MemoryMeter:
    """Counts the bytes that the caches of one host have allocated, so that it knows when to check their budgets."""

    __slots__ = ("allocated_bytes",)

    def __init__(self) -> None:
        self.allocated_bytes = 0


class Terms:
    """The terms of a log's entries, stored as the first index of each term.

    Terms never decrease along a log (section 5.3). The caller must query only indexes that the log contains.
    """

    __slots__ = ("_firsts", "_terms")

    def __init__(self, first_index: Index, terms: tuple[Term, ...]) -> None:
        """``terms`` has the term of each entry from ``first_index`` on."""
        self._firsts: list[Index] = []
        self._terms: list[Term] = []
        for index, term in enumerate(terms, first_index):
            self.append(index, term)

    def append(self, index: Index, term: Term) -> None:
        """Record the term of the next entry, which is at ``index``."""
        if not self._terms or self._terms[-1] != term:
            self._firsts.append(index)
            self._terms.append(term)

    def at(self, index: Index) -> Term:
        """Return the term of the entry at ``index``, which must be in the log."""
        if index >= self._firsts[-1]:
            return self._terms[-1]
        return self._terms[bisect_right(self._firsts, index) - 1]

    def last_index_of_term_at_most(self, term: Term, last_index: Index) -> Index:
        """Return the highest index up to ``last_index`` whose term is at most ``term``.

        If there is no such entry, the result is below the log's first index.
        """
        run = bisect_right(self._terms, term)
        return last_index if run == len(self._terms) else min(last_index, self._firsts[run] - 1)

    def truncate_from(self, index: Index) -> None:
        """Discard the terms of the entries from ``index`` on."""
        while self._firsts and self._firsts[-1] >= index:
            self._firsts.pop()
            self._terms.pop()

    def compact_to(self, index: Index) -> None:
        """Discard the terms that end at or before ``index``.

        The last term is always kept, since later entries may share it.
        """
        while len(self._firsts) > 1 and self._firsts[1] <= index + 1:
            del self._firsts[0], self._terms[0]


class RaftLog:
    """The entries of one shard from ``first_index`` to ``last_index``. Only the methods may change the attributes.

    The log is empty when ``last_index == first_index - 1``.
    """

    __slots__ = (
        "_cache",
        "_cache_bytes",
        "_cache_bytes_max",
        "_cache_first",
        "_overwritten",
        "_previous_term",
        "_reader",
        "_sizes",
        "_taken_index",
        "_terms",
        "_truncated_from",
        "first_index",
        "generation",
        "last_index",
        "last_term",
        "log_bytes",
        "meter",
        "persisted_index",
        "shard",
    )

    def __init__(
        self,
        shard: ShardId,
        reader: LogReader,
        summary: LogSummary,
        *,
        persisted_index: Index | None = None,
        cache_bytes_max: int,
        meter: MemoryMeter | None = None,
    ) -> None:
        """Open the log that ``summary`` describes, whose entries ``reader`` reads.

        ``persisted_index`` defaults to its end.
        """
        self.shard = shard
        self._reader = reader
        self._terms = Terms(summary.first_index, summary.terms)
        self._sizes = array("Q", summary.sizes)
        assert len(summary.terms) == len(self._sizes), "a log summary must have one term and one size per entry"
        self._previous_term = summary.previous_term
        """The term at ``first_index - 1``, or 0 if that index is 0."""
        self.first_index = summary.first_index
        self.last_index = summary.first_index + len(self._sizes) - 1
        self.last_term: Term = summary.terms[-1] if summary.terms else summary.previous_term
        """The term at ``last_index``. For an empty log, that is the term at ``first_index - 1``."""
        self.persisted_index = self.last_index if persisted_index is None else persisted_index
        """The index up to which the current entries are durable.

        It is between ``first_index - 1`` and ``last_index``. A truncation may lower it.
        """
        assert self.first_index - 1 <= self.persisted_index <= self.last_index
        self.log_bytes = sum(self._sizes)
        """The total encoded size of the entries from ``first_index`` to ``last_index``."""
        self.generation = 0
        """The number of truncations and resets so far.

        Each ``LogWrite`` carries the generation in which it was created, so that a write of entries that were
        overwritten meanwhile cannot mark their replacements as persisted.
        """
        self._overwritten: list[tuple[int, Index]] = []
        """The (generation, first overwritten index) of each truncation or reset that may affect a write in flight.

        The list ascends in both values, because a new truncation replaces the items at or above its index.
        """
        self._taken_index = self.last_index
        """The last index that ``take_write`` has handed out."""
        self._truncated_from: Index | None = None
        """The index from which the next write must truncate the stored log, or None."""
        self._cache: list[Entry] = []
        """The entries from ``_cache_first`` to ``last_index``. Entries that are not persisted are never evicted."""
        self._cache_first = self.last_index + 1
        self._cache_bytes = 0
        self._cache_bytes_max = cache_bytes_max
        self.meter = meter or MemoryMeter()

    # Lookups

    def term_at(self, index: Index) -> Term | None:
        """Return the term of the entry at ``index``, or None if it is compacted or beyond the end of the log.

        The term at ``first_index - 1`` is still known. It is 0 for index 0.
        """
        if index == self.last_index:
            return self.last_term
        offset = index - self.first_index
        if offset >= 0:
            return self._terms.at(index) if index < self.last_index else None
        return self._previous_term if offset == -1 else None

    def last_index_of_term_at_most(self, term: Term, limit: Index) -> Index:
        """Return the highest index up to ``limit`` whose term is at most ``term``, but at least ``first_index - 1``.

        The fast back-off after a rejected AppendEntries uses this (end of section 5.3).
        """
        return max(self.first_index - 1, self._terms.last_index_of_term_at_most(term, min(limit, self.last_index)))

    def bytes_between(self, low: Index, high_exclusive: Index) -> int:
        """Return the encoded size of the entries in [``low``, ``high_exclusive``)."""
        if high_exclusive - low == 1:
            return self._sizes[low - self.first_index]
        return sum(self._sizes[low - self.first_index : high_exclusive - self.first_index])

    def cut_for_bytes(self, bytes_max: int) -> Index:
        """Return the lowest index to compact to so that at most ``bytes_max`` bytes remain.

        The result is ``first_index - 1`` if the log already fits.
        """
        excess = self.log_bytes - bytes_max
        if excess <= 0:
            return self.first_index - 1
        begin = dropped = 0
        while begin < len(self._sizes):
            block = self._sizes[begin : begin + _CUT_BLOCK]
            block_bytes = sum(block)
            if dropped + block_bytes >= excess:
                return self.first_index + begin + bisect_left(list(accumulate(block)), excess - dropped)
            dropped += block_bytes
            begin += _CUT_BLOCK
        return self.last_index

    def entries(self, low: Index, high_exclusive: Index, bytes_max: int) -> tuple[Entry, ...]:
        """Return a prefix of the entries in [``low``, ``high_exclusive``), of at most ``bytes_max`` encoded bytes.

        The first entry is returned even if it is larger. Raises ``Compacted`` if ``low`` is compacted, and
        ``StorageError`` if the store returns the wrong number of entries, or an unexpected index or term.
        """
        if low >= high_exclusive:
            return ()
        assert high_exclusive <= self.last_index + 1, "the requested entries extend beyond the end of the log"
        if low < self.first_index:
            raise Compacted(first_index=self.first_index, shard=self.shard)
        high = self._high_for_bytes(low, high_exclusive, bytes_max)
        if low >= self._cache_first:
            return tuple(self._cache[low - self._cache_first : high - self._cache_first])
        stored = self._read(low, min(high, self._cache_first), bytes_max)
        if high <= self._cache_first or stored[-1].index + 1 < self._cache_first:
            return stored
        return stored + tuple(self._cache[: high - self._cache_first])

    def _high_for_bytes(self, low: Index, high: Index, bytes_max: int) -> Index:
        if high - low == 1:
            return high
        high = min(high, low + 1 + bytes_max // HEADER_BYTES)  # Otherwise each call would visit the whole backlog.
        sizes = self._sizes[low - self.first_index : high - self.first_index]
        if sum(sizes) <= bytes_max:
            return high
        return low + max(1, bisect_right(list(accumulate(sizes)), bytes_max))

    def _read(self, low: Index, high: Index, bytes_max: int) -> tuple[Entry, ...]:
        encoded = self._reader.read_entries(self.shard, low, high, bytes_max)
        entries = tuple([decode_entry(item, self.shard) for item in encoded])
        if not entries or len(entries) > high - low:
            raise StorageError(f"shard {self.shard}: the store returned {len(entries)} entries from {low} to {high}")
        for index, entry in enumerate(entries, low):
            if entry.index != index or entry.term != self.term_at(index):
                raise StorageError(f"shard {self.shard}: the store returned {entry!r} as the entry at {index}")
        return entries

    # Changing the log

    def append(self, entries: tuple[Entry, ...] | list[Entry]) -> None:
        """Add entries that follow ``last_index`` without a gap."""
        for entry in entries:
            self.add(entry)

    def add(self, entry: Entry) -> None:
        """Append the entry at ``last_index + 1``. It stays in memory at least until it is persisted."""
        assert entry.index == self.last_index + 1, "an appended entry must directly follow the last entry"
        assert entry.term >= self.last_term, "entry terms must never decrease along the log"
        size = len(entry.encoded)
        self._terms.append(entry.index, entry.term)
        self._sizes.append(size)
        self._cache.append(entry)
        self._cache_bytes += size
        self.meter.allocated_bytes += size + CACHED_ENTRY_BYTES
        self.log_bytes += size
        self.last_index = entry.index
        self.last_term = entry.term
        if self._cache_bytes > self._cache_bytes_max:
            self._trim_cache()

    def truncate_from(self, index: Index) -> None:
        """Delete the conflicting entries from ``index`` on, and increment the generation (section 5.3)."""
        assert self.first_index <= index <= self.last_index, "the truncation index must be within the log"
        offset = index - self.first_index
        self.log_bytes -= sum(self._sizes[offset:])
        self._terms.truncate_from(index)
        del self._sizes[offset:]
        self.last_index = index - 1
        self.last_term = self._terms.at(index - 1) if offset else self._previous_term
        if index <= self._taken_index:
            self._taken_index = index - 1
            self._truncated_from = index if self._truncated_from is None else min(index, self._truncated_from)
        if index < self._cache_first:
            self._clear_cache()
        else:
            dropped = self._cache[index - self._cache_first :]
            self._cache_bytes -= sum([len(entry.encoded) for entry in dropped])
            del self._cache[index - self._cache_first :]
        self._overwrite_from(index)

    def compact_to(self, index: Index) -> None:
        """Discard the entries up to and including ``index``, which must be persisted.

        Does nothing if they are compacted.
        """
        if index < self.first_index:
            return
        assert index <= self.persisted_index, "unpersisted entries are never compacted"
        offset = index - self.first_index + 1
        self._previous_term = self._terms.at(index)
        self.log_bytes -= sum(self._sizes[:offset])
        self._terms.compact_to(index)
        del self._sizes[:offset]
        self.first_index = index + 1
        if index >= self._cache_first:
            self._drop_from_cache(index - self._cache_first + 1)

    def reset(self, index: Index, term: Term) -> None:
        """Discard all entries after a snapshot at (``index``, ``term``) is installed.

        The next entry is ``index + 1``.
        """
        self._terms = Terms(index + 1, ())
        del self._sizes[:]
        self._previous_term = self.last_term = term
        self.first_index = index + 1
        self.last_index = self.persisted_index = self._taken_index = index
        self._truncated_from = None
        self.log_bytes = 0
        self._clear_cache()
        self._overwrite_from(index + 1)

    # Writing to the store

    @property
    def has_unwritten(self) -> bool:
        """Whether ``take_write`` has a truncation or entries to return."""
        return self._taken_index < self.last_index or self._truncated_from is not None

    def take_write(self, hard_state: HardState | None = None) -> LogWrite | None:
        """Return the changes since the previous call together with ``hard_state``, or None if there is nothing to
        write.

        The caller must truncate, append and store the hard state in one write, and call ``persisted`` once that is
        durable.
        """
        entries: tuple[Entry, ...] = ()
        if self._taken_index < self.last_index:
            entries = tuple(self._cache[self._taken_index + 1 - self._cache_first :])
        elif hard_state is None and self._truncated_from is None:
            return None
        write = LogWrite(self.shard, self.generation, self._truncated_from, entries, hard_state)
        self._taken_index = self.last_index
        self._truncated_from = None
        return write

    def persisted(self, write: LogWrite) -> None:
        """Record that ``write`` is durable. Writes must complete in the order in which they were taken."""
        if self._overwritten:
            self._overwritten = [item for item in self._overwritten if item[0] > write.generation]
        if not write.entries:
            return
        index = write.entries[-1].index
        # Entries that were overwritten while this write was in flight must not be marked as persisted.
        if self._overwritten:
            # The first item has the lowest index that was overwritten since this write was taken.
            index = min(index, self._overwritten[0][1] - 1)
        if index > self.persisted_index:
            self.persisted_index = index
            if self._cache_bytes > self._cache_bytes_max:
                self._trim_cache()

    def _overwrite_from(self, index: Index) -> None:
        self.generation += 1
        self.persisted_index = min(self.persisted_index, index - 1)
        while self._overwritten and self._overwritten[-1][1] >= index:
            self._overwritten.pop()
        self._overwritten.append((self.generation, index))

    # The cache of recent entries

    @property
    def cache_memory_bytes(self) -> int:
        """The approximate memory of the cached entries, including their overhead."""
        return self._cache_bytes + CACHED_ENTRY_BYTES * len(self._cache)

    def shrink_cache(self, memory_bytes_max: int) -> None:
        """Evict the oldest persisted entries until ``cache_memory_bytes`` is at most ``memory_bytes_max``."""
        dropped, excess = 0, self.cache_memory_bytes - memory_bytes_max
        for entry in self._cache:
            if excess <= 0 or entry.index > self.persisted_index:
                break
            excess -= len(entry.encoded) + CACHED_ENTRY_BYTES
            dropped += 1
        self._drop_from_cache(dropped)

    def _trim_cache(self) -> None:
        """Evict persisted entries down to three quarters of the limit, so that not every append has to evict."""
        keep_bytes = self._cache_bytes_max * 3 // 4
        dropped, remaining = 0, self._cache_bytes
        for entry in self._cache:
            if remaining <= keep_bytes or entry.index > self.persisted_index:
                break
            remaining -= len(entry.encoded)
            dropped += 1
        if dropped:
            self._drop_from_cache(dropped)

    def _drop_from_cache(self, count: int) -> None:
        self._cache_bytes -= sum([len(entry.encoded) for entry in self._cache[:count]])
        del self._cache[:count]
        self._cache_first += count

    def _clear_cache(self) -> None:
        self._cache.clear()
        self._cache_first = self.last_index + 1
        self._cache_bytes = 0


class Configurations:
    """The configurations of a log with the indexes of their entries. The last one is in effect (section 6).

    The first one is the *base*: the configuration of the applied state at startup, of a snapshot, or at the start of
    the retained log. It is committed, so it is never truncated.
    """

    __slots__ = ("_kept",)

    def __init__(self, index: Index, membership: Membership) -> None:
        self._kept = [(index, membership)]

    @classmethod
    def of_log(cls, index: Index, membership: Membership, log: RaftLog) -> Configurations:
        """Return the base ``membership`` at ``index``, followed by every later configuration in ``log``.

        Raises ``StorageError`` if a configuration cannot be decoded.
        """
        found = cls(index, membership)
        low = max(index + 1, log.first_index)
        while low <= log.last_index:
            entries = log.entries(low, log.last_index + 1, _SCAN_BYTES_MAX)
            for entry in entries:
                if entry.kind == EntryKind.MEMBERSHIP:
                    found.append(entry.index, _stored_membership(entry))
            low = entries[-1].index + 1
        return found

    @property
    def index(self) -> Index:
        """The index of the configuration in effect."""
        return self._kept[-1][0]

    @property
    def latest(self) -> Membership:
        """The configuration in effect."""
        return self._kept[-1][1]

    def until(self, index: Index) -> list[tuple[Index, Membership]]:
        """Return (log index, configuration) for the oldest retained configuration, and for each later one up to
        ``index``, oldest first.
        """
        return [self._kept[0], *[each for each in self._kept[1:] if each[0] <= index]]

    def at(self, index: Index) -> Membership:
        """Return the configuration in effect at ``index``, or the oldest retained one if ``index`` precedes that."""
        return self.since(index)[0]

    def since(self, index: Index) -> list[Membership]:
        """Return the configuration in effect at ``index`` and every later one, oldest first."""
        kept = self._kept
        first = max((position for position, (at, _) in enumerate(kept) if at <= index), default=0)
        return [membership for _, membership in kept[first:]]

    def knows(self, replica: ReplicaId) -> bool:
        """Returns whether ``replica`` is a member of any retained configuration."""
        return any(membership.host_of(replica) for _, membership in self._kept)

    def append(self, index: Index, membership: Membership) -> None:
        """Add the configuration of the entry at ``index``."""
        assert index > self.index, "configurations must be appended in log order"
        self._kept.append((index, membership))

    def truncate_from(self, index: Index) -> bool:
        """Discard the configurations from ``index`` on, except the base. Returns whether any was discarded."""
        kept = len(self._kept)
        while len(self._kept) > 1 and self._kept[-1][0] >= index:
            self._kept.pop()
        return len(self._kept) < kept

    def compact_to(self, index: Index) -> None:
        """Make the configuration in effect at ``index`` the base, and discard earlier ones."""
        while len(self._kept) > 1 and self._kept[1][0] <= index:
            del self._kept[0]


def _stored_membership(entry: Entry) -> Membership:
    try:
        return decode_membership(entry.payload)
    except MembershipError as error:
        raise StorageError(f"the configuration stored at {entry.index} cannot be read: {error}") from error
