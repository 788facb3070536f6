"""Deletes many keys: those of a list (``delete_many``), or those with a prefix (``delete_prefix``)."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Final

from shardraft.kv.commands import ANY_REVISION, DELETE
from shardraft.requests import Consistency
from shardraft.shards.keyspace import LOCKS, RENEWAL_MARKER_SUFFIX, Partitioning, prefix_range
from shardraft_router.core.calls import WriteCall, detached
from shardraft_router.core.core import RouterCore
from shardraft_router.core.scans.ordered_pages import ScanOptions
from shardraft_router.core.scans.plans import plan_scan
from shardraft_router.core.tasks import Steps

_LEADING: Final = re.compile(b"(" + re.escape(LOCKS) + rb").*[0-9a-f]{32}", re.DOTALL)
_AFTER_NAME: Final = re.compile(rb"([^{}]*\{[^}]+\}.*" + re.escape(LOCKS) + rb")[0-9a-f]{32}", re.DOTALL)


def is_protected(key: bytes, prefix: bytes, partitioning: Partitioning) -> bool:
    """Returns whether ``delete_prefix`` must skip ``key``: a lock's key, unless ``prefix`` includes its ``.locks/``."""
    if LOCKS not in key:
        return False
    key = key.removesuffix(RENEWAL_MARKER_SUFFIX)
    match = _LEADING.fullmatch(key)
    if match is None and partitioning is Partitioning.RANGE:
        match = _AFTER_NAME.fullmatch(key)
    return match is not None and len(prefix) < match.end(1)


class Deletion:
    """Independent deletes that are sent together. ``count`` is the number of keys deleted so far."""

    def __init__(self, core: RouterCore) -> None:
        self.count = 0
        self.on_count: Callable[[int], None] | None = None
        self._count_before = 0
        """The value of ``count`` before ``_deletes`` were sent."""
        self._core = core
        self._deletes: list[WriteCall] = []

    @property
    def may_have_deleted(self) -> bool:
        return bool(self._deletes)

    def delete(self, keys: Sequence[bytes], deadline_us: int) -> Steps:
        """Delete ``keys``, and raise the first error."""
        step = self._core.limits.batch_operations_max
        for start in range(0, len(keys), step):
            part = keys[start : start + step]
            self._deletes = [self._core.write(DELETE, key, b"", ANY_REVISION, deadline_us) for key in part]
            self._count_before = self.count
            for call in self._deletes:
                yield call
                if call.error is not None:
                    raise detached(call.error)
            self._count_deleted()

    def _count_deleted(self) -> None:
        deleted = [call for call in self._deletes if call.done and call.error is None and call.revision]
        self.count = self._count_before + len(deleted)
        if self.on_count is not None:
            self.on_count(self.count)

    def close(self) -> None:
        """Cancel whatever is still in flight."""
        for call in self._deletes:
            self._core.cancel(call)
        self._count_deleted()  # Other shards may have carried out their deletes although one failed.


class PrefixDeletion(Deletion):
    """One call of ``delete_prefix``. The shard map must be known."""

    def __init__(self, core: RouterCore, prefix: bytes) -> None:
        shard_map = core.shard_map
        assert shard_map is not None
        super().__init__(core)
        self._prefix = prefix
        self._partitioning = shard_map.partitioning
        options = ScanOptions(Consistency.LINEARIZABLE, ordered=False, keys_only=True)
        self._scan = plan_scan(core, shard_map, prefix_range(prefix), options)

    def run(self, next_deadline_us: Callable[[], int]) -> Steps:
        """Delete all keys with the prefix, and raise the first error.

        Each page, and its deletes, get a new deadline.
        """
        while not self._scan.finished:
            deadline_us = next_deadline_us()
            while (page := self._scan.step(deadline_us)) is not None:
                yield page
            keys = [key for key, _ in self._scan.take() if not is_protected(key, self._prefix, self._partitioning)]
            if keys:
                yield from self.delete(keys, next_deadline_us())

    def close(self) -> None:
        self._scan.close()
        super().close()
