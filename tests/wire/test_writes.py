"""The hand-written codecs for writes, batches and frames between hosts agree with the Cap'n Proto library."""

from __future__ import annotations

import random
import struct
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given

from shardraft.errors import InvalidArgument, ProtocolError
from shardraft.kv.commands import DELETE, PUT, Batch, BatchResult
from shardraft.learner.messages import ChildHello, ParentHello, Referral
from shardraft.octets.functions import take_columns
from shardraft.octets.plain import IN_BYTES, ITEMS_MAX, OF_POINTERS
from shardraft.raft.entry import EntryKind, encode_entry
from shardraft.raft.messages import AppendEntries, AppendEntriesReply
from shardraft.requests import WriteReply, WriteRequest
from shardraft.wire import batch as batches
from shardraft.wire import peer
from shardraft.wire.client import CapnpBatchCodec, decode_reply, decode_request, encode_reply, encode_request
from shardraft.wire.columns import FrameContents, read_frame
from shardraft.wire.peer import decode_peer_frame, encode_peer_frame
from shardraft.wire.schema import MALFORMED, load, open_message, pack_numbers, pack_positions, unpack_numbers
from shardraft.wire.words import (
    Layout,
    LibraryReader,
    LibraryWriter,
    OtherLayout,
    QuickReader,
    QuickWriter,
    layout_of,
)
from shardraft.wire.writes import decode_write_reply, decode_write_request
from tests.wire import strategies

SEGMENT_WORDS = 4096
FLIPS = 4_000
CODEC = CapnpBatchCodec()
BATCH = Batch(b"s" * 16, 3, 2, True, False, 9, bytes((PUT, DELETE)), [b"key", b"12345678"], [b"value", b""], (5, 6))
REQUEST = WriteRequest(7, 3, 9, 500, CODEC.encode_batch(BATCH))
REPLY = WriteReply(7, BatchResult(12, b"\1\2\3"))
REPLY_WITH_NUMBERS = WriteReply(7, BatchResult(12, b"\1\10", (5,), (12, 40)))
REPLY_WITH_PARTS = WriteReply(7, BatchResult(12, b"\1\1", (), (12, 40), (1, 9, 2, 30)), 10)
MESSAGES = (
    AppendEntries(7, 1, 1, 2, 0, 0, 0, (encode_entry(7, 1, 1, EntryKind.BATCH, 5, b"payload"),)),
    AppendEntriesReply(7, 1, 1, 2, True, 4, 0, 0),
    AppendEntries(8, 1, 1, 2, 0, 0, 0, ()),
)


def request_of(request: WriteRequest) -> bytes:
    """Encode ``request`` with the Cap'n Proto library."""
    message = load("client").Request.new_message(SEGMENT_WORDS)
    message.requestId, message.shard = request.request_id, request.shard
    message.epoch, message.timeoutMs = request.epoch, request.timeout_ms
    message.write = request.payload
    message.continues = request.continues
    framed: bytes = message.to_bytes()
    return framed


def reply_of(reply: WriteReply) -> bytes:
    message = load("client").Reply.new_message(SEGMENT_WORDS)
    message.requestId = reply.request_id
    write = message.init("write")
    write.index = reply.index
    write.firstRevision, write.outcomes = reply.result.first_revision, reply.result.outcomes
    if reply.result.found_revisions:
        write.foundRevisions = pack_numbers(reply.result.found_revisions)
    if reply.result.revisions:
        write.revisions = pack_numbers(reply.result.revisions)
    if reply.result.part_indexes:
        write.partIndexes = pack_numbers(reply.result.part_indexes)
    framed: bytes = message.to_bytes()
    return framed


def batch_of(batch: Batch, *, head_last: bool = False) -> bytes:
    message = load("client").Batch.new_message(SEGMENT_WORDS)
    flags = batch.opens_session | batch.atomic << 1 | bool(batch.conditions) << 2 | bool(batch.positions) << 3
    if batch.conditions:
        message.conditions = pack_numbers(batch.conditions)
    if batch.positions:
        message.positions = pack_positions(batch.positions)
    numbers = (batch.sequence, batch.answered_below, batch.epoch)
    head = batch.session + b"".join(number.to_bytes(8, "little") for number in numbers) + bytes((flags,)) + batch.kinds
    if not head_last:
        message.head = head
    message.keys, message.values = batch.keys, batch.values
    if head_last:
        message.head = head
    framed: bytes = message.to_bytes()
    return framed


def slow_request(frame: bytes) -> Any:
    """Decode with the Cap'n Proto library. Returns None if the request is not a write."""
    message = open_message(load("client").Request, frame)
    if str(message.which()) != "write":
        return None
    return WriteRequest(
        message.requestId, message.shard, message.epoch, message.timeoutMs, message.write, message.continues
    )


