"""The client side of watches and in-memory replicas (docs/protocol/watches.md).

A watch is a series of long polls. The router tracks its position, so any replica can answer the next poll. A watch must
never skip a change silently: if no replica has the next changes, it fails or lists its keys again.

- ``cohorts``: watchers, their changes, and the groups in which they share polls. Start here.
- ``positions``: a watcher's position, and its encoding as a token.
- ``start``: opening a watch, and listing its keys.
- ``cut_listing``: listing keys at the cut where a whole stream starts.
- ``resuming``: completing the group inside which a watch resumes.
- ``gate``: holding changes back until they form a whole group.
- ``polling``: sending polls, and handling their replies.
- ``sources``: choosing the replica to poll, failing over, and waiting through an outage.
- ``local_replica``: loading an in-memory replica, and keeping it up to date.
- ``whole_replica``: the same at cuts, so that each state is whole across shards.
- ``replica_store``: the published and staged data of an in-memory replica.
- ``sorted_keys``: the order of an in-memory replica's keys, for its scans.
"""
