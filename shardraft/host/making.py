"""Replicas are made from what the store holds of them, at start and later on."""

from __future__ import annotations

from random import Random
from typing import Final

import attrs

from shardraft.config import HostConfig
from shardraft.host.commits import Commits
from shardraft.host.outbox import Outbox
from shardraft.host.pending import PendingRequests
from shardraft.host.ports import Codec, RecoveredShard, Store, with_membership
from shardraft.host.replica import LearnerReplica
from shardraft.host.rounds import Rounds
from shardraft.host.voter import Voter
from shardraft.kv.machine import Machine
from shardraft.raft.core import Raft
from shardraft.raft.log import RaftLog
from shardraft.raft.membership import UNKNOWN, decode_membership
from shardraft.raft.ready import HardState
from shardraft.shards.shard_map import Shard
from shardraft.types import HostId

_PREFERRED: Final = 1
"""First replicas lie on all hosts in turn, so leaders begin even. Where this one has left, the planner sees to it."""


class ReplicaMaker:
    """Makes the replicas of one host. ``random`` is the host's; every voter gets randomness of its own from it."""

    def __init__(
        self,
        host: HostId,
        config: HostConfig,
        store: Store,
        codec: Codec,
        random: Random,
        rounds: Rounds,
        pending: PendingRequests,
        outbox: Outbox,
        commits: Commits,
    ) -> None:
        self._host = host
        self._config = config
        self._store = store
        self._codec = codec
        self._random = random
        self._rounds = rounds
        self._pending = pending
        self._outbox = outbox
        self._commits = commits

    def voter(self, shard: Shard, stored: RecoveredShard, now_us: int, slot_bytes: int) -> Voter:
        """A member of the group of ``shard``, which is as the map says.

        The configuration is the applied state's: the map may be older, and the entry that brought it compacted.
        A replica that came to a running group knows none until its leader tells it.
        """
        config = self._config
        state = stored.state if stored.replica else with_membership(stored.state, shard)
        membership = decode_membership(state.membership) if state.membership else UNKNOWN
        raft = Raft(
            shard=shard.shard,
            replica=stored.replica or shard.membership.replica_on(self._host),
            membership=membership,
            membership_index=state.last_applied,
            log=self._log_of(stored),
            hard_state=_hard_state_of(stored),
            config=config.raft,
            random=Random(self._random.getrandbits(64)),
            now_us=now_us,
            time_us=state.time_us,
            preferred=_PREFERRED,
            contact_of=self._rounds.contact_of,
        )
        machine = Machine(state, self._store, config.limits)
        voter = Voter(
            raft, machine, self._codec, config, self._pending, self._outbox, self._commits, now_us, slot_bytes
        )
        voter.history.load(state.history)
        return voter

    def learner(self, stored: RecoveredShard) -> LearnerReplica:
        """A replica outside the group, which follows a parent."""
        limits = self._config.limits
        machine = Machine(stored.state, self._store, limits)
        replica = LearnerReplica(stored.shard, self._log_of(stored), machine, self._codec, limits, self._pending)
        replica.history.load(stored.state.history)
        return replica

    def _log_of(self, stored: RecoveredShard) -> RaftLog:
        cache_bytes_max = self._config.raft.log_cache_bytes_max
        return RaftLog(stored.shard, self._store, stored.log, cache_bytes_max=cache_bytes_max)


def _hard_state_of(stored: RecoveredShard) -> HardState:
    """The recovered hard state; what was flushed was committed, even where the commit index was not yet written."""
    commit_index = max(stored.hard_state.commit_index, stored.state.last_applied)
    return attrs.evolve(stored.hard_state, commit_index=commit_index)
