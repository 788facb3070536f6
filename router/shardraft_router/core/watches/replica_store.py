"""The data of an in-memory replica: what readers see, and changes that are staged until they form a complete state."""

from __future__ import annotations

from typing import Final

from shardraft.shards.keyspace import KeyRange
from shardraft.shards.lineage import NUMBERS_GAP
from shardraft.shards.shard_map import Shard
from shardraft.types import NEVER_US, Index, Revision
from shardraft_router.core.calls import UNPROVED_US
from shardraft_router.core.watches.sorted_keys import SortedKeys

KEY_OVERHEAD_BYTES: Final = 200
"""The approximate memory that a key takes in addition to its own bytes and its value's."""
_NO_TOKENS: Final = NEVER_US


class ReplicaShard:
    """One shard's part of a replica. Readers see the shard's state at the log index ``index``.

    In a replica that uses cuts, they may also see later changes.
    """

    def __init__(self, shard: Shard, span: KeyRange) -> None:
        self.shard = shard.shard
        self.key_range = shard.key_range
        self.span = span.overlap(shard.key_range)
        self.is_loaded = False
        self.revisions: dict[bytes, Revision] = {}
        self.index: Index = 0
        self.tier = 0
        self.as_of_us = UNPROVED_US
        """The published state has every write that was acknowledged before this time."""
        self.token_index_min: Index = _NO_TOKENS
        """The lowest index of a causal token that reads from memory may satisfy.

        A token with a lower index may predate a forced recovery, so only a host can validate it.
        """
        self.staged: dict[bytes, tuple[bytes | None, Revision]] = {}
        self.staged_index: Index = 0
        """The highest applied index of any host that supplied data for this shard.

        Staged changes become visible to readers only once they are complete up to this index.
        """
        self.staged_as_of_us = UNPROVED_US
        self.position: Revision | None = None
        """The revision after which to poll for changes; None while the shard is being scanned."""
        self.is_inherited = False
        """Whether the data that readers see came from an ancestor shard, and may predate the split.

        Such data cannot satisfy causal tokens, which assume that a child shard has everything up to the split.
        """
        self.is_staged_inherited = False
        """The value that ``is_inherited`` gets when the staged changes are published."""

    def part_for(self, shard: Shard, span: KeyRange) -> ReplicaShard:
        """Return a new ``ReplicaShard`` for ``shard``, one of the shards into which this shard was split.

        It has this shard's index and freshness, but no keys yet.
        """
        part = ReplicaShard(shard, span)
        part.is_loaded, part.tier, part.token_index_min = self.is_loaded, self.tier, self.token_index_min
        part.index = part.staged_index = self.index
        part.as_of_us = part.staged_as_of_us = self.as_of_us
        part.is_inherited = self.is_inherited or shard.shard != self.shard
        # If changes are still staged, they may mix pages from before and after the split. Clear the position in that
        # case, so that the new shard is scanned again.
        part.position = None if self.staged or self.staged_index != self.index else self.position
        return part


class ReplicaStore:
    """The keys and values of an in-memory replica.

    The values of all shards share one dictionary, so that most reads need not look up the key's shard.
    """

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}
        self.order = SortedKeys()
        self.size_bytes = 0
        self.staged_bytes = 0

    def begin_load(self, shard: ReplicaShard) -> None:
        """Stage the deletion of every key. The scan then stages those that still exist."""
        self.discard_staged(shard)
        shard.staged = dict.fromkeys(shard.revisions, (None, 0))
        shard.staged_index, shard.staged_as_of_us = shard.index, shard.as_of_us
        shard.token_index_min = _NO_TOKENS

    def stage(self, shard: ReplicaShard, key: bytes, value: bytes | None, revision: Revision) -> None:
        if key in shard.staged:
            self.staged_bytes -= _size_of(key, shard.staged.pop(key)[0])
        if value is not None or key in shard.revisions:
            shard.staged[key] = (value, revision)
            self.staged_bytes += _size_of(key, value)

    def publish(self, shard: ReplicaShard) -> bool:
        """Make the staged changes visible. Returns whether any key changed, which a reload need not cause."""
        values, has_changed = self.values, False
        for key, (value, revision) in shard.staged.items():
            former = values.get(key)
            has_changed = has_changed or shard.revisions.get(key) != revision or former != value
            self.size_bytes += _size_of(key, value) - _size_of(key, former)
            if value is None or former is None:
                self.order.record(key, former is None)
            if value is None:
                del values[key], shard.revisions[key]
            else:
                values[key], shard.revisions[key] = value, revision
        self.discard_staged(shard)
        shard.index, shard.as_of_us, shard.is_loaded = shard.staged_index, shard.staged_as_of_us, True
        shard.is_inherited = shard.is_staged_inherited
        # A forced recovery makes indexes jump above ``NUMBERS_GAP``, so a shard below it has never been recovered.
        shard.token_index_min = min(shard.token_index_min, 0 if shard.index < NUMBERS_GAP else shard.index)
        return has_changed

    def discard_staged(self, shard: ReplicaShard) -> None:
        for key, (value, _) in shard.staged.items():
            self.staged_bytes -= _size_of(key, value)
        shard.staged = {}


def _size_of(key: bytes, value: bytes | None) -> int:
    return 0 if value is None else KEY_OVERHEAD_BYTES + len(key) + len(value)