def slow_reply(frame: bytes) -> Any:
    message = open_message(load("client").Reply, frame)
    if str(message.which()) != "write":
        return None
    write = message.write
    found, revisions = unpack_numbers(write.foundRevisions), unpack_numbers(write.revisions)
    if len(found) > len(write.outcomes) or (revisions and len(revisions) != len(write.outcomes)):
        return None
    result = BatchResult(write.firstRevision, write.outcomes, found, revisions, unpack_numbers(write.partIndexes))
    if len(result.part_indexes) % 2:
        return None
    return WriteReply(message.requestId, result, write.index)


def validated(batch: Batch | None) -> Batch | None:
    if batch is not None and batches._validation_error(batch):
        raise InvalidArgument("its columns do not fit")
    return batch


def slow_batch(frame: bytes) -> Any:
    return validated(batches._read(batches._columns_of(frame)))


def quick_batch(frame: bytes) -> Any:
    columns = take_columns(frame, batches._LAYOUT.kinds)
    return None if columns is None else validated(batches._read(columns))


def slow_messages(frame: bytes) -> Any:
    return read_frame(LibraryReader(open_message(load("peer").PeerFrame, frame)), peer._PEER_BY_NUMBER)


def quick_messages(frame: bytes) -> Any:
    return peer._decode_quickly(peer._PEER_FORM, peer._PEER_BY_NUMBER, frame)


@given(strategies.write_requests)
def test_a_request_is_written_as_the_library_writes_it(request: WriteRequest) -> None:
    assert encode_request(request) == request_of(request)
    assert decode_write_request(encode_request(request)) == request


@pytest.mark.heavy
@given(strategies.write_replies)
def test_a_reply_is_written_as_the_library_reads_it(reply: WriteReply) -> None:
    assert slow_reply(encode_reply(reply)) == reply == decode_reply(reply_of(reply))
    assert decode_reply(encode_reply(reply)) == reply
    assert decode_write_reply(encode_reply(reply)) == reply


@pytest.mark.heavy
@given(strategies.batches())
def test_a_batch_is_written_as_the_library_writes_it(batch: Batch) -> None:
    encoded = CODEC.encode_batch(batch)
    assert encoded == batch_of(batch)
    assert quick_batch(encoded) == slow_batch(encoded) == batch


@pytest.mark.heavy
@given(strategies.peer_messages)
def test_a_frame_is_written_as_the_library_writes_it(messages: tuple[Any, ...]) -> None:
    by_library = LibraryWriter(load("peer").PeerFrame.new_message(SEGMENT_WORDS))
    contents = FrameContents()
    for message in messages:
        kind = peer.PEER_KINDS[type(message)]
        contents.add(kind, message, kind.payloads_of(message), 0)
    frame = encode_peer_frame(messages)
    assert frame == (contents.fill(by_library) if messages else b"")
    if messages:
        assert quick_messages(frame) == slow_messages(frame) == messages


@given(strategies.link_messages)
@pytest.mark.heavy
def test_a_link_frame_uses_the_fast_decoder_unless_it_has_a_hello_or_referral(messages: tuple[Any, ...]) -> None:
    if not messages:
        return
    found = peer._decode_quickly(peer._LINK_FORM, peer._LINK_BY_NUMBER, peer.encode_link_frame(messages))
    slow = any(isinstance(message, ChildHello | ParentHello | Referral) for message in messages)
    assert found == (None if slow else messages)


def test_the_fast_decoder_accepts_fields_in_another_order() -> None:
    frame = batch_of(BATCH, head_last=True)
    assert frame != CODEC.encode_batch(BATCH)
    assert quick_batch(frame) == BATCH


def test_the_fast_decoder_ignores_fields_from_a_newer_version() -> None:
    layout = layout_of(load("client").Batch)
    pointer_indexes = {**layout.pointer_indexes, "later": len(layout.kinds) + 1}
    later = QuickWriter(Layout(layout.kinds + bytes((IN_BYTES, IN_BYTES)), pointer_indexes))
    later.put_data("later", b"what we do not know")
    later.put_data("head", batches._HEAD.pack(BATCH.session, 3, 2, 9, 0) + bytes((PUT,)))
    later.put_items("keys", [b"key"])
    later.put_items("values", [b"value"])
    found = quick_batch(later.framed())
    assert found is not None
    assert (found.keys, found.values, found.conditions) == ([b"key"], [b"value"], ())


def test_fields_that_an_older_version_lacks_are_read_as_empty() -> None:
    earlier = Layout(bytes((IN_BYTES,)), {"first": 0})
    later = Layout(bytes((IN_BYTES, OF_POINTERS, IN_BYTES)), {"first": 0, "second": 1, "third": 2})
    reader = QuickReader(later, QuickWriter(earlier).framed())
    assert (reader.data("first"), reader.items("second"), reader.data("third")) == (b"", [], b"")


