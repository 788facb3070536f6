"""Decides which hosts hold each shard's replicas and leader, and when to split a shard.

This package must never do I/O or read a clock: it turns host reports into requests, and the caller sends them.

Start with ``state``, then read ``planner``.

- ``state``: the cluster state, assembled from host reports.
- ``maps``: the shard map, merged from host reports.
- ``planner``: a pure function from that state to the next few steps.
- ``steps``: the steps of a plan, and their descriptions.
- ``draft``: a plan under construction.
- ``replicas``, ``leaders``: the rules for membership changes and for leadership transfers.
- ``domains``: the rules against a majority in one failure domain or on one machine.
- ``reshaping``: which shard to split next.
- ``splits``: the requests that start and finish a split.
- ``coordinator``: turns steps into requests, and tracks stalled and failed moves.
"""
