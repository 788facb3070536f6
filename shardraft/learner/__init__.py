"""The read tree: replication of committed entries from voters to learners, and from learners to further learners.

Learners are outside of Raft. This package never votes, counts towards a quorum, proposes, or sends or stores an
uncommitted entry. It is pure: the host opens the connections and stores the entries. See docs/protocol/tree.md.

- ``messages``: the messages between a parent and a child.
- ``ready``: the interface to the host: the logs that it provides, the output that it handles, and status.
- ``feed``: the parent's side, for all shards and children of a host.
- ``shard_feed``: one shard of a feed: a cursor per child, flow control and the divergence check.
- ``peer_snapshots``: whether the parent or a neighbor sends a child its snapshot.
- ``conflicts``: how a parent detects learners that share an id.
- ``learner``: the child's side, which validates, appends and acknowledges entries.
- ``sources``: which parent feeds each shard of a learner, and when the shard switches to another.
- ``parents``: a learner's connections to its parents, and reconnection backoff.
- ``upstream``: whether a learner is cut off from the voters, or stranded after a restore.
- ``siblings``: which other learners are current while this one is cut off.

Start with ``messages``, then read ``feed`` and ``learner``.
"""
