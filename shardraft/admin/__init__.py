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
- ``recover_health``: fenced hosts and unmapped keys after an interrupted or faulty recovery.
- ``view``: the cluster view, built from status replies.
- ``copies``: the progress of snapshot transfers, and how long commands wait for them.
- ``availability``: the conditions of each voter, and the table of which voters count toward a quorum.
- ``contact``: whether unreachable hosts are lost, or only unreachable from here.
- ``redundancy``: the voters and machines that shards should have.
- ``causes``: the catalog of remedies, and their pages in the manual.
- ``codes``: the catalog of codes, with the causes of each.
- ``findings``: the class of all findings.
- ``diagnosis``: the root causes that take precedence over a check's own, such as a host of another cluster.
- ``quorum_health``: lost quorums, unreachable hosts, and voters that are missing or behind.
- ``stop_health``: the reasons not to stop a host.
- ``certificate_health``: processes with further CAs or outdated revocation lists.
- ``learner_parts``: presents the parts of a learner as one learner.
- ``expectation_health``: missing learners, and an archive that is behind.
- ``learner_health``: the findings about learners.
- ``stranded_health``: the learners that a restore has stranded.
- ``limit_health``: resources that are near or at their limits.
- ``failover_health``: hosts whose connections would not suffice after the loss of a machine.
- ``slowness_health``: the warnings about slow disks, throttling and overload.
- ``health``: the health verdict.
"""
