"""The partitioning of keys: maps a user's key to a routing key, and a routing key to a shard.

The package is pure, and shared by hosts and routers. It never moves data, contacts a host or decides what the shard map
should be.

- ``keyspace``: slots, tags, routing keys and key ranges.
- ``internal_keys``: recognizes the keys of locks and state machines.
- ``shard_map``: the range and Raft configuration of each shard, and the addresses of the hosts.
- ``splits``: the description and encoding of splits.
- ``parts``: the shards, id and address of each part of a divided learner.
- ``directory``: the list of learners from which routers choose.
- ``boundaries``: finds the key at which to split a shard.
- ``marks``: operator settings that are stored with the map, such as draining a host.
- ``labels``: each host's failure domain and leader priority, which are also stored with the map.
- ``machines``: which hosts share a machine.
- ``removals``: the records of removed hosts, which are also stored with the map.
- ``lineage``: the first index and revision after a forced recovery or a restore.
- ``founding``: founding ids, and the identity that hosts present to each other.

Start with ``keyspace``, then read ``shard_map``.
"""
