"""Re-exports ``WatchPosition``, which pickles of version 0.2.0 refer to by this module's name."""

from shardraft_router.core.watches.positions import WatchPosition as WatchPosition
