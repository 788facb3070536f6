"""The pages of reads at a cut that a walk does not provide. All sort their rows by the key after ``slot_bytes``."""

from __future__ import annotations

from bisect import bisect_right
from typing import Final

from shardraft.host.cuts.lowering import ReadShard
from shardraft.kv.commands import Stored
from shardraft.kv.cuts.pins import Pinned
from shardraft.kv.records import stored_in
from shardraft.kv.scan import keys_after
from shardraft.kv.walk import KeyPage
from shardraft.shards.keyspace import KeyRange

_LOOKUP_BYTES: Final = 1024
"""The cost of looking up one key, as an equivalent number of bytes copied."""
ABSENT: Final = Stored(0, b"")


def read_named_keys(shards: list[ReadShard], only: list[bytes], has_more_keys: bool, bytes_max: int) -> KeyPage:
    """Return the first page of the wanted keys among ``only``, which must be in ascending order of user keys."""
    shards = sorted(shards, key=lambda shard: shard[1].span.start)
    starts = [wanted.span.start for _, wanted in shards]
    keys: list[bytes] = []
    found: list[Stored] = []
    spent_bytes = 0
    for position, key in enumerate(only):
        machine, wanted = shards[bisect_right(starts, key) - 1]
        stored = machine.get(key) if wanted.has(key) else None
        spent_bytes += _LOOKUP_BYTES
        if stored is not None:
            if keys and spent_bytes + len(stored.value) > bytes_max:
                return KeyPage(keys, found, KeyRange(key[wanted.slot_bytes :], wanted.keys.end), spent_bytes)
            keys.append(key)
            found.append(stored)
            spent_bytes += len(stored.value)
        is_last = position == len(only) - 1
        if has_more_keys if is_last else spent_bytes >= bytes_max or machine.time_slice.is_over:
            return KeyPage(keys, found, keys_after(wanted.keys, key[wanted.slot_bytes :], False), spent_bytes)
    return KeyPage(keys, found, None, spent_bytes)


def stored_of(pinned: Pinned) -> Stored:
    record = pinned[1]
    return ABSENT if record is None else stored_in(record)


def within_spans(page: KeyPage, spans: list[KeyRange]) -> KeyPage:
    kept = [row for row, key in enumerate(page.keys) if any(span.holds(key) for span in spans)]
    found = [page.found[row] for row in kept] if page.found else []
    return KeyPage([page.keys[row] for row in kept], found, page.rest, page.spent_bytes)


class PageUndo:
    """Replaces rows of a page of the user keys ``keys`` with pinned records."""

    def __init__(self, keys: KeyRange, slot_bytes: int, reverse: bool, with_values: bool) -> None:
        self._keys = keys
        self._slot_bytes = slot_bytes
        self._reverse = reverse
        self._with_values = with_values

    def apply(self, page: KeyPage, records: list[Pinned], rows_max: int, bytes_max: int) -> KeyPage:
        """``records`` must include the first ``rows_max`` + 1 of the page's range. The result may end earlier."""
        slot_bytes, rest = self._slot_bytes, page.rest
        rows: dict[bytes, Stored | Pinned] = {
            key: page.found[row] if page.found else ABSENT for row, key in enumerate(page.keys)
        }
        for pinned in records:
            rows[pinned[0]] = pinned
        keys: list[bytes] = []
        found: list[Stored] = []
        last, replaced = b"", 0
        for key in sorted(rows, key=lambda key: key[slot_bytes:], reverse=self._reverse):
            row = rows[key]
            stored = row if isinstance(row, Stored) else stored_of(row) if self._with_values else ABSENT
            bytes_max -= len(key) + len(stored.value)
            if last and (max(len(keys), replaced) >= rows_max or bytes_max < 0) and key[slot_bytes:] != last:
                rest = keys_after(self._keys, last, self._reverse)
                break
            last, replaced = key[slot_bytes:], replaced + (0 if isinstance(row, Stored) else 1)
            if isinstance(row, Stored) or row[1] is not None:
                keys.append(key)
                found.append(stored)
        return KeyPage(keys, found if self._with_values else [], rest, page.spent_bytes)
