"""Tracks each group's committed configuration, and checks that committed entries are durable (Raft paper, section 6).

A committed entry must be persisted on a majority, and no host that lacks it may be able to win an election. This checks
*leader completeness* before any such election happens. Otherwise two bugs would show only after a rare sequence of
further faults: committing an entry of an earlier term by counting its replicas, and committing with a majority that
does not overlap the majority of another configuration.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Mapping
from functools import lru_cache
from typing import TypeAlias

import attrs

from shardraft.host.voter import Voter
from shardraft.raft.entry import Entry, EntryKind
from shardraft.raft.membership import UNKNOWN, decode_membership
from shardraft.shards.shard_map import ShardMap
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.store import SimStore
from shardraft.types import NO_REPLICA, HostId, Index, Membership, ReplicaId, ShardId, Term

_Holder: TypeAlias = tuple[ReplicaId, HostId]
"""A replica id and its host. The id alone may be ambiguous (see ``_is_quorum``)."""

_decode = lru_cache(maxsize=256)(decode_membership)
"""``decode_membership`` with a cache, because every host stores the same few immutable configurations."""


@attrs.frozen(slots=True)
class _DurableLog:
    """The log that a replica would recover if its host crashed now."""

    holder: _Holder
    last: tuple[Term, Index]
    """The term and index at which the log ends."""
    holds: bool
    """Whether the replica has the entry that is being checked."""


class Members:
    """Tracks the configurations of each shard, and checks commits against the disks of its members."""

    def __init__(self, shard_map: ShardMap, stores: Mapping[HostId, SimStore]) -> None:
        self._committed: dict[ShardId, list[tuple[Index, Membership]]] = {
            shard.shard: [(0, shard.membership)] for shard in shard_map.shards
        }
        self._written: defaultdict[ShardId, list[tuple[Index, Term, Membership]]] = defaultdict(list)
        """Every configuration that was ever persisted, with the index and term of its entry, highest index first."""
        self._stores = stores
        self.changes = 0
        """The number of configurations committed."""

    def committed(self, shard: ShardId) -> Membership:
        """The latest committed configuration of ``shard``."""
        return self._committed[shard][-1][1]

    def written(self, shard: ShardId, entry: Entry) -> None:
        """Record an entry that has been persisted for the first time, on any disk."""
        if entry.kind == EntryKind.MEMBERSHIP:
            self._written[shard].append((entry.index, entry.term, _decode(entry.payload)))
            self._written[shard].sort(key=lambda written: written[0], reverse=True)

    def apply(self, shard: ShardId, entry: Entry) -> None:
        """Record a newly committed entry."""
        if entry.kind == EntryKind.MEMBERSHIP:
            self._committed[shard].append((entry.index, _decode(entry.payload)))
            self.changes += 1

    def inherit(self, parent: ShardId, child: ShardId, index: Index) -> None:
        """Give ``child`` the committed configuration of ``parent``, which the entry at ``index`` splits."""
        self._committed[child] = [(index, self.committed(parent))]

    # The configuration that a replica uses.

    def check_configuration(self, host: HostId, voter: Voter, index: Index) -> None:
        """Check that the configuration of ``voter`` at its commit index is the configuration committed at that index.

        A new replica has no configuration until it receives an entry or a snapshot that contains one.
        """
        history = self._committed[voter.shard]
        since, committed = history[-1]
        if since > index:
            since, committed = history[bisect_right(history, index, key=lambda change: change[0]) - 1]
        known = voter.raft.configurations.at(index)
        if known != committed and (since > 0 or known != UNKNOWN):
            raise SimulationFailure(
                f"configuration: host {host}, shard {voter.shard}: goes by {known} at {index}, and the configuration"
                f" that is committed there is {committed}"
            )

    # The durability of committed entries.

    def check_majority(self, host: HostId, voter: Voter, index: Index) -> None:
        """Check against the disks that ``voter`` may treat the entry at ``index`` as committed.

        A leader commits an entry under its current configuration, which is either the one in effect at the entry or a
        later one. A joint configuration requires a majority of each half.
        """
        shard, term = voter.shard, voter.log.term_at(index)
        configurations = voter.raft.configurations.since(index)
        durable_logs = self._durable_logs(shard, index, term)
        held = {durable_log.holder for durable_log in durable_logs if durable_log.holds}
        entry = f"host {host}, shard {shard}: entry {index} of term {term} counts as committed"
        if not any(_is_quorum(membership, held) for membership in configurations):
            hosts = sorted(host for _, host in held)
            raise SimulationFailure(f"{entry} but lies on the disks of hosts {hosts} only")
        for durable_log in durable_logs:
            if not durable_log.holds and self._is_electable(durable_log, durable_logs, shard):
                raise SimulationFailure(f"{entry}, and host {durable_log.holder[1]} could be elected without it")

    def _is_electable(self, candidate: _DurableLog, durable_logs: list[_DurableLog], shard: ShardId) -> bool:
        """Returns whether the candidate's log is at least as up-to-date as a quorum of its own configuration
        (5.4.1).
        """
        backers = {durable_log.holder for durable_log in durable_logs if durable_log.last <= candidate.last}
        return _is_quorum(self._configuration_on(candidate.holder[1], shard), backers)

    def _durable_logs(self, shard: ShardId, index: Index, term: Term | None) -> list[_DurableLog]:
        """Return the recoverable log of every replica of ``shard``, whether or not the replica is a member."""
        return [
            _durable_log((replica, host), store, shard, index, term)
            for host, store in self._stores.items()
            if (replica := store.replicas.get(shard, NO_REPLICA))
        ]

    def _configuration_on(self, host: HostId, shard: ShardId) -> Membership:
        """Return the configuration that ``host`` would use if it restarted from its disk now."""
        log, state = self._stores[host].logs[shard], self._stores[host].states[shard].state
        if log.term_at(state.last_applied) == state.last_applied_term:
            for index, term, membership in self._written[shard]:
                if index >= log.first_index and log.term_at(index) == term:
                    return membership
        if state.membership:
            return _decode(state.membership)
        initial = self._committed[shard][0][1]
        return initial if initial.replica_on(host) == self._stores[host].replicas[shard] else UNKNOWN


def _durable_log(holder: _Holder, store: SimStore, shard: ShardId, index: Index, term: Term | None) -> _DurableLog:
    """Return the log that a replica would recover from ``store``, and whether it has the entry at ``index``.

    A replica also has an entry if its flushed state includes it: the entry was compacted, or belongs to an installed
    snapshot after which the log has not been reset yet.
    """
    log, state = store.logs[shard], store.states[shard].state
    if log.term_at(state.last_applied) != state.last_applied_term:
        return _DurableLog(holder, (state.last_applied_term, state.last_applied), index <= state.last_applied)
    last = (log.terms[-1] if log.terms else log.previous_term, log.last_index)
    return _DurableLog(holder, last, index < log.first_index or log.term_at(index) == term)


def _is_quorum(membership: Membership, agreed: set[_Holder]) -> bool:
    """Returns whether ``agreed`` includes a majority of the voters, and in a joint configuration also of the old
    voters.

    Deliberately shares no quorum code with ``raft``. Both the replica id and the host must match: if an entry that
    added a replica was truncated from the log, another host may still have a replica with the same id.
    """
    agreeing = {member.replica for member in membership.members if (member.replica, member.host) in agreed}
    outgoing = membership.voters_outgoing
    return _is_majority(membership.voters, agreeing) and (not outgoing or _is_majority(outgoing, agreeing))


def _is_majority(voters: tuple[ReplicaId, ...], agreeing: set[ReplicaId]) -> bool:
    return 2 * len(agreeing.intersection(voters)) > len(voters)
