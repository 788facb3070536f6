"""Names of ``shardraft.placement.planner``, kept here for programs that import them."""

from shardraft.placement.planner import Action, Step, admitted_drains, describe, hosts_needed, plan

__all__ = ["Action", "Step", "admitted_drains", "describe", "hosts_needed", "plan"]
