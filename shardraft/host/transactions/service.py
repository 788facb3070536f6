"""Runs the transactions of all shards that this host leads, once per turn."""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.errors import NotLeader
from shardraft.host.context import HostContext
from shardraft.host.disk.sync_times import WORKING_SYNC_US_MAX
from shardraft.host.messages import TransactionMessage
from shardraft.host.transactions.context import TransactionContext
from shardraft.host.transactions.leader import TransactionLeader
from shardraft.host.voter import Voter
from shardraft.kv.transactions.table import Hold
from shardraft.types import NEVER_US, HostId, ShardId

TICK_US: Final = 50_000
"""The resolution of transaction retries and timeouts. A step that is not urgent waits for at most two ticks.

There is no tick while the host has no transactions.
"""


@attrs.frozen(slots=True)
class OpenTransaction:
    """An open transaction, as reported for monitoring.

    ``state`` is "preparing" or "committing" at the coordinator, and "prepared" at a participant.
    """

    coordinator: ShardId
    number: int
    state: str
    age_us: int
    waiting_for: ShardId
    keys: int


class Transactions:
    """Runs the cross-shard transactions of all shards that this host leads.

    The host calls ``collect`` for each voter that has transaction work, and ``turn`` at ``deadline_us``.
    """

    def __init__(self, context: HostContext) -> None:
        self.deadline_us = NEVER_US
        self._context = TransactionContext(context)
        self._messenger = self._context.messenger
        self._sync_times = context.sync_times
        self._voters = context.voters
        self._leaders: dict[ShardId, TransactionLeader] = {}
        self._changed: dict[ShardId, TransactionLeader] = {}
        self._paused_until_us: dict[ShardId, int] = {}
        self._tick_us = NEVER_US
        context.reads.on_refused = self._read_refused

    def _read_refused(self, shard: ShardId, hold: Hold, now_us: int) -> None:
        if shard in self._leaders:
            self._leaders[shard].read_refused(hold, now_us)

    def received(self, host: HostId, message: TransactionMessage, now_us: int) -> None:
        self._messenger.received(host, message, now_us)
        self.deadline_us = 0

    def collect(self, voter: Voter, now_us: int) -> None:
        """Process the steps that ``voter`` has applied and the requests that it has deferred."""
        applied, voter.applied_steps = voter.applied_steps, []
        deferred, voter.deferred = voter.deferred, []
        leader = self._leader(voter.shard, now_us)
        if leader is None:
            for client, _ in deferred:
                self._context.pending.fail(client, NotLeader(leader=voter.raft.leader_host, shard=voter.shard))
            return
        for index, steps, outcomes in applied:
            waiters = leader.proposals.take_waiters(index)
            for position, step in enumerate(steps):
                leader.applied(step, outcomes[position], waiters[position] if waiters else None, now_us)
        for client, batch in deferred:
            leader.requested(client, batch, now_us)
        if voter.machine.transactions.overdue_keys:
            voter.expiry.record_overdue(now_us)
        if applied or deferred or voter.machine.transactions.overdue_keys:
            self._mark_changed(leader)

    def _mark_changed(self, leader: TransactionLeader) -> None:
        self._changed[leader.voter.shard] = leader
        self.deadline_us = 0

    def _leader(self, shard: ShardId, now_us: int) -> TransactionLeader | None:
        """Return the shard's ``TransactionLeader``, creating it on demand, or None unless this host leads the shard."""
        leader, voter = self._leaders.get(shard), self._voters.get(shard)
        if leader is not None:
            if leader.voter is voter and leader.is_current:
                return leader
            self._leaders.pop(shard).step_down()
        if voter is None or voter.raft.leading is None or voter.stopped:
            return None
        leader = self._leaders[shard] = TransactionLeader(self._context, voter, now_us)
        self._tick_us = min(self._tick_us, now_us + TICK_US)
        self._mark_changed(leader)
        return leader

    def turn(self, now_us: int) -> list[Voter]:
        """Deliver items, append steps and send messages. Returns the voters that have new entries, or keys to read."""
        voters = self._advance(now_us)
        if self._messenger.inbox:
            # The steps for leaders on this host then share this turn's log write, instead of waiting for its sync.
            voters += [voter for voter in self._advance(now_us) if voter not in voters]
        return voters

    def _advance(self, now_us: int) -> list[Voter]:
        self._deliver(now_us)
        if now_us >= self._tick_us:
            self._tick(now_us)
        changed, self._changed = self._changed, {}
        voters: list[Voter] = []
        served: list[TransactionLeader] = []
        for shard, leader in changed.items():
            is_paused = now_us < self._paused_until_us.get(shard, 0)
            if self._leader(shard, now_us) is not leader:
                continue
            had_time = not leader.voter.machine.time_slice.is_over
            if leader.propose(now_us, is_paused) or leader.voter.cold_writes.waiting:
                voters.append(leader.voter)
            if not leader.is_reading:
                continue
            if had_time:
                served.append(leader)
            else:
                self._mark_changed(leader)
        for leader in served:  # The shards whose reads had to wait go first in the next turn.
            self._mark_changed(leader)
        self._messenger.flush(now_us)
        self.deadline_us = 0 if self._messenger.inbox or self._changed else self._tick_us
        return voters

    def _deliver(self, now_us: int) -> None:
        while self._messenger.inbox:
            inbox, self._messenger.inbox = self._messenger.inbox, []
            for sender, receiver, item in inbox:
                self._context.silent_since_us.pop(sender, None)
                leader = self._leader(receiver, now_us)
                if leader is not None:
                    leader.received(sender, item, now_us)
                    self._mark_changed(leader)

    def _tick(self, now_us: int) -> None:
        for shard in list(self._leaders):
            leader = self._leader(shard, now_us)
            if leader is None:
                continue
            leader.tick(now_us)
            self._mark_changed(leader)
            if leader.is_idle:
                del self._leaders[shard], self._changed[shard]
        self._tick_us = now_us + TICK_US if self._leaders else NEVER_US

    # For splits, backups and monitoring.

    def are_splits_delayed(self, now_us: int) -> bool:
        """Returns whether a coordinator is running a transaction again that a split has aborted (``restarts``)."""
        return max(self._context.splits_delayed_until_us.values(), default=0) > now_us

    def pause(self, shard: ShardId, until_us: int) -> None:
        """Delay new writing transactions that ``shard`` coordinates until ``until_us``. 0 ends the pause.

        The pause has no effect while another host leads the shard.
        """
        self._paused_until_us[shard] = until_us
        if shard in self._leaders:
            self._mark_changed(self._leaders[shard])

    @property
    def committed(self) -> int:
        return self._context.committed

    @property
    def conflicted(self) -> int:
        return self._context.conflicted

    @property
    def aborted(self) -> int:
        return self._context.aborted

    def allowance_us(self, shard: ShardId, syncs: int, now_us: int) -> int:
        """Return the time that ``syncs`` consecutive syncs take on slow disks: this host's, or the followers'."""
        leading = self._voters[shard].raft.leading
        commit_us = 0 if leading is None else min(leading.commit_us, WORKING_SYNC_US_MAX)
        return max(self._sync_times.allowance_us(syncs, now_us), syncs * commit_us)

    def open_transactions(self, shard: ShardId, now_us: int) -> list[OpenTransaction]:
        """Return the open records and holds of a local voter.

        Only a leader knows which participant a record waits for.
        """
        machine, leader = self._voters[shard].machine, self._leaders.get(shard)
        found: list[OpenTransaction] = []
        for number, record in machine.transactions.records.items():
            progress = None if leader is None else leader.coordinator.open.get(number)
            age_us = machine.time_us - record.time_us if progress is None else now_us - progress.started_us
            state = "committing" if record.is_committed else "preparing"
            waiting_for = shard if progress is None else progress.waiting_for
            found.append(OpenTransaction(shard, number, state, age_us, waiting_for, len(record.begin.shards)))
        for (coordinator, number), hold in machine.transactions.holds.items():
            if coordinator != shard:
                age_us = hold.age_us(now_us, machine.time_us)
                found.append(OpenTransaction(coordinator, number, "prepared", age_us, coordinator, len(hold.keys)))
        return found
