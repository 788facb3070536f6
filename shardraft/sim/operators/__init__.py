"""Simulated operators: they send administrative requests to a simulated cluster, and check the results.

- ``operator``: sends requests directly to hosts, such as membership changes and leadership transfers.
- ``procedures``: runs the procedures of ``shardraft.admin`` through a real router core.
- ``placement``: drives the hosts' placement coordinators (``--planner`` and ``--splits``).
- ``splits``: splits shards during faults (``--splits``).
- ``backups``: takes backups during transactions (``--transactions``).
- ``probes``: probes readiness and compacts logs (``--probes``).

Start reading at ``operator``.
"""
