"""A scan at a cut that drains its pins, so that no amount of writing fails it. Exports and HTTP listings use it."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

from shardraft.shards.keyspace import KeyRange
from shardraft_router.core.arguments import Duration
from shardraft_router.core.cuts.read_cut import ShardStart
from shardraft_router.core.cuts.scans import CutScan
from shardraft_router.core.scans.cursors import Row
from shardraft_router.core.scans.ordered_pages import ScanOptions
from shardraft_router.scan import close_cursor, step
from shardraft_router.values import ReadPolicy, consistency_of

if TYPE_CHECKING:
    from shardraft_router.router import Router

EarlyRows: TypeAlias = dict[bytes, Row | None]
"""Keys that were written before the scan reached them, with their rows at the cut. None is an absent key."""


class DrainingScan:
    """An unordered scan of any size. The first early row of a key replaces whatever else the scan returns for it.

    With ``is_exact``, a watch can continue the scan. With ``saves_memory``, it holds back no rows and keeps at most one
    page of early rows, so it raises ``NotWhole`` if a slow consumer lets its pins overflow.
    """

    def __init__(
        self,
        router: Router,
        keys: KeyRange,
        policy: ReadPolicy,
        timeout_seconds: Duration | None = None,
        *,
        is_exact: bool = False,
        saves_memory: bool = False,
    ) -> None:
        self._driver = router._driver
        self._keys = keys
        self._options = ScanOptions(consistency_of(policy, router._core), ordered=False, drains_ahead=not saves_memory)
        self._timeout_seconds = timeout_seconds
        self._is_exact = is_exact
        self._early_rows: EarlyRows = {}
        self._cursor: CutScan | None = None

    async def is_supported(self) -> bool:
        """Returns whether the cluster's feature level has cuts."""
        await self._driver.await_map(self._driver.begin(self._timeout_seconds))
        return self._driver.core.uses_cuts

    def order_of(self, key: bytes) -> bytes:
        """Return the bytes by which the rows ascend. This needs an earlier ``read``."""
        assert self._cursor is not None, "the order depends on the shard map"
        return self._cursor.order_of(key)

    @property
    def is_finished(self) -> bool:
        return self._cursor is not None and self._cursor.finished

    @property
    def starts(self) -> list[ShardStart]:
        """Where a watch continues an exact scan that has finished."""
        assert self._cursor is not None
        return self._cursor.starts

    async def read(self) -> tuple[list[Row], EarlyRows]:
        """Return the next rows and early rows, both of which may be empty. The shard map must be known."""
        driver, timeout_seconds = self._driver, self._timeout_seconds
        deadline_us = driver.dispatcher.begin(timeout_seconds) or await driver.wait_for_slot(timeout_seconds)
        if self._cursor is None:
            core = driver.core
            assert core.shard_map is not None
            self._cursor = CutScan(
                core, core.shard_map, self._keys, self._options, None, self._is_exact, self._early_rows
            )
            self._cursor.holds_back = self._options.drains_ahead
        await step(driver, self._cursor, deadline_us)
        early_rows = self._early_rows.copy()
        self._early_rows.clear()
        return self._cursor.take_rows(), early_rows

    def close(self) -> None:
        if self._cursor is not None:
            close_cursor(self._driver, self._cursor)
