"""The hand-written codec of progress reports agrees with the Cap'n Proto library."""

import struct

import attrs
import pytest

from shardraft.errors import ProtocolError
from shardraft.requests import (
    ChangesRequest,
    ChangesStatus,
    LockRequest,
    PollProgress,
    ShardChanges,
    ShardCursor,
)
from shardraft.wire.client import decode_reply, decode_request, encode_reply, encode_request
from shardraft.wire.progress import decode_progress
from shardraft.wire.schema import load, pack_numbers

REPORTS = [PollProgress(7, -9_000_000), PollProgress(1 << 40, 250, (3, 9), (40, 1 << 62), (41, 1 << 61))]


def by_library(progress, positions=None, first_segment_words=64):
    message = load("client").Reply.new_message(first_segment_words)
    message.requestId = progress.request_id
    body = message.init("progress")
    body.ageUs = progress.age_us
    if progress.shards:
        body.positions = positions or pack_numbers([*progress.shards, *progress.applied_indexes, *progress.revisions])
    return message.to_bytes()


@pytest.mark.parametrize("progress", REPORTS)
def test_both_codecs_agree(progress):
    assert encode_reply(progress) == by_library(progress)
    assert decode_progress(by_library(progress)) == progress
    segmented = by_library(progress, first_segment_words=1)
    assert decode_progress(segmented) is None
    assert decode_reply(segmented) == progress


def test_columns_of_different_lengths_are_refused():
    with pytest.raises(ProtocolError):
        decode_reply(by_library(REPORTS[1], bytes(32)))


def page_by_library(first_segment_words=64, **changes):
    message = load("client").Reply.new_message(first_segment_words)
    message.requestId = 7
    body = message.init("streamedPage")
    columns = {
        "head": struct.pack("<QQI", 40, 12, 3),
        "keys": [b"a", b"b", b"c"],
        "values": [b"1", b"", b""],
        "revisions": pack_numbers([9, 10, 11]),
        "deleted": bytes([0, 0, 1]),
    }
    for name, column in (columns | changes).items():
        setattr(body, name, column)
    return message.to_bytes()


def test_both_codecs_agree_on_a_streamed_page():
    page = ShardChanges(ChangesStatus.CURRENT, False, 40, 12, [b"a", b"b", b"c"], [b"1", b"", None], (9, 10, 11))
    progress = PollProgress(7, shards=(3,), page=page)
    assert encode_reply(progress) == page_by_library()
    assert decode_progress(page_by_library()) == progress
    assert decode_progress(page_by_library(1)) is None
    assert decode_reply(page_by_library(1)) == progress


@pytest.mark.parametrize("changes", [{"head": b"short"}, {"keys": [b"a"]}, {"revisions": bytes(23)}, {"deleted": b""}])
def test_a_malformed_streamed_page_is_refused(changes):
    with pytest.raises(ProtocolError):
        decode_reply(page_by_library(**changes))


def test_standing_requests_survive_the_wire():
    poll = decode_request(encode_request(ChangesRequest(1, 1, [], 2, (ShardCursor(1, b"", 0),), 9, 1, 3, (), 320, 31)))
    assert (poll.period_ms, poll.stand_periods) == (320, 31)
    assert not poll.awaits_proof
    assert not poll.streams
    assert decode_request(encode_request(attrs.evolve(poll, streams=True))).streams
    assert decode_request(encode_request(attrs.evolve(poll, awaits_proof=True))).awaits_proof
    assert decode_request(encode_request(LockRequest(1, 1, 1_000, b"p", b"", 0, True, 10))).stand_periods == 10
