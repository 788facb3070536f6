"""Lists the keys of a watch at a cut, a page at a time and each key once. The HTTP gateway uses it."""

from __future__ import annotations

from heapq import heappop, heappush

from shardraft.shards.keyspace import KeyRange
from shardraft_router.core.arguments import Duration
from shardraft_router.core.scans.cursors import span_of
from shardraft_router.core.watches.positions import UNWATCHED, encode_progress, position_of, progress_after
from shardraft_router.draining_scan import DrainingScan
from shardraft_router.router import Router
from shardraft_router.runtime.paged_listing import ListedKey
from shardraft_router.values import ReadPolicy


class WholeListing:
    """One listing, in no order. Call ``read`` until it ``is_finished``, and then ``close``.

    Unless it ``is_exact``, it pins no plain writes, and so has no ``token``.
    """

    def __init__(
        self, router: Router, keys: KeyRange, policy: ReadPolicy, timeout_seconds: Duration | None, is_exact: bool
    ) -> None:
        self._core = router._core
        self._keys = keys
        self._scan = DrainingScan(router, keys, policy, timeout_seconds, is_exact=is_exact, saves_memory=True)
        self._position = b""
        """The position of the last row in the scan's order."""
        self._early: set[bytes] = set()
        """The keys beyond ``_position`` that were listed early, or are absent at the cut."""
        self._early_by_position: list[tuple[bytes, bytes]] = []

    async def is_supported(self) -> bool:
        return await self._scan.is_supported()

    @property
    def is_finished(self) -> bool:
        return self._scan.is_finished

    def token(self, cluster_id: bytes) -> str:
        """Return the token from which a watch continues the finished listing."""
        shard_map = self._core.shard_map
        assert shard_map is not None
        span = span_of(shard_map, self._keys)[0]
        starts = [(span.overlap(start.key_range), start) for start in self._scan.starts]
        position = position_of([(keys, start.revision) for keys, start in starts if not keys.is_empty()], UNWATCHED)
        progress = progress_after(
            position, [(keys, first, last) for keys, start in starts for first, last in start.parts]
        )
        return encode_progress(cluster_id, self._keys, progress)

    async def read(self) -> list[ListedKey]:
        """Return the next keys, if any."""
        rows, early_rows = await self._scan.read()
        order_of, listed = self._scan.order_of, list[ListedKey]()
        # A host forgets a pinned row only after the scan has returned it as an early row. So earlier pages are right.
        for key, row in early_rows.items():
            if key not in self._early and (position := order_of(key)) > self._position:
                self._early.add(key)
                heappush(self._early_by_position, (position, key))
                if row is not None:
                    listed.append(row[:3])
        listed += [row[:3] for row in rows if row[0] not in self._early]
        if rows:
            self._position = order_of(rows[-1][0])
        while self._early_by_position and self._early_by_position[0][0] <= self._position:
            self._early.remove(heappop(self._early_by_position)[1])
        return listed

    def close(self) -> None:
        self._scan.close()
