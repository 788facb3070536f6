"""Re-exports ``Contender``, which pickles of version 0.2.0 refer to by this module's name."""

from shardraft_router.core.locks.queries import Contender as Contender
