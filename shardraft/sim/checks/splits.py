"""Checks shard splits: each was recorded in advance in shard 1, the shards' ranges cover all keys without overlap, and
each new child shard is durable on a majority.
"""

from __future__ import annotations

from collections.abc import Mapping

from shardraft.kv.splits import RECORD, decode_split_step
from shardraft.raft.entry import Entry
from shardraft.shards.shard_map import ShardMap
from shardraft.shards.splits import Split, decode_splits
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.store import SimStore
from shardraft.types import HostId, Membership, ShardId


class SplitChecks:
    """Checks shard splits. Each ``check_*`` raises ``SimulationFailure``."""

    def __init__(self, shard_map: ShardMap, stores: Mapping[HostId, SimStore]) -> None:
        self.shard_map = shard_map
        """The shard map with every committed split."""
        self.recorded: tuple[Split, ...] = ()
        """The split intent, which shard 1 stores to put all splits in one order: all earlier splits, and the
        next one.
        """
        self.young: dict[ShardId, tuple[Split, Entry, Membership]] = {}
        """The child shards that have not committed an entry yet, each with its split, its split entry and its
        members.
        """
        self._stores = stores

    def record_step(self, entry: Entry) -> None:
        """Update ``recorded`` if the committed ``entry`` records the next planned split in shard 1."""
        step = decode_split_step(entry.payload)
        if step.action == RECORD and step.previous_epoch == (self.recorded[-1].epoch if self.recorded else 0):
            self.recorded = decode_splits(step.intent)

    def check_split(self, entry: Entry, membership: Membership) -> None:
        """Check that the split in ``entry`` was recorded in advance in shard 1, and directly follows the committed
        splits.

        Then add the split to ``shard_map``.
        """
        intent = decode_splits(decode_split_step(entry.payload).intent)
        if intent != self.recorded or intent[:-1] != self.shard_map.splits:
            raise SimulationFailure(f"splits: {intent[-1]} is not the register's intent, or not the next split")
        self.shard_map = self.shard_map.with_splits(intent)
        self.young[intent[-1].child] = intent[-1], entry, membership

    def check_map(self, host: HostId, shard_map: ShardMap) -> None:
        """Check that a host's shard map has exactly the committed splits up to its epoch.

        ``ShardMap`` itself validates that its ranges cover all keys without overlap.
        """
        if shard_map.splits != tuple([each for each in self.shard_map.splits if each.epoch <= shard_map.epoch]):
            raise SimulationFailure(f"splits: the map of epoch {shard_map.epoch} on {host} is not the committed one")

    def check_disks(self) -> None:
        """Check that a majority of disks can rebuild each child shard that has not committed an entry yet.

        After a child's first commit, ``checks.members`` checks its durability.
        """
        for split, entry, membership in self.young.values():
            hosts = [member.host for member in membership.members]
            able = [host for host in hosts if _can_rebuild(self._stores[host], split, entry)]
            if 2 * len(able) <= len(hosts):
                raise SimulationFailure(f"splits: only hosts {able} of {hosts} can rebuild shard {split.child}")


def _can_rebuild(store: SimStore, split: Split, entry: Entry) -> bool:
    child, parent = store.states.get(split.child), store.states.get(split.parent)
    if child is not None and child.state.last_applied:
        return True
    if parent is None or parent.state.last_applied >= entry.index:
        return False
    return store.logs[split.parent].term_at(entry.index) == entry.term
