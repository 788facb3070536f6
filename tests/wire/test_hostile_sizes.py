"""Decoding a small message that declares a large size takes time and memory in proportion to its real length."""

from __future__ import annotations

import struct
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from shardraft.wire.client import CapnpBatchCodec, decode_reply, decode_request
from shardraft.wire.peer import decode_link_frame, decode_peer_frame
from tests.wire.refusal import TYPED, assert_safe_text, refused

BLOB_WORDS = 1 << 14
SNAPSHOT_CHUNK_BYTES = 56


@contextmanager
def memory_of_at_most(bytes_max: int) -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] <= bytes_max
    finally:
        tracemalloc.stop()


def words(*numbers: int) -> bytes:
    return struct.pack(f"<{len(numbers)}Q", *numbers)


def framed(segment: bytes) -> bytes:
    return struct.pack("<II", 0, len(segment) // 8) + segment


def list_pointer(offset_words: int, size_code: int, count: int) -> int:
    return ((offset_words & (2**30 - 1)) << 2 | 1) | (count << 3 | size_code) << 32


def struct_pointer(offset_words: int, data_words: int, pointers: int) -> int:
    return (offset_words & (2**30 - 1)) << 2 | (data_words | pointers << 16) << 32


def chunks_sharing_one_blob(count: int) -> bytes:
    """Return a ``PeerFrame`` with ``count`` snapshot chunks whose data pointers all refer to the same 128 KiB."""
    kinds_words = (count + 7) // 8
    records_words = count * SNAPSHOT_CHUNK_BYTES // 8
    pointers = [0] * 14
    pointers[0] = list_pointer(13, 2, count)
    pointers[10] = list_pointer(3 + kinds_words, 2, count * SNAPSHOT_CHUNK_BYTES)
    pointers[13] = list_pointer(kinds_words + records_words, 6, count)
    return framed(
        words(struct_pointer(0, 0, 14), *pointers)
        + (b"\x0a" * count).ljust(8 * kinds_words, b"\0")
        + bytes(8 * records_words)
        + words(*(list_pointer(count - 1 - number, 2, 8 * BLOB_WORDS) for number in range(count)))
        + bytes(8 * BLOB_WORDS)
    )


def test_two_pointers_to_the_same_data_are_both_decoded() -> None:
    """This shows that the frame is well formed, so the next test's frame is refused only for its expanded size."""
    assert [len(chunk.data) for chunk in decode_peer_frame(chunks_sharing_one_blob(2))] == [8 * BLOB_WORDS] * 2


def test_a_thousand_pointers_to_the_same_data_are_refused_in_bounded_memory() -> None:
    message = chunks_sharing_one_blob(1_000)
    with memory_of_at_most(4 * len(message)):
        refused(decode_peer_frame, message)


@pytest.mark.parametrize("count", [2**20, 2**29 - 1])
def test_a_huge_list_of_empty_structs_is_refused_in_bounded_memory(count: int) -> None:
    """Structs without fields take no bytes, so a short message may claim 2**29 of them."""
    segment = words(
        struct_pointer(0, 2, 1),  # Reply: requestId and the union's tag, one pointer.
        1,
        4,  # The tag: map.
        struct_pointer(0, 0, 2),  # MapReply: shardMap and learners.
        0,
        list_pointer(0, 7, 0),  # learners: a composite list with a total size of 0 words, ...
        count << 2,  # ... whose tag claims this many structs of size 0.
    )
    with memory_of_at_most(1 << 20):
        refused(decode_reply, framed(segment))


@pytest.mark.sweep
@pytest.mark.parametrize(
    "decode", [decode_peer_frame, decode_link_frame, decode_request, decode_reply, CapnpBatchCodec().decode_batch]
)
@pytest.mark.parametrize("size_code", range(8))
@pytest.mark.parametrize("offset", [0, 1, 2**29 - 1, -(2**29)])
def test_huge_lists_in_every_field_are_refused_or_decoded_as_empty(
    decode: Callable[[bytes], Any], size_code: int, offset: int
) -> None:
    pointer = list_pointer(offset, size_code, 2**29 - 1)
    with memory_of_at_most(1 << 20):
        try:
            decode(framed(words(struct_pointer(0, 2, 14), 1, 3, *[pointer] * 14)))
        except TYPED as error:
            assert_safe_text(error)


def test_a_pointer_to_itself_is_refused() -> None:
    loop = struct_pointer(-1, 0, 1)
    refused(decode_request, framed(words(loop)))
    refused(decode_reply, framed(words(struct_pointer(0, 2, 1), 1, 4, loop)))


def test_a_chain_of_500_structs_is_not_followed() -> None:
    refused(decode_request, framed(words(*[struct_pointer(0, 0, 1)] * 500)))


def test_a_cycle_of_far_pointers_is_refused() -> None:
    far, double_far = 2, 2 | 4
    refused(decode_request, framed(words(far)))
    refused(decode_request, framed(words(double_far, double_far)))
