"""Helpers for batches that do not read the shard's keys."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

from shardraft.kv.commands import PUT, Batch, Outcome
from shardraft.octets.functions import is_all
from shardraft.shards.keyspace import KeyRange


def only_puts(batch: Batch, key_range: KeyRange) -> bool:
    """Returns whether ``batch`` has only unconditional plain puts in ``key_range``, which succeed in any state."""
    if batch.conditions or not is_all(batch.kinds, PUT):
        return False
    return key_range.holds_all(batch.keys)


@lru_cache(maxsize=256)
def all_written(count: int) -> bytes:
    """Return the ``outcomes`` of a batch of ``count`` operations that were all written."""
    # Cached so that results of one size share an object: session tables store very many of them.
    return bytes([Outcome.WRITTEN]) * count


def select(batch: Batch, indexes: Sequence[int], atomic: bool = False, groups: Sequence[int] = ()) -> Batch:
    """Return a batch of the operations at ``indexes``.

    Each operation retains its position in the original batch, by which the session recognizes a retry of it.
    """
    return Batch(
        session=batch.session,
        sequence=batch.sequence,
        answered_below=batch.answered_below,
        opens_session=batch.opens_session,
        atomic=atomic,
        epoch=batch.epoch,
        groups=groups,
        kinds=bytes(batch.kinds[index] for index in indexes),
        keys=[batch.keys[index] for index in indexes],
        values=[batch.values[index] for index in indexes],
        conditions=[batch.conditions[index] for index in indexes] if batch.conditions else (),
        positions=[batch.positions[index] for index in indexes] if batch.positions else list(indexes),
    )
