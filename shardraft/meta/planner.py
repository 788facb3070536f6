"""Re-exports from ``shardraft.placement.planner``, for applications that import these names from here."""

from shardraft.placement.planner import Action, Step, admitted_drains, describe, hosts_needed, plan

__all__ = ["Action", "Step", "admitted_drains", "describe", "hosts_needed", "plan"]
