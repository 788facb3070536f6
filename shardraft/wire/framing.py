"""Splits a byte stream into frames, using the standard Cap'n Proto stream framing. This module does no I/O.

A frame is one unpacked message: a segment table, then the segments. The table has the number of segments minus one and
the length of each segment in words, all as u32, padded to a word. The frame's size is checked as soon as the table has
arrived, and only received bytes are buffered, so announcing a large frame allocates no memory.
"""

from __future__ import annotations

import struct
from typing import Final

from shardraft.errors import ErrorCode, ProtocolError

WORD_BYTES: Final = 8
SEGMENTS_MAX: Final = 64

_COUNT_BYTES: Final = 4
_NOTHING: Final = bytearray()
"""The buffer of every decoder that has no incomplete frame. It is never changed."""

_OTHER_PROTOCOLS: Final[tuple[tuple[bytes, str], ...]] = (
    (b"GET ", "an HTTP request"),
    (b"POST", "an HTTP request"),
    (b"PUT ", "an HTTP request"),
    (b"HEAD", "an HTTP request"),
    (b"DELE", "an HTTP request"),
    (b"OPTI", "an HTTP request"),
    (b"PATC", "an HTTP request"),
    (b"CONN", "an HTTP request"),
    (b"PRI ", "an HTTP/2 connection"),
    (b"HTTP", "an HTTP response"),
    (b"SSH-", "an SSH connection"),
    (b"\x16\x03", "a TLS handshake, and this port speaks no TLS"),
)


class FrameDecoder:
    """Assembles received bytes into complete frames. Each direction of a connection needs its own decoder.

    ``frame_bytes_max`` includes the segment table. It may be changed between calls, for example after the hello. After
    a ``ProtocolError`` the frame boundaries are lost: the buffer is empty, and ``feed`` must not be called again.
    """

    __slots__ = ("_pending", "_wanted", "frame_bytes_max", "segments_max")

    def __init__(self, frame_bytes_max: int, segments_max: int = SEGMENTS_MAX) -> None:
        self.frame_bytes_max = frame_bytes_max
        self.segments_max = segments_max
        self._pending = _NOTHING
        self._wanted = 0
        """The number of bytes that ``_pending`` must reach before it is parsed again; 0 if it is empty."""

    @property
    def pending_bytes(self) -> int:
        """The number of buffered bytes of an incomplete frame."""
        return len(self._pending) if self._wanted else 0

    def feed(self, data: bytes) -> list[bytes]:
        """Return the frames that ``data`` completes, in order, each with its segment table.

        Raises ``ProtocolError``: TOO_LARGE for a frame above ``frame_bytes_max``, and INVALID_ARGUMENT for an invalid
        segment table. The message names the protocol if the bytes look like HTTP, SSH or TLS. On an error, the frames
        that precede it in ``data`` are discarded.
        """
        if self._wanted:
            self._pending += data
            if len(self._pending) < self._wanted:
                return []
            data = bytes(self._pending)
            self._pending, self._wanted = _NOTHING, 0
        frames: list[bytes] = []
        start, end = 0, len(data)
        while start < end:
            size = self._frame_bytes(data, start, end)
            if size == end and start == 0:
                return [data]
            if start + size > end:
                self._pending = bytearray(memoryview(data)[start:])
                self._wanted = size
                break
            frames.append(data[start : start + size])
            start += size
        return frames

    def _frame_bytes(self, data: bytes, start: int, end: int) -> int:
        """Return the size of the frame at ``start`` or, if its segment table is incomplete, the bytes needed next."""
        available = end - start
        if available < WORD_BYTES:
            if available >= _COUNT_BYTES:
                self._check_count(data, start)
            return WORD_BYTES
        words = _u32_at(data, start + _COUNT_BYTES)
        if _u32_at(data, start) == 0:
            size = WORD_BYTES + words * WORD_BYTES
        else:
            count = self._check_count(data, start)
            table = (_COUNT_BYTES + _COUNT_BYTES * count + WORD_BYTES - 1) // WORD_BYTES * WORD_BYTES
            if available < table:
                return table
            words = sum(struct.unpack_from(f"<{count}I", data, start + _COUNT_BYTES))
            size = table + words * WORD_BYTES
        if words == 0:
            raise ProtocolError(ErrorCode.INVALID_ARGUMENT, "a frame of length 0 is not a message")
        if size > self.frame_bytes_max:
            raise ProtocolError(
                ErrorCode.TOO_LARGE, f"a frame of {size} bytes is above the limit of {self.frame_bytes_max} here"
            )
        return size

    def _check_count(self, data: bytes, start: int) -> int:
        count = _u32_at(data, start) + 1
        if count > self.segments_max:
            raise ProtocolError(ErrorCode.INVALID_ARGUMENT, _describe(data[start : start + _COUNT_BYTES], count))
        return count


def _u32_at(data: bytes, at: int) -> int:
    """Unlike ``struct``, this creates no object when it is compiled."""
    return data[at] + 0x100 * data[at + 1] + 0x10000 * data[at + 2] + 0x1000000 * data[at + 3]


def _describe(head: bytes, count: int) -> str:
    for prefix, name in _OTHER_PROTOCOLS:
        if head.startswith(prefix):
            return f"this is {name}; a shardraft host speaks its own protocol here"
    return f"this is not a frame of this protocol: {count} segments"
