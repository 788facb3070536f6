"""Splits follow the register, ranges tile the keys, and no range rests on a minority of disks."""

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
    """``shard_map`` has every committed split. Each ``check_*`` raises ``SimulationFailure``."""

    def __init__(self, shard_map: ShardMap, stores: Mapping[HostId, SimStore]) -> None:
        self.shard_map = shard_map
        self.recorded: tuple[Split, ...] = ()
        """The register's intent."""
        self.young: dict[ShardId, tuple[Split, Entry, Membership]] = {}
        """The children that have not committed an entry, each with the entry that made it and its members."""
        self._stores = stores

    def note_step(self, entry: Entry) -> None:
        """A split entry is committed."""
        step = decode_split_step(entry.payload)
        if step.action == RECORD and step.previous_epoch == (self.recorded[-1].epoch if self.recorded else 0):
            self.recorded = decode_splits(step.intent)

    def check_split(self, entry: Entry, membership: Membership) -> None:
        """``entry`` splits its shard."""
        intent = decode_splits(decode_split_step(entry.payload).intent)
        if intent != self.recorded or intent[:-1] != self.shard_map.splits:
            raise SimulationFailure(f"splits: {intent[-1]} is not the register's intent, or not the next split")
        self.shard_map = self.shard_map.with_splits(intent)
        self.young[intent[-1].child] = intent[-1], entry, membership

    def check_map(self, host: HostId, shard_map: ShardMap) -> None:
        """A map validates its own tiling, so it is enough that each epoch has the same splits everywhere."""
        if shard_map.splits != tuple([each for each in self.shard_map.splits if each.epoch <= shard_map.epoch]):
            raise SimulationFailure(f"splits: the map of epoch {shard_map.epoch} on {host} is not the committed one")

    def check_disks(self) -> None:
        """From its first commit on, a child is protected by its own majority, which ``members`` checks."""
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
