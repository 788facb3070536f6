"""A host's side of cluster administration: handlers for the requests of operators and the placement coordinator.

Procedures that span several hosts do not belong here: they are in ``admin`` and ``placement``.

- ``administration``: leadership transfers, membership changes, and log compaction on request.
- ``addresses``: the host's shard map, with the addresses of all hosts and operators' settings such as drains.
- ``address_search``: where to look for peers that have moved.
- ``reports``: host reports for the planner, and whether this host is the placement coordinator.
- ``busy_time``: the share of time for which the main loop is busy, for those reports.
- ``priorities``: leader priorities, drains and maintenance in the transfers that a host starts by itself.
- ``levels``: raises the feature level during a rolling upgrade.
- ``backups``: serves snapshots to clients for a backup or a recovery.
- ``archivers``: serves committed log entries to archivers.
- ``fencing``: permanently rejects the hosts that ``recover`` declares lost.
- ``recovery``: forced recovery of a shard that has lost its majority.

The modules are largely independent. Start with ``administration``. To understand ``shardraft recover``, start with
``fencing`` and ``recovery``.
"""
