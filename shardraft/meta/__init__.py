"""The former name of ``shardraft.placement``, kept for applications that import it. It contains only re-exports.

- ``planner``: names from ``shardraft.placement.planner``.
- ``state``: names from ``shardraft.placement.state``.
"""
