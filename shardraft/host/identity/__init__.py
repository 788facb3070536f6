"""Decides which cluster a data directory belongs to, and which peers may connect to it.

A host that has lost its disk must never act as one of its former replicas, and a host of another cluster must never
change this cluster's data. Each decision is persisted before it is announced.

- ``record``: the identity that a data directory stores.
- ``guard``: checks hellos and probes, and decides whether an empty host founds, joins or rejoins a cluster.
- ``incarnations``: the latest start of each peer, to detect wiped and outdated disks.
- ``founding``: chooses the founding id of a new cluster, by single-decree Paxos.
- ``upgrade``: gives a founding id to a cluster that predates founding ids.
- ``rejoin``: returns an emptied host to its cluster, with new replica ids.

Start with ``record`` and ``guard``. See docs/protocol/identity.md, "Host identity", "Cluster identity" and "Rejoining".
"""
