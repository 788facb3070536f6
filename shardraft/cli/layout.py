"""Names of ``shardraft.local.layout``, kept here for programs that import them."""

from shardraft.local.layout import LOOPBACK, free_ports

__all__ = ["LOOPBACK", "free_ports"]
