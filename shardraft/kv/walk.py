"""Reads the keys of one or more shards of a host in the order of user keys, in bounded steps.

With hash partitioning, rows are sorted by slot first, so a range of user keys has a part in every slot. A walk reads
the store's key index if that is complete. Otherwise it searches each slot, or reads the rows in their own order if
there is only one slot. It also reads that way with range partitioning. All ways give the same keys.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import attrs

from shardraft.kv.buffer import BufferedKeys
from shardraft.kv.commands import Stored
from shardraft.kv.index_cache import IndexQuery
from shardraft.kv.records import HEADER_BYTES, Record, decode_record
from shardraft.kv.renewals import REWRITTEN_VALUE_BYTES_MAX
from shardraft.kv.scan import KEY_BYTES, ROW_BYTES, SORT_BYTES, IndexedKeys, keys_after, keys_through, user_key_in
from shardraft.shards.keyspace import SLOT_BYTES, SLOTS_MAX, KeyRange, slot_range

if TYPE_CHECKING:
    from shardraft.kv.state_machine import ShardStateMachine

COUNT_KEYS_MAX: Final = 16_384
"""The most keys that one step of a count reads. With the index, that takes about 2 ms."""
COUNT_BYTES_MAX: Final = 4 << 20
"""The limit on the work of one ``KeyCount.advance``, as a number of bytes copied."""
STEP_SLOTS_MAX: Final = 1024
"""The most slots that one step of a search without the index covers."""
SEEK_BYTES: Final = 16 << 10
"""The cost of seeking to a slot in all runs and the write buffer, as an equivalent number of bytes copied."""
_SKIP_GROWTH: Final = 4
"""The factor by which a walk reads more keys at once after deleted keys have left its page short."""
_QUERY_BYTES: Final = 2 << 10
_QUERY_SHARD_BYTES: Final = 128
"""The most memory that a query takes in the index cache: a fixed part, and a part for each shard."""


@attrs.frozen(slots=True)
class KeyPage:
    """One page of a walk."""

    keys: list[bytes]
    """Routing keys, in the walk's order of user keys."""
    found: list[Stored]
    """The value of each key. Empty if the walk reads keys alone."""
    rest: KeyRange | None
    """The user keys that remain to be read, or None at the end. It may have no live keys."""
    spent_bytes: int
    """The cost of reading the page, as a number of bytes copied."""


