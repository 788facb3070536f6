"""The blocks in which a parent sends compressed frames to a learner (docs/protocol/connections.md, "Compression").

A block is framed like a message with one segment, which holds:

    compressed size u32 | CRC-32 of the plain bytes u32 | compressed bytes | padding

All blocks of a connection continue one raw DEFLATE stream, so that a small entry can refer to earlier ones. Their plain
bytes form an ordinary stream of frames, and a frame may span blocks.
"""

from __future__ import annotations

import struct
import zlib
from typing import Final

from shardraft.errors import ErrorCode, ProtocolError
from shardraft.octets.functions import crc32
from shardraft.wire.framing import WORD_BYTES, FrameDecoder

BLOCK_PLAIN_BYTES_MAX: Final = 256 << 10
EXPANSION_MAX: Final = 32
"""A block holds at most this many plain bytes for each of its own. The sender pads a block that would be smaller.

DEFLATE alone can expand a thousand times, so one read of a socket could allocate far more than the largest frame.
"""

_LEVEL: Final = 1
"""The fastest level, because compression takes time from the parent's main loop."""
_RAW_DEFLATE: Final = -15
_HEADER: Final = struct.Struct("<IIII")
"""The segment table, the compressed size and the checksum."""


class BlockEncoder:
    """Compresses the outgoing bytes of one connection. Every block must be sent, in order."""

    def __init__(self) -> None:
        self._stream = zlib.compressobj(_LEVEL, zlib.DEFLATED, _RAW_DEFLATE)

    def encode(self, plain: bytes) -> bytes:
        assert len(plain) <= BLOCK_PLAIN_BYTES_MAX, "the receiver would refuse this block"
        compressed = self._stream.compress(plain) + self._stream.flush(zlib.Z_SYNC_FLUSH)
        size = max(_HEADER.size + len(compressed), len(plain) // EXPANSION_MAX + 1)
        words = (size + WORD_BYTES - 1) // WORD_BYTES
        header = _HEADER.pack(0, words - 1, len(compressed), crc32(plain))
        return header + compressed + bytes(words * WORD_BYTES - len(header) - len(compressed))


class BlockDecoder:
    """Turns the blocks of one connection into frames of up to ``frame_bytes_max``."""

    def __init__(self, frame_bytes_max: int) -> None:
        self._stream = zlib.decompressobj(_RAW_DEFLATE)
        self._frames = FrameDecoder(frame_bytes_max)

    def feed(self, blocks: list[bytes]) -> list[bytes]:
        """Return the frames that ``blocks`` complete. Each block must come from a ``FrameDecoder``.

        Raises ``ProtocolError`` for a corrupt or oversized block or frame. The decoder must not be used after that.
        """
        return [frame for block in blocks for frame in self._frames.feed(self._decompress(block))]

    def _decompress(self, block: bytes) -> bytes:
        _, _, size, checksum = _HEADER.unpack_from(block)
        limit = min(BLOCK_PLAIN_BYTES_MAX, EXPANSION_MAX * len(block))
        try:
            plain = self._stream.decompress(block[_HEADER.size : _HEADER.size + size], limit + 1)
        except zlib.error:
            raise _corrupt_block() from None
        if len(plain) > limit:
            raise ProtocolError(ErrorCode.TOO_LARGE, f"a compressed block expands beyond its limit of {limit} bytes")
        # After the end of a stream, zlib would keep all further input in memory.
        if self._stream.eof or crc32(plain) != checksum:
            raise _corrupt_block()
        return plain


def _corrupt_block() -> ProtocolError:
    return ProtocolError(ErrorCode.INVALID_ARGUMENT, "a compressed block is corrupt")
