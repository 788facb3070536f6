"""The outlines of pages and the waits of polls survive the wire, and malformed ones are refused."""

import pytest

from shardraft.errors import InvalidArgument, ProtocolError
from shardraft.requests import ChangesReply, ChangesRequest, ChangesStatus, PollProgress, ShardChanges, ShardCursor
from shardraft.requests.data import AWAITED_MAX, LogPosition, PageOutline, PagePart
from shardraft.wire.changes import decode_outline, encode_outline
from shardraft.wire.client import decode_reply, decode_request, encode_reply, encode_request
from tests.wire.samples import FORMATS
from tests.wire.test_formats import GOLDEN

TRANSACTION = (3, (2**62 << 8) + 7)
PART = PagePart(TRANSACTION, ((b"", 4), (b"\x02\x00", 2**62)), b"", 9, 11, 12)
OUTLINES = [
    None,
    PageOutline([], None),
    PageOutline([PART, PART], None),
    PageOutline([PART], LogPosition(b"\x01", 8, (TRANSACTION, (1, 256)))),
]


def poll_of(*cursors):
    return ChangesRequest(1, 2, [b"a"], 2, cursors, 10, 1_000, 3_000, wants_outlines=True)


def test_outlines_survive_replies_and_streamed_pages():
    pages = [ShardChanges(ChangesStatus.CURRENT, False, 9, 12, [b"k"], [b"v"], [11], outline=each) for each in OUTLINES]
    reply = decode_reply(encode_reply(ChangesReply(1, tuple(pages))))
    assert [page.outline for page in reply.shards] == OUTLINES
    streamed = [decode_reply(encode_reply(PollProgress(1, 0, (1,), page=page))) for page in pages]
    assert [each.page.outline for each in streamed] == OUTLINES


def test_waits_survive_a_poll():
    awaited = ((TRANSACTION, b"\x02\x00", 5),)
    poll = poll_of(ShardCursor(1, b"a", 1), ShardCursor(2, b"b", 2, awaited), ShardCursor(3, b"", 3, (), True))
    decoded = decode_request(encode_request(poll))
    assert (decoded.cursors, decoded.wants_outlines) == (poll.cursors, True)


def test_a_cursor_that_awaits_too_much_is_refused():
    poll = poll_of(ShardCursor(1, b"", 1, ((TRANSACTION, b"", 5),) * (AWAITED_MAX + 1)))
    with pytest.raises((ProtocolError, InvalidArgument)):
        decode_request(encode_request(poll))


def test_a_truncated_outline_is_refused():
    with pytest.raises(ValueError, match="truncated"):
        decode_outline(encode_outline(OUTLINES[-1])[:-1])


@pytest.mark.parametrize("name", ["request_changes", "reply_changes"])
def test_polls_and_replies_from_before_outlines_are_decoded(name):
    assert FORMATS[name].decode((GOLDEN / "older" / f"{name}_0_11_0.bin").read_bytes()) == FORMATS[name].sample
