"""The counts of unfinished changes in the reply to a poll."""

import pytest

from shardraft.errors import ProtocolError
from shardraft.requests import ChangesReply, ChangesStatus, ShardChanges
from shardraft.wire.client import decode_reply, encode_reply
from tests.wire.test_formats import FORMATS, GOLDEN


def round_trip(*counts):
    pages = [ShardChanges(ChangesStatus.BEHIND, True, 1, 1, [b"k"], [b"v"], (1,), None, count) for count in counts]
    return tuple(page.unfinished for page in decode_reply(encode_reply(ChangesReply(1, tuple(pages)))).shards)


@pytest.mark.parametrize("counts", [(None, None), (0, None, 1)])
def test_a_count_of_zero_differs_from_none(counts):
    assert round_trip(*counts) == counts


def test_a_count_above_that_of_the_changes_is_malformed():
    with pytest.raises(ProtocolError):
        round_trip(2)


def test_the_reply_of_the_last_release_states_no_counts():
    form = FORMATS["reply_changes"]
    assert form.decode((GOLDEN / "older" / "reply_changes_0_10_0.bin").read_bytes()) == form.sample
