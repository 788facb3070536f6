"""Linearizable reads without log entries: ReadIndex and the leader lease (thesis 6.4).

A leader records its commit index when a read arrives, and then confirms that it still leads: it sends a numbered round
of heartbeats and waits for a quorum to acknowledge it. A read must use a round sent *after* it arrived, because another
leader may have been elected since an earlier round (docs/protocol/reads.md, "Linearizable reads"). All reads of one
turn share one round.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from shardraft.config import RaftConfig
from shardraft.raft.ready import ReadLost, ReadState
from shardraft.types import Index

_MILLION: Final = 1_000_000


class ReadIndex:
    """The pending reads of one leader in one term."""

    __slots__ = ("_forming", "_rounds", "_waiting", "count")

    def __init__(self) -> None:
        self.count = 0
        """The total number of pending reads. The leader limits it to ``read_indexes_max``."""
        self._waiting: list[int] = []
        """The request ids (``context``) of the reads that are deferred until an entry of this term is committed."""
        self._forming: list[ReadState] = []
        """The reads that will join the next round."""
        self._rounds: deque[tuple[int, list[ReadState]]] = deque()
        """The number and the reads of each round that waits for a quorum, oldest first."""

    @property
    def forming(self) -> bool:
        """Whether any read is waiting for the next round to be sent."""
        return bool(self._forming)

    @property
    def unacknowledged(self) -> bool:
        """Whether any read is waiting for a quorum to acknowledge its round."""
        return bool(self._rounds)

    def wait(self, context: int) -> None:
        """Defer a read until the leader commits an entry of its own term.

        Before that, its commit index may be outdated.
        """
        self._waiting.append(context)
        self.count += 1

    def add(self, context: int, commit_index: Index) -> None:
        """Add a read to the next round. Its read index is ``commit_index``, the leader's current commit index."""
        self._forming.append(ReadState(context, commit_index))
        self.count += 1

    def take_waiting(self) -> list[int]:
        """Remove and return the contexts of the deferred reads, once an entry of the term is committed."""
        taken, self._waiting = self._waiting, []
        self.count -= len(taken)
        return taken

    def begin_round(self, number: int) -> None:
        """Assign the reads added since the previous round to round ``number``, which is about to be sent."""
        if self._forming:
            self._rounds.append((number, self._forming))
            self._forming = []

    def acknowledged(self, number: int) -> list[ReadState]:
        """Remove and return the reads of all rounds up to ``number``, which a quorum has acknowledged."""
        answered: list[ReadState] = []
        while self._rounds and self._rounds[0][0] <= number:
            answered += self._rounds.popleft()[1]
        self.count -= len(answered)
        return answered

    def lose_all(self) -> list[ReadLost]:
        """Remove all pending reads and return them as lost, because the leader steps down."""
        lost = [ReadLost(context) for context in self._waiting]
        lost += [ReadLost(state.context) for _, states in self._rounds for state in states]
        lost += [ReadLost(state.context) for state in self._forming]
        self._waiting, self._forming, self.count = [], [], 0
        self._rounds.clear()
        return lost


class LeaderLease:
    """The period during which a leader may answer reads without a heartbeat round (thesis 6.4.1).

    A voter that acknowledges a round grants no vote for ``lease_ms`` on its own clock. So once a quorum has
    acknowledged a round, no other leader can be elected within ``lease_ms`` of when it was *sent*. The lease starts at
    the send time because the arrival time is unknown. It is shortened by ``rho_ppm`` twice, because the two clocks may
    drift in opposite directions. All times are on the leader's clock. See docs/protocol/reads.md, "Leases".
    """

    __slots__ = ("_duration_us", "_ended", "_expires_us", "_rounds")

    def __init__(self, config: RaftConfig) -> None:
        self._duration_us = config.lease_ms * 1000 * (_MILLION - config.rho_ppm) // (_MILLION + config.rho_ppm)
        self._rounds: deque[tuple[int, int]] = deque()
        """The number and send time of each round that no quorum has acknowledged yet, oldest first."""
        self._expires_us = 0
        self._ended = config.lease_ms == 0
        """Whether leases are disabled for the rest of this term."""

    def holds(self, now_us: int) -> bool:
        """Returns whether the lease is valid at ``now_us``, so that no other replica can be the leader."""
        return now_us < self._expires_us

    @property
    def is_renewing(self) -> bool:
        """Whether a round that would extend the lease awaits a quorum."""
        return bool(self._rounds)

    def round_sent(self, number: int, now_us: int) -> None:
        """Record the send time of round ``number``. ``now_us`` must not be later than the actual send time."""
        if not self._ended:
            self._rounds.append((number, now_us))

    def acknowledged(self, number: int) -> None:
        """Extend the lease from the send time of round ``number``, which a quorum has acknowledged."""
        rounds = self._rounds
        while rounds and rounds[0][0] <= number:
            self._expires_us = rounds.popleft()[1] + self._duration_us

    def reset(self) -> None:
        """Invalidate the lease until a quorum acknowledges a round that is sent after this call.

        Each configuration change requires this: after two changes, a new quorum need not overlap the quorum that
        granted the lease.
        """
        self._rounds.clear()
        self._expires_us = 0

    def end(self) -> None:
        """Disable the lease for the rest of this term. This must precede sending TimeoutNow.

        That message may be delayed arbitrarily, and starts an election that ignores the lease.
        """
        self.reset()
        self._ended = True
