"""The connections of a server process, and the requests that it makes itself.

Start with ``connections`` for inbound connections, or with ``links`` for outbound ones.

- ``connections``: admits and serves inbound connections.
- ``client_list``: the traffic of each client connection.
- ``links``: outbound connections to peers and parents.
- ``intake``: decodes received frames into events.
- ``joining``: one-off requests to join a cluster or check an address.
- ``enrollment``: probes for founding and rejoining a cluster.
- ``after_restore``: the refusals of a restored cluster, and the refusals and notices of a stranded learner.
- ``peer_book``: persists the peers' incarnations and the last ``--peer`` list.
- ``peer_leaders``: asks the peers whether shards that seem leaderless here have a leader, for readiness.
- ``moved_peers``: finds and verifies the new addresses of peers.
- ``restored_addresses``: chooses between a backup's addresses and those of ``--peer``.
- ``placement``: sends the placement coordinator's requests.
- ``host_client``: this host's client connections to other hosts.
- ``audit``: logs who requests administrative changes and backups.
- ``certificates``: checks and reloads the process's certificates.
- ``saved_lists``: keeps revocation lists across restarts.
"""
