"""The load generator of ``shardraft bench``. It uses only the router's public calls.

- ``load``: making calls for a duration, and measuring them.
- ``workloads``: the calls of each workload, and the checks of their results.
- ``processes``: the client processes, which run each workload at the same time.
"""
