"""The hand-written codecs of ordered scans agree with the Cap'n Proto library."""

from __future__ import annotations

import attrs
import pytest

from shardraft.errors import NotLeader, ProtocolError, UnknownRequest
from shardraft.requests import ScanPartResult
from shardraft.wire.client import decode_reply, decode_request, encode_reply, encode_request
from shardraft.wire.scans import (
    decode_ordered_scan_reply,
    decode_ordered_scan_request,
    read_ordered_scan_reply,
    read_ordered_scan_request,
)
from shardraft.wire.schema import load, open_message
from tests.wire.samples import REPLIES, REQUESTS

REQUEST, REPLY = REQUESTS["ordered_scan"], REPLIES["ordered_scan"]


def test_the_fast_decoders_and_the_library_read_the_same():
    frame = encode_request(REQUEST)
    message = open_message(load("client").Request, frame)
    assert decode_ordered_scan_request(frame) == read_ordered_scan_request(message.requestId, message) == REQUEST
    frame = encode_reply(REPLY)
    message = open_message(load("client").Reply, frame)
    assert decode_ordered_scan_reply(frame) == read_ordered_scan_reply(message.requestId, message.orderedScan) == REPLY


def test_each_refused_part_has_its_own_error():
    parts = [
        ScanPartResult(0, None, NotLeader(leader=3, shard=7)),
        REPLY.parts[0],
        ScanPartResult(0, None, NotLeader()),
    ]
    first, second, third = decode_reply(encode_reply(attrs.evolve(REPLY, parts=parts))).parts
    assert (first.error.leader, first.error.shard, second, third.error.leader) == (3, 7, REPLY.parts[0], 0)


def with_field(root, frame, name, value):
    message = open_message(root, frame).as_builder()
    setattr(message.orderedScan, name, value)
    return message.to_bytes()


def test_an_unknown_option_is_refused_instead_of_ignored():
    with pytest.raises(UnknownRequest):
        decode_request(with_field(load("client").Request, encode_request(REQUEST), "head", b"\1\0\0\0\x20"))


@pytest.mark.parametrize(("name", "value"), [("values", [b""]), ("revisions", b""), ("parts", b"\1" * 17)])
def test_a_reply_whose_columns_do_not_match_is_malformed(name, value):
    with pytest.raises(ProtocolError):
        decode_reply(with_field(load("client").Reply, encode_reply(REPLY), name, value))
