"""Cluster administration as pure code, shared by the commands, the router, the gateway and the simulator.

This package must never do I/O or read a clock: a procedure yields effects, and a driver performs them.

Start with ``procedure``, then read ``operations``.

- ``procedure``: the effects, and helpers that yield them.
- ``operations``: short operations, such as a leadership transfer.
- ``members``: adding, removing and replacing hosts.
- ``splits``: splitting a shard.
- ``expectations``: declaring the learners and the archive that should run.
- ``selection``: selecting hosts by id, failure domain or machine.
- ``machines``: grouping hosts by machine and failure domain.
- ``checks``: safety checks and warnings before a drain, maintenance or a change of voters.
- ``inventory``: finding and downloading replicas without a leader.
- ``backup``: taking a backup.
- ``cut``: choosing snapshots that agree on transactions.
- ``downloads``: downloading a backup's snapshots over connections that may break.
- ``recover``: forced recovery of shards that lost their majority.
- ``recover_splits``: the shard map that a recovery continues with.
- ``view``: the cluster view, built from status replies.
- ``copies``: the progress of snapshot transfers, and how long commands wait for them.
- ``availability``: the conditions of each voter, and the table of which voters count toward a quorum.
- ``contact``: whether unreachable hosts are lost, or only unreachable from here.
- ``redundancy``: the voters and machines that shards should have.
- ``learner_parts``: presents the parts of a learner as one learner.
- ``health``: the health verdict, its findings and their remedies.
- ``findings``: re-exports for pickles of version 0.8.0.
"""
