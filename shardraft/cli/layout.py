"""Re-exports from ``shardraft.local.layout``, for applications that import these names from here."""

from shardraft.local.layout import LOOPBACK, free_ports

__all__ = ["LOOPBACK", "free_ports"]
