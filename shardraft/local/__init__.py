"""Clusters of child processes, for ``shardraft dev`` and ``shardraft.testing``.

A child must never keep running after the process that started it has exited. Start with ``layout``.
The host of ``open_local`` is not here, but in ``shardraft.embedding``.

- ``layout``: the hosts, learners and ports of a cluster, persisted in ``cluster.json``.
- ``sizes``: validation of the numbers of hosts and learners.
- ``certificates``: a CA and certificates for a cluster with TLS.
- ``fork_server``: starts processes quickly, by forking a process that has already imported the server.
- ``supervisor``: forks the processes of ``shardraft dev`` and collects their logs.
"""
