"""Pickles of version 0.2.0 refer to this class by this module's name."""

from shardraft_router.core.locks.queries import Contender as Contender
