"""Compressed blocks restore their frames, within fixed bounds on what they expand to."""

import struct
import zlib
from random import Random

import pytest

from shardraft.errors import ProtocolError
from shardraft.wire.compression import BLOCK_PLAIN_BYTES_MAX, EXPANSION_MAX, BlockDecoder, BlockEncoder

FRAME_BYTES_MAX = 1 << 20


def frame_of(segment):
    segment += bytes(-len(segment) % 8)
    return struct.pack("<II", 0, len(segment) // 8) + segment


def block_of(plain, padding=0, flush=zlib.Z_SYNC_FLUSH):
    """Build a block from the format's description, without the encoder's limits."""
    stream = zlib.compressobj(wbits=-15)
    compressed = stream.compress(plain) + stream.flush(flush)
    return frame_of(struct.pack("<II", len(compressed), zlib.crc32(plain)) + compressed + bytes(padding))


def decode(*blocks):
    return BlockDecoder(FRAME_BYTES_MAX).feed(list(blocks))


def test_the_documented_format_is_decoded():
    assert decode(block_of(frame_of(b"a") + frame_of(b"b"))) == [frame_of(b"a"), frame_of(b"b")]


@pytest.mark.parametrize("size", [1001, 4096, BLOCK_PLAIN_BYTES_MAX])
def test_frames_may_span_blocks_however_well_they_compress(size):
    frames = [frame_of(b"a"), frame_of(bytes(FRAME_BYTES_MAX - 8)), frame_of(Random(1).randbytes(300_000))]
    stream, encoder = b"".join(frames), BlockEncoder()
    assert decode(*[encoder.encode(stream[at : at + size]) for at in range(0, len(stream), size)]) == frames


def test_random_bytes_hardly_grow_and_a_later_block_refers_to_them():
    plain, encoder = Random(1).randbytes(4096), BlockEncoder()
    assert len(encoder.encode(plain)) <= 1.02 * len(plain)
    assert len(encoder.encode(plain)) <= 0.1 * len(plain)


@pytest.mark.parametrize(
    ("block", "text"),
    [
        (block_of(frame_of(bytes(BLOCK_PLAIN_BYTES_MAX)), padding=20_000), f"limit of {BLOCK_PLAIN_BYTES_MAX} bytes"),
        (block_of(frame_of(bytes(200 * EXPANSION_MAX))), "expands beyond"),
        (block_of(frame_of(bytes(FRAME_BYTES_MAX))[:8]), f"above the limit of {FRAME_BYTES_MAX}"),
        (block_of(frame_of(b"a"), flush=zlib.Z_FINISH), "corrupt"),
    ],
    ids=["large block", "high expansion", "large frame", "ended stream"],
)
def test_a_block_that_could_take_too_much_memory_is_refused(block, text):
    with pytest.raises(ProtocolError, match=text):
        decode(block)


def test_a_damaged_block_never_yields_another_frame():
    frame = frame_of(Random(1).randbytes(200))
    block, refused = BlockEncoder().encode(frame), 0
    for at in range(len(block)):
        try:
            assert decode(block[:at] + bytes([block[at] ^ 4]) + block[at + 1 :]) == [frame]
        except ProtocolError:
            refused += 1
    assert refused >= 200
