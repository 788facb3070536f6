"""One process as a pure state machine: all shards of a host behind ``step``, ``begin_turn`` and ``finish_turn``.

This package routes messages and requests to replicas, batches their writes into turns, decides when state is flushed
and logs are compacted, transfers snapshots, sends heartbeats for quiescent groups, and feeds the read tree. It must
never use I/O, clocks, threads, logging or unseeded randomness, because ``server`` and ``sim`` drive the same object.

The driver's loop (docs/internals/architecture.md, "Turns")::

    for event in events:
        host.step(event)
    turn = host.begin_turn(now_us)
    send(turn.messages); reply(turn.replies); log(turn.log_events)  # These depend on no unsynced write.
    disk.commit_log(turn.log_batch)                                 # One sync for all shards.
    send(host.tree.feed.take_step())                                # Optional, like the next line. Repeat both
    reply(host.polls.take_step(now_us))                             # while either ``has_step``, and time remains.
    ...                                                             # Once that batch is durable:
    outcome = host.finish_turn(turn.number, now_us)
    send(outcome.messages)                                          # Votes and acknowledgements.

The driver must call ``finish_turn`` once for each turn that has a log batch, in the order of the turns, and never
before the batch is synced. Meanwhile it may begin further turns. It must also call ``begin_turn`` at
``Host.next_deadline_us`` if no event arrives. ``turn.Turn`` lists the other outputs of a turn.

Start with ``events`` and ``turn``, then read ``Host.begin_turn`` and ``voter``.

The interface to the driver:

- ``host``: ``Host``, which creates the parts below, dispatches events and runs turns.
- ``events``: all inputs.
- ``turn``: all outputs.
- ``ports``: the store and the codec that a driver must provide.
- ``messages``: the messages between hosts, other than those of ``raft`` and ``learner``.
- ``silence``: how a driver detects a connection that silently discards data.

Replicas:

- ``replica``: applying entries and answering reads, for voters and learners.
- ``voter``: a replica in a Raft group, and the requests that wait for it.
- ``lifecycle``: creating and removing local replicas.
- ``expiry``: when a leader expires keys and idle sessions.
- ``local_time``: the log's time in a local store, which also runs while the store is closed.
- ``rounds``: host-level heartbeats for quiescent groups.
- ``tree``: the feed to children in the read tree, and a learner's links to its parents.
- ``directory``: collects the learners below all voter hosts, for routers.

Shared by all parts:

- ``context``: the state and services that each constructor receives.
- ``outbox``: the output that is collected during a turn.
- ``timing``: timer deadlines, piggybacked commit indexes and the detection of a stalled disk.

Subpackages:

- ``control``: administration: members, addresses, reports, feature levels, backup and recovery.
- ``disk``: log syncs, flushes, compaction, and the budgets for memory and disk space.
- ``identity``: which cluster a data directory belongs to, and who may connect.
- ``locks``: a leader's lock queues, and the writes of their waiters.
- ``reads``: freshness proofs and scans.
- ``cuts``: reads that show no part of a transaction, and the memory that they use.
- ``serving``: admitting and dispatching requests, overload, and pacing replies.
- ``snapshots``: snapshot transfers.
- ``splits``: shard splits, and the measurements that they are planned from.
- ``status``: readiness, counters and recent events.
- ``throttling``: detecting a lack of CPU time, and handing leaderships to faster voters.
- ``transactions``: two-phase commit across shards.
- ``watches``: the change history, and the long polls of watchers.
"""
