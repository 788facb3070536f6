"""The story's data: batches of about 1 MB that cannot be compressed, and that a check can generate again."""

from __future__ import annotations

from random import Random

from shardraft_router.blocking import Router

BATCH_BYTES = 1_000_000
KEY_BYTES = 20
SMALL, MEDIUM, LARGE, HUGE = 230, 4_000, 50_000, 499_000


class StoryError(Exception):
    """The cluster has returned a wrong result, or has not finished a step."""


class Data:
    """What a cluster must hold. Small values come first and large ones next, which is the hardest order for merges."""

    def __init__(self, megabytes: int) -> None:
        self.batches = range(megabytes)
        self.versions: list[int | None] = [1] * megabytes
        """The version of each batch's values, or None if its keys are deleted."""

    def _value_bytes(self, batch: int) -> int:
        position = batch / len(self.batches)
        return SMALL if position < 0.4 else LARGE if position < 0.7 else (SMALL, MEDIUM, LARGE, HUGE)[batch % 4]

    def keys(self, batch: int) -> list[bytes]:
        random = Random(batch)
        count = BATCH_BYTES // (KEY_BYTES + self._value_bytes(batch))
        return [b"key/%016x" % random.getrandbits(64) for _ in range(count)]

    def pairs(self, batch: int) -> dict[bytes, bytes]:
        if self.versions[batch] is None:
            return {}
        random, size = Random(f"{batch}/{self.versions[batch]}"), self._value_bytes(batch)
        return {key: random.randbytes(size) for key in self.keys(batch)}

    def write(self, router: Router, batch: int, version: int | None) -> None:
        self.versions[batch] = version
        if version is None:
            router.delete_many(self.keys(batch), timeout_seconds=60)  # Each uncached key needs several disk reads.
        else:
            router.put_many(self.pairs(batch))

    def check(self, router: Router) -> None:
        """Read every key, including the deleted ones. Raises ``StoryError``."""
        for batch in self.batches:
            if router.get_many(self.keys(batch)) != self.pairs(batch):
                raise StoryError(f"batch {batch} has a wrong value")
