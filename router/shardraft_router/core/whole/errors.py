"""The errors of a read that could not be repaired."""

from __future__ import annotations

from shardraft.errors import DeadlineExceeded, ShardraftError, Unavailable


class HistoryLost(Unavailable):
    """A host no longer has the changes that would complete the transactions in a read, which must start again."""


def explained(error: ShardraftError) -> ShardraftError:
    """Return the error for a read that has failed after its first round."""
    if not isinstance(error, DeadlineExceeded):
        return error
    text = f"{error}. The keys changed during the read, which had to catch up: allow more time, or read fewer keys"
    longer = type(error)(text, shard=error.shard)
    longer.__cause__ = error.__cause__
    return longer
