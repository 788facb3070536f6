"""Decides when reads have skipped so many dead rows that removing those rows is cheaper.

A *dead row* is a deletion, or a record that a newer one shadows. A consumer of a queue lists its first key, deletes it,
and lists again, so each list skips more of them. A flush removes them from the write buffers, and a merge from the
runs. Either starts early once reads have wasted about as much work as it takes (docs/internals/storage.md, "Deleted
keys").

Every read of a range counts, including the range checks of transactions on followers and learners. In the key index,
reads estimate the overwritten keys from a sample, and count only those that several runs have. A scan by slots also
counts each slot that it searches in several runs, so it can cause a merge without any deletion.
"""

from __future__ import annotations

from typing import Final

DEAD_ROWS_MIN: Final = 8192
"""Reads must skip this many rows to justify the fixed cost of a flush or merge, which is mostly its syncs."""
DEAD_ROW_BYTES: Final = 256
"""Each further skipped row justifies flushing or merging this many bytes."""


class DeadRows:
    """Counts the dead rows that reads have skipped in a host's write buffers, or in its runs.

    A row counts each time that it is skipped. The count differs between replicas, so it must affect only timing.
    """

    def __init__(self) -> None:
        self.skipped = 0

    def justify(self, size_bytes: int) -> bool:
        """Returns whether the skipped rows justify flushing or merging ``size_bytes``."""
        return self.skipped >= DEAD_ROWS_MIN + size_bytes // DEAD_ROW_BYTES
