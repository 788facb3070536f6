"""Measures what a fleet of mostly idle programs costs, beside etcd and an earlier release.

Each client has its own connections, and 250 clients share a process. All systems idle in the same seconds.

- ``__main__``: the program of ``make bench-fleet``, and its tables.
- ``fleets``: the servers and client processes of one system, and their measurements.
- ``children``: the child processes, which may run another version of shardraft.
- ``servers``: the child process that runs a cluster.
- ``clients``: the child process that runs clients, and shardraft's client.
- ``etcd_client``: etcd's client.

``children``, ``servers`` and ``clients`` also run with the earlier release, so they use only public interfaces.
"""