@pytest.mark.parametrize("segment_words", [1, 2, 8])
def test_a_message_of_several_segments_is_left_to_the_library(segment_words: int) -> None:
    message = load("client").Batch.new_message(segment_words)
    head = batches._HEAD.pack(BATCH.session, 3, 2, 9, 0) + bytes((PUT,))
    message.head, message.keys, message.values = head, [b"key"], [b"value" * 100]
    frame = message.to_bytes()
    assert frame[0] > 0
    assert quick_batch(frame) is None
    assert CODEC.decode_batch(frame).values == [b"value" * 100]


def test_fields_that_together_are_larger_than_their_message_are_left_to_the_library() -> None:
    layout = Layout(bytes((IN_BYTES, IN_BYTES)), {"first": 0, "second": 1})
    writer = QuickWriter(layout)
    writer.put_data("first", bytes(1000))
    message = bytearray(writer.framed())
    offset, target = struct.unpack_from("<iI", message, 16)
    # Make the second field point to the first field's data.
    struct.pack_into("<iI", message, 24, offset - (1 << 2), target)
    with pytest.raises(OtherLayout):
        QuickReader(layout, bytes(message))


def test_a_list_above_the_item_limit_is_left_to_the_library() -> None:
    layout = Layout(bytes((OF_POINTERS,)), {"items": 0})
    for count, items_max in ((3, 3), (ITEMS_MAX, ITEMS_MAX)):
        writer = QuickWriter(layout)
        writer.put_items("items", [b""] * count)
        assert QuickReader(layout, writer.framed()).items("items", items_max) == [b""] * count
    for count, items_max in ((4, 3), (ITEMS_MAX + 1, ITEMS_MAX + 1)):
        writer = QuickWriter(layout)
        writer.put_items("items", [b""] * count)
        with pytest.raises(OtherLayout):
            QuickReader(layout, writer.framed()).items("items", items_max)


def test_layout_of_rejects_a_struct_with_a_data_section() -> None:
    with pytest.raises(AssertionError, match="only pointer fields"):
        layout_of(load("client").Request)


FORMS: list[tuple[bytes, Callable[[bytes], Any], Callable[[bytes], Any], Callable[[bytes], Any]]] = [
    (encode_request(REQUEST), decode_write_request, slow_request, decode_request),
    (encode_reply(REPLY), decode_write_reply, slow_reply, decode_reply),
    (encode_reply(REPLY_WITH_NUMBERS), decode_write_reply, slow_reply, decode_reply),
    (encode_reply(REPLY_WITH_PARTS), decode_write_reply, slow_reply, decode_reply),
    (CODEC.encode_batch(BATCH), quick_batch, slow_batch, CODEC.decode_batch),
    (encode_peer_frame(MESSAGES), quick_messages, slow_messages, decode_peer_frame),
]


def outcome(read: Callable[[bytes], Any], frame: bytes) -> Any:
    """Return the decoded value, or "refused" if decoding raises an expected error."""
    try:
        return read(frame)
    except (*MALFORMED, ProtocolError, InvalidArgument):
        return "refused"


def damage(original: bytes, chance: random.Random) -> bytes:
    """Flip a bit, or change a pointer's offset, length or element type, or redirect it to another pointer's target."""
    damaged = bytearray(original)
    if chance.random() < 0.5:
        damaged[chance.randrange(len(damaged))] ^= 1 << chance.randrange(8)
        return bytes(damaged)
    words = len(damaged) // 8
    word, other = chance.randrange(1, words), chance.randrange(1, words)
    offset, target = struct.unpack_from("<iI", damaged, 8 * word)
    offset >>= 2
    match chance.randrange(5):
        case 0:
            offset = chance.randrange(-word - 1, words)
        case 1:
            offset += chance.choice((-1, 1))
        case 2:
            target = chance.choice((0, 1, 7, 8, 8 * words, 65_536, 2**29 - 1)) << 3 | target & 7
        case 3:
            target = target & ~7 | chance.randrange(8)
        case _:
            their_offset, target = struct.unpack_from("<iI", damaged, 8 * other)
            offset = other + (their_offset >> 2) - word
    offset = max(-(2**29), min(2**29 - 1, offset))
    struct.pack_into("<iI", damaged, 8 * word, offset << 2 | 1, target)
    return bytes(damaged)


@pytest.mark.parametrize("place", range(len(FORMS)))
@pytest.mark.sweep
def test_the_fast_decoder_agrees_with_the_library_on_damaged_messages(place: int) -> None:
    original, quick, slow, decode = FORMS[place]
    chance, agreed = random.Random(place), 0
    for _ in range(FLIPS):
        frame = original
        for _ in range(chance.choice((1, 1, 2))):
            frame = damage(frame, chance)
        found, expected = outcome(quick, frame), outcome(slow, frame)
        assert found is None or found == expected
        agreed += found is not None
        if expected is not None:
            assert outcome(decode, frame) == expected
    assert FLIPS // 10 < agreed < FLIPS
