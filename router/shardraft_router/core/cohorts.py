"""Re-exports classes that pickles of version 0.2.0 refer to by this module's name."""

from shardraft_router.core.watches.cohorts import Change as Change
from shardraft_router.core.watches.cohorts import ChangeOrigin as ChangeOrigin
