"""The Raft protocol, as one pure state machine per group.

This package implements elections with pre-vote and check-quorum, pipelined log replication with fast conflict back-off,
the commit rule, membership changes through joint consensus, leadership transfer, read indexes, leader leases and
snapshot restore. It must never do I/O, read a clock, start a thread, log or create entropy, and it never interprets
keys or values. "Section" refers to the Raft paper, and "thesis" to Ongaro's dissertation.

Start with the contract below, then read ``core`` and ``table``.

- ``core``: ``Raft``, the API of one replica, and its role transitions.
- ``group``: the state that all roles share.
- ``table``: the handler of each message in each role, and message validation.
- ``role``: the base class of the roles, and the rules for granting votes.
- ``follower``, ``candidate``, ``leader``: the roles.
- ``progress``: a leader's replication state for one follower.
- ``commit_timer``: how long a leader's entries take to commit.
- ``backlog``: the limit on what all leaders of a host send to lagging followers in one turn.
- ``read_index``: ReadIndex and the leader lease.
- ``membership``: configurations, their encoding, and quorum arithmetic.
- ``reconfiguration``: the leader's steps of a membership change.
- ``transfer``: leadership transfer.
- ``ranking``: the drains and leader priorities by which a leader ranks its successors.
- ``log``: the in-memory view of the log, and its configurations.
- ``entry``: log entries and their encoding.
- ``messages``: the messages between replicas.
- ``ready``: the output of a replica, including its log events.
- ``clock``: the log's time.
- ``contact``: the liveness of a peer host, on which quiescent groups depend.

The caller's contract, for one group (``host`` implements it for all groups of a process)::

    raft.step(message, now_us)               # a message from another replica
    raft.propose(EntryKind.BATCH, payload, now_us)
    raft.read_index(context, now_us)
    raft.propose_membership(change, now_us)  # this leader or a later one completes the change
    raft.transfer(replica, now_us)
    raft.tick(now_us)                        # once raft.deadline_us has passed

    ready = raft.take_ready()                # all output since the previous call
    send(ready.messages)                     # these do not wait for any write
    persist(ready.write)                     # one write: truncate, then append, then hard state
    ...                                      # only after that write is synced:
    send(ready.messages_after_persist)       # votes, acknowledgements
    raft.persisted(ready.write)              # in the order of the take_ready calls
    apply(raft.log entries up to raft.commit_index)

Several writes may be in flight, and they must complete in order. A leader replicates entries in parallel with its own
write (thesis 10.2.1), and counts itself toward the majority only in ``persisted``. Each write carries the log's
*generation*, which a truncation or a restore increments. So when a write of overwritten entries completes late, it
cannot mark their replacements as persisted (docs/protocol/raft.md, "Log generations").

The caller transfers and installs snapshots::

    raft.accept_snapshot(from_replica, term, now_us)  # for each chunk from a leader; False: reject the chunk
    if raft.begin_restore(index, index_term):         # True: nothing is appended until the restore ends
        install(...)                                  # after all writes in flight: the state first, then the log
        raft.restore(index, index_term, membership)   # or raft.abandon_restore()

A configuration is a log entry, and takes effect when it is appended (section 6), so message routing changes with the
log. ``raft.host_of(replica)`` finds every member, and former members until their configuration is compacted. A replica
also replies to senders that it does not know. Raft tracks the configurations in the retained log. The applied state
tracks the configuration at its ``last_applied`` by decoding ``MEMBERSHIP`` entries, and snapshots include that
configuration::

    Raft(..., membership=state.membership, membership_index=state.last_applied)
    Raft(..., membership=membership.UNKNOWN)  # a newly added replica with an empty log
    raft.has_left                             # the replica may be deleted; its id is never reused

An idle group becomes *quiescent* if the caller runs host-level heartbeat rounds (docs/protocol/raft.md, "Idle
groups")::

    Raft(..., contact_of=...)             # returns the caller's ``Contact`` for a host
    raft.quiesce(contact, group, now_us)  # a host-level round lists this follower; False: report it as excepted
    raft.contact_silent(now_us)           # the rounds of the leader's host have stopped arriving
    raft.wake(now_us)                     # the rounds do not cover the group; a leader resumes its own heartbeats

A leader adds its group to the contacts itself. Host-level rounds affect only election timers and check-quorum.

With leases on, the ``now_us`` of a message or a read must not be earlier than its arrival.
"""