class KeyWalk:
    """Reads the user keys in ``within``, page by page. ``slot_bytes`` is 0 with range partitioning.

    A walk holds no resources of the store, and a new walk over a page's ``rest`` is equivalent to continuing this one.
    """

    def __init__(self, within: KeyRange, slot_bytes: int, reverse: bool = False, with_values: bool = True) -> None:
        self._within = within
        self._slot_bytes = slot_bytes
        self._reverse = reverse
        self._with_values = with_values
        self._search: _Search | None = None
        """The search for the current page, if an earlier ``read`` has left one unfinished."""

    def read(
        self, machines: list[ShardStateMachine], spans: list[KeyRange], rows_max: int, bytes_max: int
    ) -> KeyPage | None:
        """Return the next page of the keys that ``machines`` have in their ``spans`` of routing keys.

        The machines must share a store, and each span must be inside its machine's range. The page has at most
        ``rows_max`` keys, which total at most ``bytes_max`` bytes with their values, unless the first alone is larger.
        ``bytes_max`` and the time slice limit the work, so a page may be short or empty although it has a ``rest``.

        Returns None if the work reached its limit before the first key was known. The caller must then call again in a
        later turn, and the page may combine rows that were read in different turns.
        """
        assert rows_max > 0, "a page without rows could not advance"
        if not machines or self._within.is_empty():
            return KeyPage([], [], None, 0)
        if self._search is None and self._slot_bytes:
            stored = self._read_index(machines, spans, self._within, rows_max, bytes_max)
            if stored is not None:
                return self._advance(self._fill_page(machines, spans, stored, rows_max, bytes_max))
        if not self._slot_bytes or (len(spans) == 1 and _is_one_slot(spans[0])):
            return self._advance(self._read_in_order(machines, spans, rows_max, bytes_max))
        search = self._search
        if search is None or search.spans != spans:
            search = self._search = _Search(spans, self._within, self._reverse, self._with_values)
        return self._advance(search.advance(machines, rows_max, bytes_max))

    def _advance(self, page: KeyPage | None) -> KeyPage | None:
        if page is not None:
            self._search = None
            self._within = KeyRange(b"\0", b"\0") if page.rest is None else page.rest
        return page

    def _read_in_order(
        self, machines: list[ShardStateMachine], spans: list[KeyRange], rows_max: int, bytes_max: int
    ) -> KeyPage | None:
        """Read spans whose rows have the order of user keys, so that the page can end wherever the work stops."""
        within, slot_bytes, reverse = self._within, self._slot_bytes, self._reverse
        wanted = _in_slot(within, spans[0]) if slot_bytes else within
        rows: list[tuple[bytes, Stored]] = []
        rest: KeyRange | None = None
        spent_bytes, bytes_left = 0, bytes_max
        for _, index in sorted([(span.start, index) for index, span in enumerate(spans)], reverse=reverse):
            machine, unread = machines[index], spans[index].overlap(wanted)
            if unread.is_empty():
                continue
            head = unread.end if reverse else unread.start
            edge: bytes | None = head
            if not spent_bytes or (spent_bytes < bytes_max and not machine.time_slice.is_over):
                page = machine.scan(unread.start, unread.end, rows_max - len(rows), bytes_left, None, reverse)
                if not spent_bytes and page.next_start == head and not page.rows:
                    return None  # The write buffer is being sorted.
                spent_bytes += page.spent_bytes + SEEK_BYTES
                bytes_left -= sum([len(key) + len(stored.value) for key, stored in page.rows])
                if bytes_left >= 0 or not rows:
                    rows += page.rows
                    edge = page.next_start
            if len(rows) >= rows_max:
                rest = keys_after(within, rows[-1][0][slot_bytes:], reverse)
                break
            if edge is not None:
                rest = _continued(within, edge[slot_bytes:], reverse)
                break
        found = [stored for _, stored in rows] if self._with_values else []
        return KeyPage([key for key, _ in rows], found, rest, spent_bytes)

    def _read_index(
        self, machines: list[ShardStateMachine], spans: list[KeyRange], within: KeyRange, rows_max: int, bytes_max: int
    ) -> IndexedKeys | None:
        shards = [machine.shard for machine in machines]
        reader, time_slice, reverse = machines[0].reader, machines[0].time_slice, self._reverse
        cache, with_values = machines[0].index_cache, self._with_values
        if cache is None:
            return reader.read_index(shards, spans, within, reverse, with_values, rows_max, bytes_max, time_slice)
        edges = [span.start for span in spans] + [span.end for span in spans]
        query = IndexQuery(
            tuple(shards), tuple(edges), within.start, within.end, reverse, with_values, rows_max, bytes_max
        )
        if (cached := cache.find(query)) is not None:
            return cached
        read = reader.read_index(shards, spans, within, reverse, with_values, rows_max, bytes_max, time_slice)
        if read is None or _is_cut_short(read, rows_max, bytes_max):  # A cached page would stay short.
            return read
        return cache.offer(query, _QUERY_BYTES + _QUERY_SHARD_BYTES * len(shards), read)

    def _fill_page(
        self,
        machines: list[ShardStateMachine],
        spans: list[KeyRange],
        first: IndexedKeys,
        rows_max: int,
        bytes_max: int,
    ) -> KeyPage | None:
        """Merge the write buffers over the indexed keys, which begin with ``first``, to fill a page.

        Returns None while the buffers are being sorted.
        """
        sorts_left = 1 + bytes_max // SORT_BYTES
        for machine in machines:
            sorts_left = machine.buffer.sort_by_user_key(sorts_left)
            if sorts_left < 0:
                return None
        keys: list[bytes] = []
        records: list[Record | Stored] = []
        within, stored, wanted, spent_bytes = self._within, first, rows_max, 0
        while True:
            buffered = BufferedKeys(within, self._reverse, stored.last)
            for index, machine in enumerate(machines):
                buffered.add(machine.buffer, spans[index])
            buffered.limit(wanted)
            buffered.merge(stored, keys, records, self._with_values)
            machines[0].dead_rows.skipped += buffered.deletions
            spent_bytes += stored.spent_bytes + KEY_BYTES * buffered.count
            rest = None if buffered.last is None else keys_after(within, buffered.last, self._reverse)
            if rest is None or len(keys) >= rows_max or spent_bytes >= bytes_max or machines[0].time_slice.is_over:
                break
            wanted = min(_SKIP_GROWTH * wanted, 1 + bytes_max // ROW_BYTES)
            more = self._read_index(machines, spans, rest, wanted, bytes_max - spent_bytes)
            if more is None:
                break
            within, stored = rest, more
        count = _rows_that_fit(keys, records, rows_max, bytes_max)
        if count < len(keys):
            del keys[count:], records[count:]
            rest = keys_after(self._within, keys[-1][SLOT_BYTES:], self._reverse)
        return KeyPage(keys, _decode(machines, spans, keys, records), rest, spent_bytes)


def _is_cut_short(read: IndexedKeys, rows_max: int, bytes_max: int) -> bool:
    """Returns whether the time slice or skipped keys have ended the read before it was full."""
    return read.last is not None and len(read.keys) < rows_max and sum(map(len, read.records)) <= bytes_max


def _rows_that_fit(keys: list[bytes], records: list[Record | Stored], rows_max: int, bytes_max: int) -> int:
    """Return how many of the rows belong in a page. ``records`` is empty for keys alone."""
    count = 0
    while count < min(rows_max, len(keys)):
        bytes_max -= len(keys[count])
        if records:
            record = records[count]
            bytes_max -= len(record) - HEADER_BYTES if isinstance(record, bytes) else len(record.value)
        if bytes_max < 0 and count:
            break
        count += 1
    # The next page starts after a user key, so a key that a faulty client wrote to two slots must not be divided.
    while count < len(keys) and keys[count][SLOT_BYTES:] == keys[count - 1][SLOT_BYTES:]:
        count += 1
    return count


def _decode(
    machines: list[ShardStateMachine], spans: list[KeyRange], keys: list[bytes], records: list[Record | Stored]
) -> list[Stored]:
    found: list[Stored] = []
    for position, record in enumerate(records):
        key = keys[position]
        stored = decode_record(key, record) if isinstance(record, bytes) else record
        if len(stored.value) > REWRITTEN_VALUE_BYTES_MAX:
            for index, machine in enumerate(machines):
                if machine.renewals.size_bytes and spans[index].holds(key):
                    stored = machine.renewals.apply_to(key, stored)
        found.append(stored)
    return found


class _Search:
    """Finds one page without the index: scans the spans in the order of their rows, and retains the first user keys.

    Once it has a full page, it reads only the user keys before the page's last, so most slots cost a single seek.
    """

    def __init__(self, spans: list[KeyRange], within: KeyRange, reverse: bool, with_values: bool) -> None:
        self.spans = list(spans)
        self._within = within
        self._reverse = reverse
        self._with_values = with_values
        self._index = 0
        """The position in ``spans`` of the span that is being scanned."""
        self._unread = spans[0]
        """The routing keys of that span that are not scanned yet."""
        self._found: dict[bytes, Stored | None] = {}
        """The page so far, in order, with None for values that are not wanted. It has no key beyond ``_last``."""
        self._last: bytes | None = None
        """The user key at which the page ends, once it has been full."""
        self._spent_bytes = 0

    def advance(self, machines: list[ShardStateMachine], rows_max: int, bytes_max: int) -> KeyPage | None:
        """Scan until the work reaches ``bytes_max`` or the time is over. Returns the page once it is complete."""
        self._spent_bytes = 0
        while self._index < len(self.spans):
            if self._spent_bytes >= bytes_max or (self._spent_bytes and machines[0].time_slice.is_over):
                return None
            unread = self._step(machines[self._index], rows_max, bytes_max)
            if unread is not None and not unread.is_empty():
                self._unread = unread
                continue
            self._index += 1
            if self._index < len(self.spans):
                self._unread = self.spans[self._index]
        last = self._last
        rest = None if last is None else keys_after(self._within, last, self._reverse)
        found = [stored for stored in self._found.values() if stored is not None]
        return KeyPage(list(self._found), found, rest, self._spent_bytes)

    def _step(self, machine: ShardStateMachine, rows_max: int, bytes_max: int) -> KeyRange | None:
        """Scan one page of ``_unread``. Returns the routing keys that then remain, or None if none does."""
        unread, reverse = self._unread, self._reverse
        if _end_slot(unread) - slot_at(unread.start) > STEP_SLOTS_MAX:
            # The last shard's range is unbounded, so skip to an existing key instead of visiting every slot.
            probe = machine.scan(unread.start, unread.end, 0, bytes_max, None, reverse)
            self._spent_bytes += probe.spent_bytes
            if probe.next_start is None:
                return None
            unread = _continued(unread, probe.next_start, reverse)
        scanned = _first_slots(unread, reverse)
        if scanned.is_empty():
            return None
        page = machine.scan(scanned.start, scanned.end, rows_max, bytes_max, self._wanted(), reverse)
        self._add(page.rows, rows_max, bytes_max)
        edge = page.next_start
        if edge is None and scanned != unread:
            edge = scanned.start if reverse else scanned.end
        self._spent_bytes += page.spent_bytes + SEEK_BYTES
        seen = scanned if edge is None else _continued(scanned, edge, not reverse)
        self._spent_bytes += SEEK_BYTES * min(STEP_SLOTS_MAX, max(0, _end_slot(seen) - slot_at(seen.start) - 1))
        return None if edge is None else _continued(unread, edge, reverse)

    def _wanted(self) -> KeyRange:
        """Return the user keys that can still be in the page."""
        last = self._last
        return self._within if last is None else keys_through(self._within, last, self._reverse)

    def _add(self, rows: list[tuple[bytes, Stored]], rows_max: int, bytes_max: int) -> None:
        """Add ``rows`` to the page, and drop the keys that no longer fit."""
        if not rows:
            return
        found = self._found
        for key, stored in rows:
            found[key] = stored if self._with_values else None
        self._spent_bytes += KEY_BYTES * len(found)
        keys = sorted(found, key=user_key_in, reverse=self._reverse)
        self._found = {}
        last = b""
        for key in keys:
            value = found[key]
            bytes_max -= len(key) + (0 if value is None else len(value.value))
            if self._found and (len(self._found) >= rows_max or bytes_max < 0) and key[SLOT_BYTES:] != last:
                break
            self._found[key] = value
            last = key[SLOT_BYTES:]
        if len(self._found) >= rows_max or bytes_max <= 0:
            self._last = last


def _in_slot(within: KeyRange, span: KeyRange) -> KeyRange:
    """Return the user keys ``within`` as routing keys, for a ``span`` of one slot."""
    slot = slot_at(span.start).to_bytes(SLOT_BYTES, "big")
    return KeyRange(slot + within.start, slot + within.end if within.end else b"")


def _continued(span: KeyRange, edge: bytes, reverse: bool) -> KeyRange:
    """Return the part of ``span`` that remains after a scan has reached ``edge``, its ``next_start``."""
    return KeyRange(span.start, edge) if reverse else KeyRange(edge, span.end)


def _first_slots(span: KeyRange, reverse: bool) -> KeyRange:
    """Return the part of ``span`` in the first ``STEP_SLOTS_MAX`` slots that a scan in this direction visits."""
    first, end = slot_at(span.start), _end_slot(span)
    if end - first <= STEP_SLOTS_MAX:
        return span
    return span.overlap(slot_range(end - STEP_SLOTS_MAX, end) if reverse else slot_range(first, first + STEP_SLOTS_MAX))


def _is_one_slot(span: KeyRange) -> bool:
    return _end_slot(span) - slot_at(span.start) <= 1


def slot_at(routing_key: bytes) -> int:
    """Return the slot of a routing key, or of a bound that may be shorter than a slot."""
    return int.from_bytes(routing_key[:SLOT_BYTES].ljust(SLOT_BYTES, b"\0"), "big")


def _end_slot(span: KeyRange) -> int:
    """Return the first slot that is entirely after ``span``."""
    return slot_at(span.end) + (len(span.end) > SLOT_BYTES) if span.end else SLOTS_MAX


class KeyCount:
    """Counts the user keys in ``within`` of one shard, up to ``keys_max``, over as many turns as that takes.

    If no entry is applied meanwhile, the result is equal on all replicas, whatever their stores look like.
    """

    def __init__(self, within: KeyRange, slot_bytes: int, keys_max: int) -> None:
        self._walk = KeyWalk(within, slot_bytes, False, False)
        self._keys_max = keys_max
        self.count = 0
        self.spent_bytes = 0

    def advance(self, machine: ShardStateMachine, span: KeyRange) -> bool:
        """Do one turn's work on the routing keys in ``span``. Returns whether ``count`` is final."""
        if self.count >= self._keys_max:
            return True
        page = self._walk.read([machine], [span], min(COUNT_KEYS_MAX, self._keys_max - self.count), COUNT_BYTES_MAX)
        if page is None:
            self.spent_bytes += COUNT_BYTES_MAX
            return False
        self.spent_bytes += page.spent_bytes
        self.count = min(self._keys_max, self.count + len(page.keys))
        return page.rest is None or self.count == self._keys_max
