"""What can be derived from a batch without reading any state."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

from shardraft.kv.commands import PUT, Batch, Outcome
from shardraft.octets.functions import is_all
from shardraft.shards.keyspace import KeyRange


def only_puts(batch: Batch, key_range: KeyRange) -> bool:
    """Whether all of ``batch`` is certain to be written, whatever the state is."""
    if batch.conditions or not is_all(batch.kinds, PUT):
        return False
    return key_range.holds_all(batch.keys)


@lru_cache(maxsize=256)
def all_written(count: int) -> bytes:
    """The outcomes of so many operations, if all were written."""
    # One object for all results of a size, because the session tables keep very many of them.
    return bytes([Outcome.WRITTEN]) * count


def select(batch: Batch, places: Sequence[int], atomic: bool = False, groups: Sequence[int] = ()) -> Batch:
    """The batch of only the operations at ``places``, each with the position it had when first sent."""
    return Batch(
        session=batch.session,
        sequence=batch.sequence,
        answered_below=batch.answered_below,
        opens_session=batch.opens_session,
        atomic=atomic,
        epoch=batch.epoch,
        groups=groups,
        kinds=bytes(batch.kinds[place] for place in places),
        keys=[batch.keys[place] for place in places],
        values=[batch.values[place] for place in places],
        conditions=[batch.conditions[place] for place in places] if batch.conditions else (),
        positions=[batch.positions[place] for place in places] if batch.positions else list(places),
    )
