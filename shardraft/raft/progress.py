"""A leader's replication state for one follower (Figure 2, nextIndex and matchIndex; thesis 10.2.1).

::

    PROBE ------ the follower's log matches ------> REPLICATE
     ^ |                                                |
     | +-- its next entry is compacted --> SNAPSHOT     |
     |                                        |         |
     +----- snapshot installed or failed -----+         |
     +------- rejected, or its connection closed -------+

- PROBE: one AppendEntries is in flight at a time, to find the last index at which the logs match.
- REPLICATE: entries are pipelined, and ``next_index`` advances when they are sent. The messages in flight are limited
  in number and in bytes.
- SNAPSHOT: a snapshot transfer is in progress, and no entries are sent.
"""

from __future__ import annotations

from enum import Enum

from shardraft.config import RaftConfig
from shardraft.raft.messages import UNKNOWN_DELAY
from shardraft.types import Index, ReplicaId


class ProgressState(Enum):
    """How the leader replicates to one follower. The module docstring has the transitions."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "copy"


class Progress:
    """One leader's replication state for one follower, valid for one term."""

    __slots__ = (
        "_bytes_max",
        "_force_append",
        "_in_flight",
        "_in_flight_bytes",
        "_messages_max",
        "_probing",
        "_sent_us",
        "active_us",
        "commit_sent",
        "is_slow",
        "lacks_space",
        "match_index",
        "next_index",
        "refuses_deletes",
        "replica",
        "round",
        "state",
        "timer_delay_ms",
    )

    def __init__(self, replica: ReplicaId, next_index: Index, config: RaftConfig, now_us: int) -> None:
        self.replica = replica
        self.state = ProgressState.PROBE
        self.next_index = next_index
        """The index of the next entry to send. Always above ``match_index``."""
        self.match_index: Index = 0
        """The highest index that is known to match the leader's log and to be durable on the follower.

        It never decreases.
        """
        self.commit_sent: Index = 0
        """The highest commit index that AppendEntries or CommitAdvance has sent to the follower."""
        self.round = 0
        """The latest heartbeat round that the follower has acknowledged, or 0."""
        self.lacks_space = False
        """Whether the follower's host was low on disk space, according to its latest heartbeat reply."""
        self.refuses_deletes = self.is_slow = False
        self.timer_delay_ms = UNKNOWN_DELAY
        """This, ``refuses_deletes`` and ``is_slow`` are from the same reply."""
        self.active_us = now_us
        """When the follower last replied, for check-quorum. It starts at the creation time, as a grace period."""
        self._messages_max = config.in_flight_messages_max
        self._bytes_max = config.in_flight_bytes_max
        self._in_flight: list[tuple[Index, int]] = []
        """The last index and the entry bytes of each unacknowledged AppendEntries in REPLICATE, oldest first."""
        self._in_flight_bytes = 0
        self._probing = False
        """Whether probing is paused in PROBE, normally because a probe is in flight."""
        self._force_append = False
        """Whether to send an AppendEntries in REPLICATE even without new entries, to detect a lost message."""
        self._sent_us = now_us

    # What to send

    @property
    def window_full(self) -> bool:
        """Whether the flow-control window is full. If so, no entries are sent until an acknowledgement arrives."""
        return len(self._in_flight) >= self._messages_max or self._in_flight_bytes >= self._bytes_max

    @property
    def has_answered(self) -> bool:
        """Whether the follower has acknowledged an entry or a heartbeat in this term.

        ``active_us`` cannot show this, because it has a value before the first reply.
        """
        return bool(self.match_index or self.round)

    @property
    def in_snapshot(self) -> bool:
        """Whether a snapshot transfer to the follower is in progress."""
        return self.state is ProgressState.SNAPSHOT

    def wants_append(self, last_index: Index) -> bool:
        """Returns whether an AppendEntries should be sent, with entries or as a probe."""
        if self.state is ProgressState.REPLICATE:
            return self._force_append or (self.next_index <= last_index and not self.window_full)
        return self.state is ProgressState.PROBE and not self._probing

    def append_sent_us(self, answered_us: int) -> int:
        """Return when the last AppendEntries was sent, if it can replace a heartbeat; otherwise 0.

        It can if the follower is in REPLICATE and has replied after ``answered_us``.
        """
        return self._sent_us if self.state is ProgressState.REPLICATE and self.active_us > answered_us else 0

    def unsent_commit(self, commit_index: Index) -> Index:
        """Return the commit index to send, capped at ``match_index``.

        0 if it was already sent or the state is not REPLICATE.
        """
        index = min(commit_index, self.match_index)
        return index if index > self.commit_sent and self.state is ProgressState.REPLICATE else 0

    def sent(self, last_index: Index, entry_bytes: int, commit_index: Index, now_us: int) -> None:
        """Record that an AppendEntries ending at ``last_index`` is sent.

        In REPLICATE, its entries count as in flight.
        """
        self._force_append = False
        self._sent_us = now_us
        self.commit_sent = max(self.commit_sent, min(commit_index, last_index))
        if self.state is ProgressState.PROBE:
            self._probing = True
        elif entry_bytes:
            self.next_index = last_index + 1
            self._in_flight.append((last_index, entry_bytes))
            self._in_flight_bytes += entry_bytes

    # Replies

    def acknowledged(self, match_index: Index) -> bool:
        """Record that the follower has persisted the log up to ``match_index``.

        Returns whether ``match_index`` advanced.
        """
        in_flight = self._in_flight
        while in_flight and in_flight[0][0] <= match_index:
            self._in_flight_bytes -= in_flight.pop(0)[1]
        if self.state is ProgressState.PROBE and match_index >= self.match_index:
            self._enter(ProgressState.REPLICATE, max(self.match_index, match_index) + 1)
        if match_index <= self.match_index:
            return False
        self.match_index = match_index
        self.next_index = max(self.next_index, match_index + 1)
        return True

    def refused(self, prev_log_index: Index, agree_index: Index) -> bool:
        """Handle a rejection at ``prev_log_index``. The logs match at most up to ``agree_index``.

        Returns False if the rejection is stale, because later messages have superseded the rejected one.
        """
        if self.state is ProgressState.REPLICATE:
            if prev_log_index <= self.match_index:
                return False
            # An earlier message was lost, so the follower will also reject all later ones.
            self.become_probe()
            return True
        if self.state is ProgressState.SNAPSHOT or prev_log_index != self.next_index - 1:
            return False
        self.next_index = max(min(prev_log_index, agree_index + 1), self.match_index + 1)
        self._probing = False
        return True

    def heartbeat_answered(self, last_index: Index, quiet_us: int, now_us: int) -> bool:
        """Handle a heartbeat reply. Returns whether an AppendEntries should be sent because an earlier one may be lost.

        That is the case if the follower is in PROBE or lacks entries, and was sent no AppendEntries for ``quiet_us``. A
        loss normally shows when the follower rejects the next message, but the last message has no successor.
        """
        if now_us - self._sent_us < quiet_us:
            return False
        if self.state is ProgressState.PROBE:
            self._probing = False
            return True
        if self.state is ProgressState.REPLICATE and self.match_index < last_index:
            self._force_append = True
            return True
        return False

    def probe_now(self) -> None:
        """Send an AppendEntries with the next ``Ready``, because the last one may be lost and no later one would reveal
        that.
        """
        self._probing = False
        self._force_append = self.state is ProgressState.REPLICATE

    # Changing state

    def become_probe(self) -> None:
        """Enter PROBE, starting from the entry after ``match_index``."""
        self._enter(ProgressState.PROBE, self.match_index + 1)

    def become_snapshot(self) -> None:
        """Enter SNAPSHOT, because the entry at ``next_index`` has been compacted."""
        self._enter(ProgressState.SNAPSHOT, self.next_index)

    def resume_from_log(self, first_index: Index) -> None:
        """Switch from SNAPSHOT to REPLICATE if the log, which starts at ``first_index``, has every entry that the
        follower lacks.
        """
        if self.state is ProgressState.SNAPSHOT and self.match_index + 1 >= first_index:
            self._enter(ProgressState.REPLICATE, self.match_index + 1)

    def disconnected(self, now_us: int) -> None:
        """Handle a closed connection, which probably lost the messages in flight.

        Probing resumes when the follower answers a heartbeat or reconnects.
        """
        if self.state is ProgressState.REPLICATE:
            self.become_probe()
        # A follower that was already in PROBE keeps its ``next_index``: ``match_index`` may still be 0, so restarting
        # from there could resend the entire log.
        if self.state is ProgressState.PROBE:
            self._pause_probing(now_us)

    def connected(self) -> None:
        """Resume probing immediately, because the connection is open again."""
        self._probing = False

    def snapshot_finished(self, index: Index | None, last_index: Index, now_us: int) -> None:
        """Enter PROBE after the follower installed the snapshot at ``index``, or the transfer failed (None).

        After a failure, the probe waits for a heartbeat reply, so that a failing transfer is not retried in a tight
        loop. The probe also starts at the end of the log: a follower that rejects a snapshot may have more entries than
        the leader knows, and would reject the next snapshot too.
        """
        self.become_probe()
        if index is None:
            self.next_index = last_index + 1
            self._pause_probing(now_us)
        else:
            self.next_index = max(self.next_index, index + 1)

    def _pause_probing(self, now_us: int) -> None:
        self._probing = True
        self._sent_us = now_us

    def _enter(self, state: ProgressState, next_index: Index) -> None:
        self.state = state
        self.next_index = next_index
        self._in_flight.clear()
        self._in_flight_bytes = 0
        self._probing = False
        self._force_append = False
