"""The leader's side of delegated snapshot transfers, and its retries (docs/protocol/log.md, "Snapshot transfers").

The leader delegates a transfer to a follower that has caught up (the *source*), and polls the progress. The leader
sends the snapshot itself if no follower can, or if the source reports a failure or stops replying.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import attrs

from shardraft.host.context import HostContext
from shardraft.host.messages import SnapshotDelegation, SnapshotDelegationOutcome, SnapshotDelegationReply
from shardraft.host.turn import SnapshotLogEvent
from shardraft.host.voter import Voter, snapshot_sources
from shardraft.types import Index, ReplicaId, ShardId, Term

_Key = tuple[ShardId, ReplicaId]

_POLLS_PER_TIMEOUT: Final = 4
"""How many times per ``snapshot_order_ms_max`` a leader polls the follower that sends a delegated snapshot.

The leader polls by resending the delegation.
"""


@attrs.define(slots=True, eq=False)
class _Issued:
    """A delegation that a local leader has issued, and whose transfer has not ended."""

    delegation: SnapshotDelegation
    answered_us: int
    """When the source last replied, or when the delegation was issued if there has been no reply."""
    polled_us: int
    index: Index = 0
    """The snapshot's index as reported by the source. 0 while unknown."""


class SnapshotDelegations:
    """Tracks the delegations that this host's leaders have issued.

    ``send_ourselves`` is called with the leader, the target replica and the time when a leader takes over a transfer.
    """

    def __init__(self, context: HostContext, send_ourselves: Callable[[Voter, ReplicaId, int], None]) -> None:
        self._next_delegation_id = context.first_number
        """The id for the next delegation.

        Ids increase across restarts too, so that a follower can identify the newer of two delegations in one term.
        """
        self._voters = context.voters
        self._outbox = context.outbox
        self._send_ourselves = send_ourselves
        self._silence_us = context.config.limits.snapshot_order_ms_max * 1000
        self._poll_us = max(1, self._silence_us // _POLLS_PER_TIMEOUT)
        self._issued: dict[_Key, _Issued] = {}
        """By shard and target replica, so each target has at most one source."""
        self._failed_us: dict[_Key, int] = {}
        """When each source last failed, by shard and source replica. Sources without a recent failure are preferred."""

    def delegate(self, voter: Voter, target: ReplicaId, now_us: int) -> bool:
        """Delegate a snapshot transfer to ``target`` to the best source. Returns False if no follower can send it."""
        index_min = voter.log.first_index - 1
        # Operators give distant hosts a lower leader priority, so a host below both the leader and the target is
        # probably far from them.
        priority_min = min(_priority_of(voter, voter.raft.replica), _priority_of(voter, target))
        sources = snapshot_sources(voter, target, index_min, now_us)
        sources = [each for each in sources if _priority_of(voter, each.replica) >= priority_min]
        if not sources:
            return False
        source = min(
            sources,
            key=lambda each: (
                self._failed_us.get((voter.shard, each.replica), 0),
                self._delegation_count(voter, each.replica),
                -each.match_index,
                each.replica,
            ),
        )
        delegation = self._new_delegation(voter, source.replica, target, index_min)
        self._issued[voter.shard, target] = issued = _Issued(delegation, now_us, now_us)
        self._send(voter, issued.delegation)
        self._log(voter, delegation, "copy ordered")
        return True

    def _delegation_count(self, voter: Voter, source: ReplicaId) -> int:
        """Return the number of delegations in progress, in any shard, whose source is on the same host as
        ``source``.
        """
        host = voter.host_of(source)
        hosts = [self._voters[shard].host_of(issued.delegation.source) for (shard, _), issued in self._issued.items()]
        return hosts.count(host)

    def _new_delegation(
        self, voter: Voter, source: ReplicaId, target: ReplicaId, index_min: Index
    ) -> SnapshotDelegation:
        raft = voter.raft
        number, self._next_delegation_id = self._next_delegation_id, self._next_delegation_id + 1
        return SnapshotDelegation(voter.shard, raft.term, raft.replica, source, number, index_min, source, target)

    def _send(self, voter: Voter, delegation: SnapshotDelegation, *others: ReplicaId) -> None:
        for replica in {delegation.source: None, delegation.target: None, **dict.fromkeys(others)}:
            if replica != voter.raft.replica:
                self._outbox.to_host(voter.host_of(replica), attrs.evolve(delegation, to_replica=replica))

    def answered(self, voter: Voter, reply: SnapshotDelegationReply, now_us: int) -> None:
        """Handle a source's progress report. A report about a delegation that was withdrawn or has ended is ignored."""
        key, issued = self._find(voter, reply)
        if issued is None:
            return
        issued.answered_us = now_us
        if reply.outcome is SnapshotDelegationOutcome.SENDING:
            issued.index = max(issued.index, reply.index)
        elif reply.outcome is SnapshotDelegationOutcome.INSTALLED:
            del self._issued[key]
            self._failed_us.pop((voter.shard, issued.delegation.source), None)
            self._log(voter, issued.delegation, f"copy at index {reply.index} installed")
            voter.raft.snapshot_finished(issued.delegation.target, reply.index)
        else:
            self._take_over(voter, issued, "the order failed", now_us)

    def _find(self, voter: Voter, reply: SnapshotDelegationReply) -> tuple[_Key, _Issued | None]:
        raft = voter.raft
        for key, issued in self._issued.items():
            if key[0] != voter.shard or issued.delegation.delegation_id != reply.delegation_id:
                continue
            if reply.from_replica != issued.delegation.source or reply.term != issued.delegation.term:
                raft.refuse(
                    f"replica {reply.from_replica} answers an order that replica {issued.delegation.source} got"
                )
            elif reply.index > raft.log.last_index:
                raft.refuse(f"replica {reply.from_replica} sends a copy at entry {reply.index}, which is not there")
            else:
                return key, issued
        return (voter.shard, 0), None

    def turn(self, now_us: int) -> None:
        """Poll the sources, drop obsolete delegations, and take over the transfers whose source has stopped
        replying.
        """
        for key, issued in tuple(self._issued.items()):
            voter = self._voters.get(key[0])
            if voter is None or voter.raft.leading is None or voter.raft.term != issued.delegation.term:
                del self._issued[key]
                continue
            progress = voter.raft.leading.progress.get(issued.delegation.target)
            if progress is None or not progress.in_snapshot:
                del self._issued[key]  # The target has installed the snapshot, or no longer needs one.
            elif now_us - issued.answered_us >= self._silence_us:
                self._take_over(voter, issued, "nothing was heard of the order", now_us)
            elif now_us - issued.polled_us >= self._poll_us:
                issued.polled_us = now_us
                self._send(voter, issued.delegation)

    def _take_over(self, voter: Voter, issued: _Issued, why: str, now_us: int) -> None:
        """Send the snapshot from the leader instead of the delegated source.

        The source and the target both get a newer delegation that names the leader, so the target never has two
        senders.
        """
        former = issued.delegation
        del self._issued[voter.shard, former.target]
        self._failed_us[voter.shard, former.source] = now_us
        self._log(voter, former, f"copy is sent by the leader, {why}")
        delegation = self._new_delegation(voter, voter.raft.replica, former.target, former.index_min)
        self._send(voter, delegation, former.source)
        self._send_ourselves(voter, former.target, now_us)

    def forget(self, shard: ShardId) -> None:
        """Drop the delegations and recorded failures of ``shard``, whose replica has stopped or is being removed."""
        for key in [key for key in self._issued if key[0] == shard]:
            del self._issued[key]
        for key in [key for key in self._failed_us if key[0] == shard]:
            del self._failed_us[key]

    def is_delegated(self, shard: ShardId, target: ReplicaId) -> bool:
        """Returns whether a delegated transfer to ``target`` is in progress."""
        return (shard, target) in self._issued

    def index_in_flight_to(self, shard: ShardId, target: ReplicaId) -> Index:
        """Return the index of the delegated snapshot for ``target``, or 0 if there is none or the index is unknown."""
        issued = self._issued.get((shard, target))
        return issued.index if issued is not None else 0

    @property
    def idle(self) -> bool:
        """Whether no delegation is in progress."""
        return not self._issued

    @property
    def deadline_us(self) -> int | None:
        """The time of the next poll or timeout, or None if no delegation is in progress."""
        due = [
            min(each.polled_us + self._poll_us, each.answered_us + self._silence_us) for each in self._issued.values()
        ]
        return min(due, default=None)

    def _log(self, voter: Voter, delegation: SnapshotDelegation, what: str) -> None:
        host = voter.host_of(delegation.target)
        text = f"{what}, from host {voter.host_of(delegation.source)} to host {host}"
        self._outbox.log_events.append(SnapshotLogEvent(voter.shard, host, text))


def _priority_of(voter: Voter, replica: ReplicaId) -> int:
    return voter.raft.preferences.priority_of(voter.host_of(replica))


@attrs.define(slots=True, eq=False)
class _Failed:
    """Consecutive failed transfers to a follower that has stayed at ``match_index`` in ``term``."""

    term: Term
    match_index: Index
    failures: int = 0
    """The number of failures after the first. The first failure is reported to Raft without a backoff."""
    due_us: int | None = None
    """When to report the latest failure to Raft. None if no report is pending."""


class SnapshotRetries:
    """Backs off repeated snapshot transfers to a follower by delaying the report of a failure to Raft.

    Until Raft gets the report, it sends the follower no entries and requests no other snapshot.
    """

    def __init__(self, context: HostContext) -> None:
        self._limits = context.config.limits
        self._voters = context.voters
        self._touch = context.touch
        self._failed: dict[_Key, _Failed] = {}
        self.deadline_us: int | None = None
        """When the earliest backoff ends, or None if no follower is in backoff."""

    def wanted(self, shard: ShardId, replica: ReplicaId) -> None:
        """Cancel any pending failure report, because Raft has requested a new snapshot for ``replica``."""
        failed = self._failed.get((shard, replica))
        if failed is not None and failed.due_us is not None:
            failed.due_us = None
            self._find_deadline()

    def failed(self, voter: Voter, replica: ReplicaId, now_us: int) -> None:
        """Record a failed transfer from this leader to ``replica``.

        The first failure is reported to Raft immediately. Further failures without progress are reported after a
        backoff.
        """
        leader = voter.raft.leading
        progress = leader.progress.get(replica) if leader is not None else None
        if progress is None:
            return
        key, term = (voter.shard, replica), voter.raft.term
        failed = self._failed.get(key)
        if failed is None or (failed.term, failed.match_index) != (term, progress.match_index):
            self._failed[key] = _Failed(term, progress.match_index)
            self._notify_raft(voter, replica)
            return
        failed.failures += 1
        failed.due_us = now_us + self._limits.snapshot_backoff_us(failed.failures)
        self._find_deadline()

    def turn(self, now_us: int) -> None:
        """Report to Raft the failures whose backoff has ended, so that those transfers can be retried."""
        if self.deadline_us is None or now_us < self.deadline_us:
            return
        for (shard, replica), failed in self._failed.items():
            if failed.due_us is not None and failed.due_us <= now_us:
                failed.due_us = None
                voter = self._voters.get(shard)
                if voter is not None and voter.raft.term == failed.term:
                    self._notify_raft(voter, replica)
        self._find_deadline()

    def is_waiting(self, shard: ShardId, replica: ReplicaId) -> bool:
        """Returns whether ``replica`` is in backoff: no transfer is in flight, although Raft still assumes one."""
        failed = self._failed.get((shard, replica))
        return failed is not None and failed.due_us is not None

    def forget(self, shard: ShardId) -> None:
        """Drop the recorded failures of ``shard``, which this host no longer leads."""
        for key in [key for key in self._failed if key[0] == shard]:
            del self._failed[key]
        self._find_deadline()

    def _notify_raft(self, voter: Voter, replica: ReplicaId) -> None:
        voter.raft.snapshot_finished(replica, None)
        self._touch(voter)

    def _find_deadline(self) -> None:
        due = [failed.due_us for failed in self._failed.values() if failed.due_us is not None]
        self.deadline_us = min(due, default=None)
