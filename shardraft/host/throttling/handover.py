"""Transfers the leaderships of a throttled host to clearly faster voters."""

from __future__ import annotations

from collections import Counter
from typing import Final

from shardraft.host.context import HostContext
from shardraft.host.control.priorities import apply_preferences
from shardraft.host.voter import Voter
from shardraft.types import HostId

HANDOVERS_MAX: Final = 32
"""The most leaderships in one step. A throttled host has too little CPU time to wake all its groups at once."""


class Handover:
    """A pass over the shards that this host leads.

    Each shard takes two steps. The first requests the followers' reports, and the second acts on them.
    """

    def __init__(self, context: HostContext) -> None:
        self._voters = context.voters
        self._touch = context.touch
        self._addresses = context.addresses
        self._waiting: list[Voter] = []
        self._asked: list[Voter] = []
        self._leads: Counter[HostId] = Counter()
        """How many of the local shards each host leads, including the transfers of this pass."""

    def begin(self) -> None:
        """Begin a pass, unless one is in progress."""
        if not self._waiting:
            self._waiting = [voter for voter in self._voters.values() if voter.raft.leading is not None]
            self._leads = Counter([voter.raft.leader_host for voter in self._voters.values()])

    def cancel(self) -> None:
        self._waiting, self._asked = [], []

    def step(self, now_us: int) -> None:
        if self._asked:
            apply_preferences(self._addresses.as_of(now_us), self._asked, self._touch)
            for voter in self._asked:
                self._hand_over(voter, now_us)
        self._asked, self._waiting = self._waiting[:HANDOVERS_MAX], self._waiting[HANDOVERS_MAX:]
        for voter in self._asked:
            if voter.raft.leading is not None and not voter.stopped:
                voter.raft.advance(now_us)
                voter.raft.leading.transfer.request_reports()
                self._touch(voter)

    def _hand_over(self, voter: Voter, now_us: int) -> None:
        raft = voter.raft
        if raft.leading is None or voter.stopped:
            return
        raft.advance(now_us)
        candidates = [
            (raft.preferences.priority_of(host), -self._leads[host], replica, host)
            for replica in raft.leading.transfer.faster_voters()
            for host in [raft.host_of(replica)]
        ]
        if not candidates:
            return
        _, _, target, target_host = max(candidates)
        self._leads[target_host] += 1
        # Where this replica is the preferred one, the leadership returns after a recovery even without the planner.
        raft.transfer(target, now_us, keep=raft.preferred != raft.replica)
        self._touch(voter)
