"""The directory of learners in the messages that carry it."""

import pytest

from shardraft.requests import MapReply
from shardraft.shards.directory import Directory, DirectoryEntry
from shardraft.wire.directory import decode_directory, encode_directory
from shardraft.wire.replies import decode_reply, encode_reply
from shardraft.wire.schema import MALFORMED
from tests.wire.samples import SHARD_MAP

ENTRIES = (DirectoryEntry(101, "learner:5101", 1), DirectoryEntry(1102, "[::1]:5103", 2, parts=2))


@pytest.mark.parametrize(
    "directory", [None, Directory(()), Directory(ENTRIES, is_sample=True), Directory(ENTRIES, is_outdated=True)]
)
def test_a_map_reply_carries_the_directory(directory):
    reply = MapReply(4, SHARD_MAP, (), directory=directory)
    assert decode_reply(encode_reply(reply)) == reply


def test_a_truncated_entry_is_malformed():
    data = encode_directory(Directory(ENTRIES[:1]))
    for length in range(2, len(data)):
        with pytest.raises(MALFORMED):
            decode_directory(data[:length])
