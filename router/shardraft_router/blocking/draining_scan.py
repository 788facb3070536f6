"""The twin of ``DrainingScan``, which ``shardraft export`` uses."""

from __future__ import annotations

from shardraft.shards.keyspace import prefix_range
from shardraft_router.blocking.twins import BlockingRouter
from shardraft_router.blocking.wrappers import Twin, blocking
from shardraft_router.core.limits import check_scan
from shardraft_router.draining_scan import DrainingScan
from shardraft_router.values import ReadPolicy


class BlockingDrainingScan(Twin[DrainingScan]):
    """The rows of a prefix at one cut. The caller must ``read`` steadily, because only that renews the pins."""

    def __init__(self, router: BlockingRouter, prefix: bytes, policy: ReadPolicy) -> None:
        check_scan(prefix, None, None, None)
        driver, inner = router._find()
        scan = driver.call(DrainingScan, inner, prefix_range(prefix), policy)
        super().__init__(router._opened, lambda: (driver, scan))
        self.order_of = scan.order_of

    is_supported = blocking(DrainingScan.is_supported)
    read = blocking(DrainingScan.read)

    @property
    def is_finished(self) -> bool:
        return self._find()[1].is_finished

    def close(self) -> None:
        driver, scan = self._find()

        async def close_now() -> None:
            scan.close()

        driver.finish(lambda: None, close_now)
