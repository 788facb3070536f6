"""Estimates whether the page cache has the rows of many keys, by reading a few of them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from shardraft.kv.commands import Stored
from shardraft.platform.memory_maps import major_faults
from shardraft.types import ShardId

KEYS_PER_SAMPLE: Final = 32
"""One in this many keys is read. So about as many uncached keys can go unnoticed, and fewer keys are not sampled."""
SAMPLED_BYTES_MAX: Final = 256 << 10
"""Sampling ends after this many bytes of values, because it runs on the main loop."""


class Residency:
    """Samples the keys that ``get`` reads. Only the main loop may use it."""

    def __init__(self, get: Callable[[ShardId, bytes], Stored | None]) -> None:
        self._get = get
        self._offset = 0
        """It changes for each sample, because a retry would otherwise find the keys that its first attempt read."""

    def is_cached(self, shard: ShardId, keys: Sequence[bytes]) -> bool:
        """See ``host.ports.Store.is_cached``."""
        if len(keys) < KEYS_PER_SAMPLE:
            return True
        self._offset = (self._offset + 1) % KEYS_PER_SAMPLE
        faults, bytes_left = major_faults(), SAMPLED_BYTES_MAX
        sample = keys[self._offset :: KEYS_PER_SAMPLE]
        # Large values end the sample early, and an earlier attempt of the write may have read just its first keys.
        for key in (sample[-1], *sample[:-1]):
            stored = self._get(shard, key)
            if major_faults() != faults:
                return False
            bytes_left -= 0 if stored is None else len(stored.value)
            if bytes_left <= 0:
                break
        return True
