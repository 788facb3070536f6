"""Detects an unfinished split, during which the parent must keep the replicas that hold the child's keys."""

from __future__ import annotations

from typing import Final

from shardraft.host.voter import Voter
from shardraft.raft.entry import EntryKind
from shardraft.types import ShardId

_SCANNED_BYTES_MAX: Final = 4 << 20


def awaits_child(parent: Voter, voters: dict[ShardId, Voter]) -> bool:
    """Returns whether ``parent`` has been split on this host, and the child is not known to have committed an entry.

    Until the child commits, a majority of the hosts may have the child's keys only in parent replicas that have not
    applied the split yet.

    The result is False if the local child is absent, or is empty and not receiving its state from the local parent. In
    that case the local parent did not apply the split itself: it installed a later snapshot or joined as a new member.
    Another host allowed that only after making this same check.
    """
    splits = parent.machine.splits
    child = voters.get(splits.child)
    if child is None:
        return False
    return child.is_being_filled or (not child.awaits_split_state and child.commit_index <= splits.split_index)


def is_splitting(leader: Voter, voters: dict[ShardId, Voter]) -> bool:
    """Returns whether the leader's log has an unapplied split entry, or ``awaits_child`` is true."""
    index, log = leader.machine.last_applied + 1, leader.log
    while index <= log.last_index:
        entries = log.entries(index, log.last_index + 1, _SCANNED_BYTES_MAX)
        if any(entry.kind == EntryKind.SPLIT for entry in entries):
            return True
        index += len(entries)
    return awaits_child(leader, voters)
