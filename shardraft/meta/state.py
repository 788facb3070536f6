"""Re-exports from ``shardraft.placement.state``, for applications that import these names from here."""

from shardraft.placement.state import ClusterState, HostState, ShardState, state_of

__all__ = ["ClusterState", "HostState", "ShardState", "state_of"]
