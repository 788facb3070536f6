"""The hand-written codecs for reads agree with the Cap'n Proto library."""

from __future__ import annotations

import random
from typing import Any

import attrs
import pytest
from hypothesis import given

from shardraft.errors import ProtocolError
from shardraft.requests import ClientReply, ClientRequest, Consistency, ReadReply, ReadRequest
from shardraft.types import INTEGER_MAX
from shardraft.wire.client import decode_reply, decode_request, encode_reply, encode_request
from shardraft.wire.reads import decode_read_reply, decode_read_request
from shardraft.wire.schema import MALFORMED, data_list, load, open_message, pack_numbers, unpack_numbers
from tests.wire import strategies

SEGMENT_WORDS = 4096
FLIPS = 4_000
REQUEST = ReadRequest(7, 3, 9, 500, Consistency.STALE, [b"\0\1key", b"", b"\0\2longer key"])
REPLY = ReadReply(7, 12, None, 1, [b"value", None, b"12345678"], (5, 0, 6))


def request_of(request: ReadRequest) -> Any:
    """Build ``request`` with the Cap'n Proto library."""
    message = load("client").Request.new_message(SEGMENT_WORDS)
    message.requestId, message.shard = request.request_id, request.shard
    message.epoch, message.timeoutMs = request.epoch, request.timeout_ms
    read = message.init("read")
    read.consistency = int(request.consistency)
    read.ageUsMax, read.indexMin = request.age_us_max, request.index_min
    read.wantsTtls = request.wants_ttls
    message.continues, message.wantsSummary = request.continues, request.wants_summary
    message.wantsNeeds, message.isCheckedLater = request.wants_needs, request.is_checked_later
    read.keys = list(request.keys)
    return message


def reply_of(reply: ReadReply, *, revisions_first: bool = False) -> Any:
    message = load("client").Reply.new_message(SEGMENT_WORDS)
    message.requestId = reply.request_id
    read = message.init("read")
    read.appliedIndex, read.tier = reply.applied_index, reply.tier
    if reply.age_us is not None:
        read.ageUs = reply.age_us
    if revisions_first:
        read.revisions = pack_numbers([*reply.revisions, *reply.ttls_ms])
    read.values = [value or b"" for value in reply.values]
    if not revisions_first:
        read.revisions = pack_numbers([*reply.revisions, *reply.ttls_ms])
    return message


def read_request(frame: bytes) -> ClientRequest | None:
    """Decode with the Cap'n Proto library. Returns None unless the frame is a valid read with a known consistency."""
    try:
        message = open_message(load("client").Request, frame)
        if str(message.which()) != "read":
            return None
        consistency = message.read.consistency.raw
        keys = data_list(message.read.keys)
        read = message.read
        fields = (message.requestId, message.shard, message.epoch, message.timeoutMs)
        flags = (read.wantsTtls, message.continues, message.wantsSummary, message.wantsNeeds, message.isCheckedLater)
        return ReadRequest(*fields, Consistency(consistency), keys, read.ageUsMax, read.indexMin, *flags)
    except MALFORMED:
        return None


def read_reply(frame: bytes) -> ClientReply | None:
    try:
        message = open_message(load("client").Reply, frame)
        if str(message.which()) != "read" or message.read.hasSummary or message.read.hasNeeds:  # ``REPLY`` has neither.
            return None
        read = message.read
        revisions, values = unpack_numbers(read.revisions), data_list(read.values)
        found = [value if revision else None for value, revision in zip(values, revisions, strict=True)]
        age_us = None if read.ageUs == INTEGER_MAX else read.ageUs
        return ReadReply(message.requestId, read.appliedIndex, age_us, read.tier, found, revisions, (), read.contended)
    except MALFORMED:
        return None


@given(strategies.read_requests)
def test_a_request_is_written_as_the_library_writes_it(request: ReadRequest) -> None:
    assert encode_request(request) == request_of(request).to_bytes()
    assert decode_read_request(encode_request(request)) == request


@pytest.mark.heavy
@given(strategies.read_replies())
def test_a_reply_is_written_as_the_library_writes_it(reply: ReadReply) -> None:
    assert encode_reply(reply) == reply_of(reply).to_bytes()
    assert decode_read_reply(encode_reply(reply)) == reply
    assert decode_reply(reply_of(reply, revisions_first=True).to_bytes()) == reply


def test_another_layout_is_left_to_the_library() -> None:
    frame = reply_of(REPLY, revisions_first=True).to_bytes()
    assert frame != encode_reply(REPLY)
    assert decode_read_reply(frame) is None
    assert decode_reply(frame) == REPLY


def test_a_message_of_several_segments_is_left_to_the_library() -> None:
    message = load("client").Request.new_message(1)
    message.requestId, message.shard, message.epoch, message.timeoutMs = 7, 3, 9, 500
    read = message.init("read")
    read.consistency = int(Consistency.STALE)
    read.keys = list(REQUEST.keys)
    frame = message.to_bytes()
    assert frame[0] > 0
    assert decode_read_request(frame) is None
    assert decode_request(frame) == REQUEST


@pytest.mark.heavy
def test_the_fast_decoder_agrees_with_the_library_on_flipped_bits() -> None:
    chance = random.Random(1)
    agreed = 0
    for _ in range(FLIPS):
        for original, quick, slow, decode in (
            (encode_request(REQUEST), decode_read_request, read_request, decode_request),
            (encode_reply(REPLY), decode_read_reply, read_reply, decode_reply),
        ):
            damaged = bytearray(original)
            damaged[chance.randrange(len(damaged))] ^= 1 << chance.randrange(8)
            frame = bytes(damaged)
            found, expected = quick(frame), slow(frame)
            assert found is None or found == expected
            agreed += found is not None
            if expected is None:
                continue
            try:
                assert decode(frame) == expected
            except ProtocolError as error:
                raise AssertionError(f"the library reads {expected}") from error
    assert FLIPS // 2 < agreed < 2 * FLIPS


@pytest.mark.parametrize("wants_needs", [False, True])
def test_a_read_that_is_checked_later_is_encoded_as_by_the_library(wants_needs: bool) -> None:
    request = attrs.evolve(REQUEST, wants_needs=wants_needs, is_checked_later=True)
    frame = encode_request(request)
    assert frame == request_of(request).to_bytes()
    assert decode_read_request(frame) == read_request(frame) == request
