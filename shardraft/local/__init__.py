"""Clusters of child processes on this machine, for ``shardraft dev`` and ``shardraft.testing``."""
