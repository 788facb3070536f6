"""Linearizable reads without log entries: ReadIndex, batched into rounds, and the leader's lease (thesis 6.4).

A leader notes its commit index when a read arrives, then makes sure that it still leads: it sends
a numbered round of heartbeats and waits for a quorum to acknowledge it. A read joins the first
round sent *after* it arrived, since an older round proves nothing about the time since
(docs/protocol.md, "Linearizable reads"). All reads of one turn share one round.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from shardraft.config import RaftConfig
from shardraft.raft.ready import ReadLost, ReadState
from shardraft.types import Index

_MILLION: Final = 1_000_000


class ReadIndex:
    """The reads that one leader of one term has not answered; gone with the term.

    ``count`` is how many there are; the leader refuses more than ``read_indexes_max``.
    """

    __slots__ = ("_forming", "_rounds", "_waiting", "count")

    def __init__(self) -> None:
        self.count = 0
        self._waiting: list[int] = []
        self._forming: list[ReadState] = []
        self._rounds: deque[tuple[int, list[ReadState]]] = deque()

    @property
    def forming(self) -> bool:
        """Whether reads have arrived since the last round was sent."""
        return bool(self._forming)

    @property
    def unacknowledged(self) -> bool:
        """Whether any round with reads waits for its quorum."""
        return bool(self._rounds)

    def wait(self, context: int) -> None:
        """A read came before the leader committed anything in its own term; its commit index may be out of date."""
        self._waiting.append(context)
        self.count += 1

    def add(self, context: int, commit_index: Index) -> None:
        """A read arrives; it will be answered at ``commit_index``, the commit index of this moment."""
        self._forming.append(ReadState(context, commit_index))
        self.count += 1

    def take_waiting(self) -> list[int]:
        """The reads that waited for the first commit of the term, which has come."""
        taken, self._waiting = self._waiting, []
        self.count -= len(taken)
        return taken

    def begin_round(self, number: int) -> None:
        """Round ``number`` leaves: every read that has arrived so far joins it."""
        if self._forming:
            self._rounds.append((number, self._forming))
            self._forming = []

    def acknowledged(self, number: int) -> list[ReadState]:
        """A quorum acknowledged round ``number``, and so every earlier one: these reads may be answered."""
        answered: list[ReadState] = []
        while self._rounds and self._rounds[0][0] <= number:
            answered += self._rounds.popleft()[1]
        self.count -= len(answered)
        return answered

    def lose_all(self) -> list[ReadLost]:
        """The leader steps down: a change of term voids every unanswered read."""
        lost = [ReadLost(context) for context in self._waiting]
        lost += [ReadLost(state.context) for _, states in self._rounds for state in states]
        lost += [ReadLost(state.context) for state in self._forming]
        self._waiting, self._forming, self.count = [], [], 0
        self._rounds.clear()
        return lost


class LeaderLease:
    """A leader's lease: for how long a round that a quorum acknowledged answers reads (thesis 6.4.1).

    Whoever acknowledges a round gives no vote for ``lease_ms`` of its own clock, so nobody else can be elected before
    that has passed since the round was *sent*. Nothing is known of when the round arrived, and both clocks may be off
    by rho, each in its own direction: hence the lease runs from the sending and is shortened by both. Times are those
    of the leader's clock. See docs/protocol.md, "Leases".
    """

    __slots__ = ("_duration_us", "_ended", "_expires_us", "_rounds")

    def __init__(self, config: RaftConfig) -> None:
        self._duration_us = config.lease_ms * 1000 * (_MILLION - config.rho_ppm) // (_MILLION + config.rho_ppm)
        self._rounds: deque[tuple[int, int]] = deque()
        self._expires_us = 0
        self._ended = config.lease_ms == 0

    def holds(self, now_us: int) -> bool:
        """Whether nobody else can lead at ``now_us``."""
        return now_us < self._expires_us

    def round_sent(self, number: int, now_us: int) -> None:
        """Round ``number`` leaves at ``now_us`` or later."""
        if not self._ended:
            self._rounds.append((number, now_us))

    def acknowledged(self, number: int) -> None:
        """A quorum acknowledged round ``number``, and so every earlier one."""
        rounds = self._rounds
        while rounds and rounds[0][0] <= number:
            self._expires_us = rounds.popleft()[1] + self._duration_us

    def renew(self) -> None:
        """The configuration changed: what the former quorum promised does not count against the next but one."""
        self._rounds.clear()
        self._expires_us = 0

    def end(self) -> None:
        """TimeoutNow is about to leave. There is no lease in this term any more: the message may arrive at any time."""
        self.renew()
        self._ended = True
