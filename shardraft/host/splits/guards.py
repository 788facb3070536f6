"""Detects an unfinished split, during which the parent must keep its replicas and the shard map must keep the child."""

from __future__ import annotations

from typing import Final

from shardraft.host.replica import Replica
from shardraft.host.voter import Voter
from shardraft.kv.splits import DIVIDE, decode_split_step
from shardraft.raft.entry import Entry, EntryKind
from shardraft.shards.splits import Split
from shardraft.types import NO_REPLICA, ShardId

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


def unapplied_divisions(replica: Replica) -> list[Entry]:
    """Return the ``DIVIDE`` entries that ``replica`` has not applied; none while it installs a snapshot."""
    index, log = replica.machine.last_applied + 1, replica.log
    divisions: list[Entry] = []
    while index <= log.last_index and not replica.installing:
        entries = log.entries(index, log.last_index + 1, _SCANNED_BYTES_MAX)
        steps = [entry for entry in entries if entry.kind == EntryKind.SPLIT]
        divisions += [entry for entry in steps if decode_split_step(entry.payload).action == DIVIDE]
        index += len(entries)
    return divisions


def pending_splits(voter: Voter) -> list[Split]:
    """Return the splits in the log of ``voter`` that it has yet to make, and that are or can still be committed.

    An uncommitted split of a leaderless shard is left out, because a forced recovery must be able to undo it. A staging
    replica never notices that its leader is gone, so only its committed splits count.
    """
    if voter.stopped:
        return []
    is_led = voter.raft.leader != NO_REPLICA and voter.raft.is_electable()
    entries = [entry for entry in unapplied_divisions(voter) if is_led or entry.index <= voter.commit_index]
    splits = [decode_split_step(entry.payload).split for entry in entries]
    return [split for split in splits if split.epoch > voter.machine.epoch]
