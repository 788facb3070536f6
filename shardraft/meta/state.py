"""Names of ``shardraft.placement.state``, kept here for programs that import them."""

from shardraft.placement.state import ClusterState, HostState, ShardState, state_of

__all__ = ["ClusterState", "HostState", "ShardState", "state_of"]
