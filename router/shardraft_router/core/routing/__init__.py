"""Chooses the host that receives each request, and tracks the router's connections.

This package never opens a connection. It only computes the endpoints that the driver should be connected to.

- ``links``: the state of each connection, and its requests in flight. Start here.
- ``holds``: why each connection is open, and when that ends.
- ``confirmation``: checking after a pause that connections still work.
- ``send_window``: limits the large requests on a connection.
- ``route``: finding and following the leader of a shard.
- ``replicas``: choosing a replica for reads and watches that do not need the leader.
- ``targets``: the replica for the reads of one lane, and the next one after a refusal.
- ``ranking``: ordering replicas by distance, and deciding when to probe which.
- ``discovery``: finding a near replica with few probes.
- ``proof_search``: finding a replica with a freshness proof, for watches that have lost theirs.
- ``covers``: a few voters that together hold all shards, for watches.
- ``lag``: the learners whose answers show that they lag.
- ``probes``: brief connections that measure a distance.
- ``round_trips``: estimating distances and latencies.
- ``learners``: the learners that hosts have reported.
- ``directory``: the router's copy of the list of all learners.
- ``maps``: requesting and refreshing the shard map.
- ``host_calls``: requests to one specific host.
- ``founding``: rejecting hosts of another cluster.
- ``level_check``: refusing reads and writes while the cluster uses a feature level that is too low.
"""
