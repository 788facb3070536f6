"""Applies the committed log entries of a stopped host to its state, as the host's next start would."""

from __future__ import annotations

import attrs

from shardraft.config import Limits
from shardraft.host.outbox import Outbox
from shardraft.host.ports import RecoveredShard, Store
from shardraft.host.replica import LearnerReplica
from shardraft.host.serving.pending import PendingRequests
from shardraft.host.turn import StateBatch
from shardraft.host.watches.history import SAVED_BYTES_MAX
from shardraft.kv.state_machine import ShardStateMachine
from shardraft.raft.log import Configurations, RaftLog
from shardraft.raft.membership import decode_membership
from shardraft.types import Index
from shardraft.wire.client import CapnpBatchCodec


def known_commit_index(store: Store, stored: RecoveredShard) -> Index:
    """Return the highest index of a shard's log that is certain to be committed.

    The stored commit index may lag. But a shard's only voter commits an entry by storing it.
    """
    state = stored.state
    if state.membership:
        membership = decode_membership(state.membership)
        if membership.voters == (stored.replica,) and not membership.is_joint:
            log = RaftLog(stored.shard, store, stored.log, cache_bytes_max=0)
            if Configurations.of_log(state.last_applied, membership, log).index == state.last_applied:
                return log.last_index
    return stored.hard_state.commit_index


def replay(store: Store, stored: RecoveredShard, commit_index: Index, limits: Limits) -> Index:
    """Apply and flush a shard's entries up to ``commit_index``, and return the last applied index.

    ``limits`` must be those of the host. This stops before a split, which only a running host can carry out.
    """
    count = commit_index - stored.log.first_index + 1
    committed = attrs.evolve(stored.log, terms=stored.log.terms[:count], sizes=stored.log.sizes[:count])
    machine = ShardStateMachine(stored.state, store, limits)
    log = RaftLog(stored.shard, store, committed, cache_bytes_max=0)
    # A learner's replica applies its whole log, and needs no Raft group.
    replica = LearnerReplica(log, machine, CapnpBatchCodec(), limits, PendingRequests(limits, Outbox()))
    replica.history.load(stored.state.history)
    while replica.applied_behind:
        replica.apply_committed()
        if machine.buffer_bytes >= limits.write_buffer_bytes_max or not replica.applied_behind:
            store.commit_state(StateBatch(0, (replica.begin_flush(SAVED_BYTES_MAX),)))
            machine.end_flush()
    return machine.last_applied
