"""The binary fields that transaction entries, messages and stored state are made of. All numbers are little-endian."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

from shardraft.kv.commands import Batch, BatchResult

POSITION_BITS: Final = 8
"""The number of low bits of a transaction's number that give the position of its ``Begin`` step in a log entry.

The higher bits are the index of that entry.
"""

_HEADER: Final = struct.Struct("<BBIQB")
"""The header of a step, message or stored item: kind | flag | shard id | log index | position in the log entry.

The last two fields together are a transaction's number (see ``POSITION_BITS``).
"""
_BATCH: Final = struct.Struct("<16sQQ?")
"""The fixed-size fields of an encoded ``Batch``: session | sequence | answered_below | opens_session."""


class Writer:
    """Encodes fields one after another. ``finish`` returns the resulting bytes."""

    def __init__(self) -> None:
        self._pieces: list[bytes] = []

    def finish(self) -> bytes:
        return b"".join(self._pieces)

    def header(self, kind: int, flag: int, shard: int, number: int) -> None:
        self._pieces.append(_HEADER.pack(kind, flag, shard, number >> POSITION_BITS, number % (1 << POSITION_BITS)))

    def _u32(self, number: int) -> None:
        # Most columns have a few items. Packing them one by one is cheaper than building a format for ``struct``.
        self._pieces.append(number.to_bytes(4, "little"))

    def numbers(self, numbers: Sequence[int]) -> None:
        """Write a u32 count, then each number as a u64."""
        self._u32(len(numbers))
        for number in numbers:
            self._pieces.append(number.to_bytes(8, "little"))

    def strings(self, strings: Sequence[bytes]) -> None:
        """Write a u32 count, a u32 length for each string, then the strings."""
        self._u32(len(strings))
        for string in strings:
            self._u32(len(string))
        self._pieces.extend(strings)

    def encoded(self, fields: bytes) -> None:
        """Write the result of another ``Writer``."""
        self._pieces.append(fields)

    def batch(self, batch: Batch) -> None:
        self._pieces.append(_BATCH.pack(batch.session, batch.sequence, batch.answered_below, batch.opens_session))
        self.strings([batch.kinds, *batch.keys, *batch.values])
        self.numbers(batch.conditions)

    def result(self, result: BatchResult) -> None:
        """Write ``result``. A second, empty string announces ``part_indexes``, so that level 7 keeps its encoding."""
        self.strings([result.outcomes, b""] if result.part_indexes else [result.outcomes])
        self.numbers([result.first_revision, len(result.found_revisions), *result.found_revisions, *result.revisions])
        if result.part_indexes:
            self.numbers(result.part_indexes)


class Reader:
    """Reads what ``Writer`` wrote. Raises ``ValueError`` for malformed bytes."""

    def __init__(self, encoded: bytes, start: int = 0) -> None:
        self._encoded = encoded
        self._offset = start

    @property
    def has_more(self) -> bool:
        return self._offset < len(self._encoded)

    @property
    def offset(self) -> int:
        return self._offset

    def _advance(self, size: int) -> int:
        start = self._offset
        self._offset += size
        if self._offset > len(self._encoded):
            raise ValueError("a transaction field is truncated")
        return start

    def _u32_at(self, offset: int) -> int:
        encoded = self._encoded
        return encoded[offset] | encoded[offset + 1] << 8 | encoded[offset + 2] << 16 | encoded[offset + 3] << 24

    def header(self) -> tuple[int, int, int, int]:
        """Read the header of a step, message or stored item, and return (kind, flag, shard id, transaction number)."""
        kind, flag, shard, index, position = _HEADER.unpack_from(self._encoded, self._advance(_HEADER.size))
        return kind, flag, shard, index << POSITION_BITS | position

    def numbers(self) -> tuple[int, ...]:
        count = self._u32_at(self._advance(4))
        return struct.unpack_from(f"<{count}Q", self._encoded, self._advance(8 * count)) if count else ()

    def strings(self) -> list[bytes]:
        strings: list[bytes] = []
        count = self._u32_at(self._advance(4))
        lengths_start = self._advance(4 * count)
        for position in range(count):
            start = self._advance(self._u32_at(lengths_start + 4 * position))
            strings.append(self._encoded[start : self._offset])
        return strings

    def encoded_pairs(self, count_min: int) -> bytes:
        """Read strings and as many numbers without decoding them. Reads nothing if there are under ``count_min``."""
        start = self._advance(4)
        count = self._u32_at(start)
        if count < count_min:
            self._offset = start
            return b""
        lengths_start = self._advance(4 * count)
        self._advance(sum(struct.unpack_from(f"<{count}I", self._encoded, lengths_start)) + 4 + 8 * count)
        return self._encoded[start : self._offset]

    def batch(self) -> Batch:
        session, sequence, answered_below, opens = _BATCH.unpack_from(self._encoded, self._advance(_BATCH.size))
        strings, conditions = self.strings(), self.numbers()
        count = len(strings) // 2
        if not len(strings) % 2 or len(strings[0]) != count or len(conditions) not in (0, count):
            raise ValueError("the columns of a transaction's batch differ in length")
        keys, values = strings[1 : count + 1], strings[count + 1 :]
        return Batch(session, sequence, answered_below, opens, True, 0, strings[0], keys, values, conditions)

    def result(self) -> BatchResult:
        strings, numbers = self.strings(), self.numbers()
        part_indexes = self.numbers() if len(strings) == 2 else ()
        if len(strings) != (2 if part_indexes else 1) or len(numbers) < 2 or len(part_indexes) % 2:
            raise ValueError("a transaction's result is incomplete")
        end = 2 + numbers[1]
        return BatchResult(numbers[0], strings[0], numbers[2:end], numbers[end:], part_indexes)
