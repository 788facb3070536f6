"""Chooses the host that receives each request, and tracks the router's connections.

This package never opens a connection. It only computes the endpoints that the driver should be connected to.

- ``links``: the state of each connection, and its requests in flight. Start here.
- ``route``: finding and following the leader of a shard.
- ``replicas``: discovering learners, and choosing a replica for reads that do not need the leader.
- ``host_calls``: requests to one specific host, and refreshing the shard map.
- ``founding``: rejecting hosts of another cluster.
"""
