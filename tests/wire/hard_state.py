"""Writes a record that the product only reads, when it migrates an old log."""

from zlib import crc32

from shardraft.raft.ready import HardState
from shardraft.wire.stored import _CHECKSUM, _HARD_STATE, _HARD_STATE_BODY, FORMAT_VERSION


def encode_hard_state(hard_state: HardState) -> bytes:
    """Encode the 32-byte hard state record of the log format that predates segments.

    See docs/internals/storage.md, "The log".
    """
    body = _HARD_STATE_BODY.pack(
        FORMAT_VERSION, _HARD_STATE, 0, hard_state.current_term, hard_state.commit_index, hard_state.voted_for, 0
    )
    return _CHECKSUM.pack(crc32(body)) + body
