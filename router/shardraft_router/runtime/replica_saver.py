"""Keeps the cache file of an in-memory replica up to date, in the background."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Final

from shardraft.errors import Unavailable
from shardraft_router.core.watches.local_replica import LocalReplica
from shardraft_router.runtime.dispatcher import now_us
from shardraft_router.runtime.driver import Driver
from shardraft_router.runtime.replica_cache import CachedState, CacheFile

SAVE_INTERVAL_US: Final = 1_000_000
"""The shortest pause between two saves."""
_PAUSE_PER_SAVE: Final = 10
"""A pause is at least this many times as long as the save before it, which limits the cost of a large, busy replica."""


class ReplicaSaver:
    """Saves one ``LocalReplica`` after it has changed. A failure is reported once, and never affects reads."""

    def __init__(self, driver: Driver, local: LocalReplica, file: CacheFile) -> None:
        self.file = file
        self._driver = driver
        self._local = local
        self._store, self._shards = local.store, local.shards
        """The replica's data as of its last change. Closing replaces the replica's references, but not these."""
        self._serial = self._saved_serial = 0
        """The number of changes so far, and the number of those that the file has."""
        self._is_foreign = False
        self._is_running = self._has_failed = False
        self._closed = driver.signal()
        driver.savers.add(self)

    def changed(self) -> None:
        """Schedule a save of the replica, which must be loaded."""
        self._store, self._shards, self._is_foreign = self._local.store, self._local.shards, False
        self._schedule()

    def discard(self) -> None:
        """Schedule the deletion of the file, because it came from another cluster."""
        self._is_foreign = True
        self._schedule()

    def close(self) -> None:
        """Save the last changes and free the data. This blocks, because a closing router runs no background work."""
        self._driver.savers.discard(self)
        self._closed.set()
        self.save_now()
        self._saved_serial, self._store, self._shards = self._serial, self._local.store, self._local.shards

    def save_now(self) -> None:
        """Save the changes so far, in the calling thread."""
        if self._saved_serial < self._serial and self._local.error is None:
            self._report(self._serial, self._write(self._state(), self._serial))

    async def save(self) -> None:
        """Save the changes so far, in another thread."""
        if self._saved_serial < (serial := self._serial):
            self._report(serial, await self._driver.run_blocking(partial(self._write, self._state(), serial)))

    def _schedule(self) -> None:
        self._serial += 1
        if not self._is_running:
            self._is_running = True
            self._driver.spawn(self._run)

    async def _run(self) -> None:
        with suppress(Unavailable):  # The router was closed.
            while self._saved_serial < self._serial and not self._local.is_closed:
                started_us = now_us()
                await self.save()
                pause_us = max(SAVE_INTERVAL_US, _PAUSE_PER_SAVE * (now_us() - started_us))
                await self._driver.wait_until(self._closed, now_us() + pause_us)
        self._is_running = False

    def _state(self) -> CachedState | None:
        if self._is_foreign:
            return None
        store = self._store
        return CachedState.copy_of(self._driver.core, store.values, self._shards.values(), store.size_bytes)

    def _write(self, state: CachedState | None, serial: int) -> OSError | None:
        try:
            self.file.save(state, serial)
        except OSError as error:
            return error
        return None

    def _report(self, serial: int, error: object) -> None:
        if error is None:
            self._saved_serial = max(self._saved_serial, serial)
        elif not self._has_failed:
            self._driver.warn(f"{self._local.label} cannot save its cache file {str(self.file.path)!r}: {error}")
        self._has_failed = error is not None
