"""The shard map: the range of routing keys that each shard owns, and the hosts of its replicas."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable
from typing import Final

import attrs

from shardraft.shards.keyspace import (
    SLOT_BYTES,
    SLOTS_MAX,
    KeyRange,
    Partitioning,
    routing_key,
    slot_heads,
    slot_of,
    split_evenly,
)
from shardraft.shards.labels import HostLabel, newest_labels
from shardraft.shards.marks import Mark, MarkKind, expectation_marks, newest
from shardraft.shards.removals import Removal, newest_removals
from shardraft.shards.splits import FIRST_EPOCH, SHARDS_MAX, Split, outside_tags
from shardraft.types import META_SHARD, NO_REPLICA, HostId, Index, Membership, ReplicaId, ShardId

__all__ = ["HostAddress", "Partitioning", "Shard", "ShardMap", "SLOTS_DEFAULT", "VOTERS_ALLOWED"]

SLOTS_DEFAULT: Final = 1024
VOTERS_ALLOWED: Final = (1, 3, 5)
"""The allowed numbers of voters per shard.

An even number survives no more failures than the odd number below it, and more than five voters only add latency.
"""
_HOST_ID_MAX: Final = 2**32 - 1
_SHARD_ID_MAX: Final = 2**32 - 1


@attrs.frozen(slots=True)
class Shard:
    """One shard: its range of routing keys and its Raft configuration."""

    shard: ShardId
    key_range: KeyRange
    membership: Membership
    membership_index: Index = 0
    """The log index of the entry that set ``membership``; 0 for the initial one. The higher index is the newer."""

    def without(self, host: HostId) -> Shard:
        """Return the shard without its replica on ``host``, unless that is the only voter.

        A changed result has ``membership_index`` 0, so any configuration from the shard's log supersedes it.
        """
        membership = self.membership
        replica = membership.replica_on(host)
        if replica == NO_REPLICA or membership.voters == (replica,):
            return self
        staging = _drop(membership.staging, replica)
        rest = Membership(
            members=tuple(member for member in membership.members if member.replica != replica),
            voters=_drop(membership.voters, replica),
            voters_outgoing=_drop(membership.voters_outgoing, replica),
            staging=staging,
            leaving=_drop(membership.leaving, replica) if staging else (),
        )
        return Shard(self.shard, self.key_range, rest)


def _drop(replicas: tuple[ReplicaId, ...], replica: ReplicaId) -> tuple[ReplicaId, ...]:
    return tuple(each for each in replicas if each != replica)


@attrs.frozen(slots=True)
class HostAddress:
    """A voter host and its listening address, as "HOST:PORT"."""

    host: HostId
    endpoint: str


@attrs.frozen(slots=True)
class ShardMap:
    """The shards and voter hosts of a cluster.

    ``shards`` are sorted by range, and cover all keys without gap or overlap. ``splits`` lists all splits since the
    cluster was founded, in order, and ``epoch`` increases with each.

    Raises ``ValueError`` if these invariants do not hold, or if a shard has a replica on a host that is not in
    ``hosts``.
    """

    cluster_id: bytes
    epoch: int
    partitioning: Partitioning
    slots: int
    hosts: tuple[HostAddress, ...]
    shards: tuple[Shard, ...]
    marks: tuple[Mark, ...] = ()
    splits: tuple[Split, ...] = ()
    labels: tuple[HostLabel, ...] = ()
    removals: tuple[Removal, ...] = ()
    # Lookup tables, derived once from the fields above, because the router does a lookup for every operation.
    _starts: list[bytes] = attrs.field(init=False, eq=False, repr=False)
    _by_slot: tuple[Shard, ...] = attrs.field(init=False, eq=False, repr=False)
    _slot_heads: tuple[bytes, ...] = attrs.field(init=False, eq=False, repr=False)
    _by_id: dict[ShardId, Shard] = attrs.field(init=False, eq=False, repr=False)
    _host_by_id: dict[HostId, HostAddress] = attrs.field(init=False, eq=False, repr=False)
    _label_by_host: dict[HostId, HostLabel] = attrs.field(init=False, eq=False, repr=False)

    def __attrs_post_init__(self) -> None:
        object.__setattr__(self, "_starts", [shard.key_range.start for shard in self.shards])
        object.__setattr__(self, "_by_id", {shard.shard: shard for shard in self.shards})
        object.__setattr__(self, "_host_by_id", {address.host: address for address in self.hosts})
        object.__setattr__(self, "_label_by_host", {label.host: label for label in self.labels})
        _check_slots(self)
        _check_hosts(self.hosts)
        _check_coverage(self.shards)
        _check_splits(self)
        for shard in self.shards:
            _check_shard(shard, self._host_by_id)
        object.__setattr__(self, "_by_slot", self._slot_table())
        object.__setattr__(self, "_slot_heads", slot_heads(self.slots))

    def _slot_table(self) -> tuple[Shard, ...]:
        if self.partitioning is not Partitioning.HASH:
            return ()
        begins = [int.from_bytes(start, "big") for start in self._starts]
        table: list[Shard] = []
        for shard, begin, end in zip(self.shards, begins, [*begins[1:], self.slots], strict=True):
            table += [shard] * (end - begin)
        return tuple(table)

    @classmethod
    def bootstrap(
        cls,
        cluster_id: bytes,
        hosts: tuple[HostAddress, ...],
        shards: int,
        partitioning: Partitioning = Partitioning.HASH,
        slots: int = SLOTS_DEFAULT,
        voters_max: int = 5,
    ) -> ShardMap:
        """Return the initial map of a cluster: epoch 1, and ``shards`` equal ranges with the ids 1 to ``shards``.

        Each shard has 1, 3 or 5 voters: as many as the number of hosts and ``voters_max`` allow. Its replicas are on
        consecutive hosts, and the host of replica 1 rotates from shard to shard.

        Raises ``ValueError`` if there are no hosts, if ``voters_max`` is not 1, 3 or 5, or if there are more shards
        than slots.
        """
        if voters_max not in VOTERS_ALLOWED:
            raise ValueError(f"a shard has 1, 3 or 5 voters, not {voters_max}")
        if not hosts:
            raise ValueError("a cluster needs at least one host")
        voters = max(count for count in VOTERS_ALLOWED if count <= min(len(hosts), voters_max))
        # To spread replicas evenly, start each shard on the host after the previous shard's last replica. If replica 1,
        # the first leader, would then never be placed on some hosts, advance by one host per shard instead.
        stride = voters if voters_max == 3 and len(hosts) % voters else 1
        ranges = split_evenly(shards, slots if partitioning is Partitioning.HASH else SLOTS_MAX)
        return cls(
            cluster_id=cluster_id,
            epoch=FIRST_EPOCH,
            partitioning=partitioning,
            slots=slots,
            hosts=hosts,
            shards=tuple(
                Shard(number + 1, key_range, _round_robin(hosts, number * stride, voters))
                for number, key_range in enumerate(ranges)
            ),
        )

    def joined_with(self, other: ShardMap) -> ShardMap:
        """Merge two maps: return the one with the higher epoch, plus the hosts and newer configurations of the other.

        With equal epochs this map is the base, and is returned itself if ``other`` adds nothing. If both maps list a
        host, the address in the base map wins. Configurations are not merged if the epochs differ and the base map has
        no splits. Each host gets its newer label and removal record, and ``departed_hosts`` are left out.

        The expectations are merged too, because the base map may not have received them yet.
        """
        later, earlier = (other, self) if other.epoch > self.epoch else (self, other)
        joined = later.with_hosts(earlier.hosts).with_removals(earlier.removals)
        if later.epoch == earlier.epoch or later.splits:
            shards = tuple([_later(shard, earlier.shard_by_id(shard.shard) or shard) for shard in later.shards])
            joined = joined if shards == later.shards else attrs.evolve(joined, shards=shards)
        departed = joined.departed_hosts()
        if departed:
            joined = attrs.evolve(joined, hosts=tuple([each for each in joined.hosts if each.host not in departed]))
        joined = joined.with_labels(earlier.labels)
        expectations = expectation_marks(earlier.marks)
        if expectations and earlier.marks != joined.marks:
            marks = newest([*joined.marks, *expectations])
            joined = joined if marks == joined.marks else attrs.evolve(joined, marks=marks)
        return later if departed and joined == later else joined

    def with_splits(self, splits: tuple[Split, ...], epoch: int = 0) -> ShardMap:
        """Return this cluster's map after exactly ``splits``. The epoch is ``epoch``, or if that is 0, the last
        split's.

        A shard that is not in this map gets its parent's configuration, until a newer one is received. Raises
        ``ValueError`` for an impossible split.
        """
        founders = self._founders()
        if splits and len(founders) + len(splits) > SHARDS_MAX:
            raise ValueError(f"a cluster has at most {SHARDS_MAX} shards")
        shards = {shard.shard: shard for shard in founders}
        for split in splits:
            parent = shards.get(split.parent)
            if parent is None or split.child in shards:
                raise ValueError(f"there is no shard {split.parent}, or there already is a shard {split.child}")
            self._check_boundary(parent, split.boundary)
            start, end = parent.key_range.start, parent.key_range.end
            child = self._by_id.get(split.child) or Shard(split.child, parent.key_range, parent.membership)
            shards[split.parent] = attrs.evolve(parent, key_range=KeyRange(start, split.boundary))
            shards[split.child] = attrs.evolve(child, key_range=KeyRange(split.boundary, end))
        ordered = tuple(sorted(shards.values(), key=lambda shard: shard.key_range.start))
        last_epoch = splits[-1].epoch if splits else FIRST_EPOCH
        return attrs.evolve(self, epoch=epoch or last_epoch, shards=ordered, splits=splits)

    def _founders(self) -> list[Shard]:
        """Return the shards that the cluster was founded with, each with its original range."""
        children = {split.child for split in self.splits}
        founders = [shard for shard in self.shards if shard.shard not in children]
        ends = [*[shard.key_range.start for shard in founders[1:]], b""]
        return [
            attrs.evolve(shard, key_range=KeyRange(shard.key_range.start, end))
            for shard, end in zip(founders, ends, strict=True)
        ]

    def _check_boundary(self, parent: Shard, boundary: bytes) -> None:
        if boundary == parent.key_range.start or not parent.key_range.holds(boundary):
            raise ValueError(f"the boundary must be inside the range of shard {parent.shard}, after its first key")
        if self.partitioning is Partitioning.RANGE and outside_tags(boundary) != boundary:
            raise ValueError("a boundary ends at its first }, so that keys with one {tag} stay together")

    def first_range(self, shard: ShardId) -> KeyRange:
        """Return the range that ``shard`` had before it was first split. A replay of its log starts with that range."""
        last = self._by_id[shard]
        descendants = {shard}
        for split in self.splits:
            if split.parent in descendants:
                descendants.add(split.child)
                child = self._by_id[split.child]
                last = child if child.key_range.start > last.key_range.start else last
        return KeyRange(self._by_id[shard].key_range.start, last.key_range.end)

    def ancestors_of(self, shard: ShardId) -> list[ShardId]:
        """Return the ancestors of ``shard``, nearest first: the shard that it was split from, its parent, and so on."""
        ancestors: list[ShardId] = []
        for split in reversed(self.splits):
            if split.child == (ancestors[-1] if ancestors else shard):
                ancestors.append(split.parent)
        return ancestors

    @property
    def next_shard(self) -> ShardId:
        """The shard id for the child of the next split.

        One id is skipped for each epoch that a forced recovery skipped, because lost hosts may have used those ids.
        """
        skipped = self.epoch - (self.splits[-1].epoch if self.splits else FIRST_EPOCH)
        return max(self._by_id) + 1 + skipped

    def is_undone(self, shard: ShardId) -> bool:
        """Returns whether a forced recovery skipped the id ``shard``.

        If the lost hosts had created a shard with that id in a split, that shard is permanently gone.
        """
        return shard not in self._by_id and shard < self.next_shard

    def dropped_by(self, splits: tuple[Split, ...]) -> Split | None:
        """Return the first split of this map that ``splits`` lacks, or None.

        Splits are compared by child and boundary, because a repaired map lists a split again with a later epoch.
        """
        kept = {(split.child, split.boundary) for split in splits}
        return next((split for split in self.splits if (split.child, split.boundary) not in kept), None)

    @property
    def may_split(self) -> bool:
        """Whether splits are or ever were allowed, so that one may have happened or be in progress."""
        return self.epoch > FIRST_EPOCH or any(mark.kind is MarkKind.RESHAPE for mark in self.marks)

    @property
    def is_reshaping(self) -> bool:
        """Whether new splits may be started."""
        return any(mark.kind is MarkKind.RESHAPE and mark.value > 0 for mark in self.marks)

    def with_hosts(self, addresses: Iterable[HostAddress]) -> ShardMap:
        """Return the map with those of ``addresses`` whose hosts it lacks, or this same object if there are none."""
        more = [address for address in addresses if self.host_by_id(address.host) is None]
        if not more:
            return self
        return attrs.evolve(self, hosts=tuple(sorted([*self.hosts, *more], key=lambda address: address.host)))

    def with_labels(self, labels: tuple[HostLabel, ...]) -> ShardMap:
        """Return the map with those of ``labels`` that are newer, or this same object if there are none."""
        if labels == self.labels:
            return self
        merged = newest_labels([each for each in (*self.labels, *labels) if each.host in self._host_by_id])
        return self if merged == self.labels else attrs.evolve(self, labels=merged)

    def with_removals(self, removals: tuple[Removal, ...]) -> ShardMap:
        """Return the map with those of ``removals`` that are newer, or this same object if there are none."""
        if removals == self.removals:
            return self
        merged = newest_removals([*self.removals, *removals])
        return self if merged == self.removals else attrs.evolve(self, removals=merged)

    def with_removal(self, host: HostId, *, is_removed: bool) -> ShardMap:
        """Return the map with a record that ``host`` is removed or readmitted, or this same object if it already is."""
        if (host in self.removed_hosts()) == is_removed:
            return self
        version = max([each.version for each in self.removals if each.host == host], default=0)
        return self.with_removals((Removal(host, (version + 1) % 2**64),))

    def removed_hosts(self) -> set[HostId]:
        """Return the hosts that are recorded as removed. ``hosts`` lists one as long as a configuration includes it."""
        return {each.host for each in self.removals if each.version % 2}

    def departed_hosts(self) -> list[HostId]:
        """Return the removed hosts that are still in ``hosts``, although no configuration includes them."""
        return [host for host in sorted(self.removed_hosts()) if host in self._host_by_id and not self.shards_on(host)]

    def label_of(self, host: HostId) -> HostLabel:
        """Return the label of ``host``, or one with the defaults."""
        label = self._label_by_host.get(host)
        return HostLabel(host) if label is None else label

    def domain_of(self, host: HostId) -> str:
        """Return the failure domain in the host's label, or else its address without the port. Empty if unknown."""
        address = self.host_by_id(host)
        return self.label_of(host).domain or ("" if address is None else address.endpoint.rpartition(":")[0])

    def shard_of(self, routing: bytes) -> Shard:
        """Return the shard that owns a routing key. Every key has one."""
        return self.shards[bisect_right(self._starts, routing) - 1]

    def shard_of_slot(self, slot: int) -> Shard:
        """Return the shard that owns ``slot``, which must be in [0, ``slots``). Only for hash partitioning."""
        return self._by_slot[slot]

    def locate(self, key: bytes) -> tuple[Shard, bytes]:
        """Return the shard and the routing key of a *user's* key."""
        by_slot = self._by_slot
        if by_slot:
            slot = slot_of(key, self.slots)
            return by_slot[slot], self._slot_heads[slot] + key
        return self.shard_of(key), key

    def routing_key(self, key: bytes) -> bytes:
        """Return the routing key of a user's key."""
        return routing_key(key, self.partitioning, self.slots)

    def shards_over(self, key_range: KeyRange) -> tuple[Shard, ...]:
        """Return the shards that own any part of ``key_range``, in key order."""
        return tuple(shard for shard in self.shards if not shard.key_range.overlap(key_range).is_empty())

    def shard_by_id(self, shard: ShardId) -> Shard | None:
        """Return the shard with this id, or None if it is not in the map."""
        return self._by_id.get(shard)

    def host_by_id(self, host: HostId) -> HostAddress | None:
        """Return the address of the voter host with this id, or None if it is not in the map."""
        return self._host_by_id.get(host)

    def shards_on(self, host: HostId) -> tuple[Shard, ...]:
        """Return the shards that have a replica on ``host``, in key order."""
        return tuple(shard for shard in self.shards if shard.membership.replica_on(host))


def _later(shard: Shard, other: Shard) -> Shard:
    if other.membership_index <= shard.membership_index and not _omits_members(shard, other):
        return shard
    return Shard(shard.shard, shard.key_range, other.membership, other.membership_index)


def _omits_members(shard: Shard, other: Shard) -> bool:
    """Returns whether ``Shard.without`` has reduced ``other`` to ``shard``.

    That result has index 0 like an initial configuration, but must not hide a member whose removal was refused.
    """
    own, theirs = shard.membership.members, other.membership.members
    return not shard.membership_index and len(own) < len(theirs) and all(each in theirs for each in own)


def _round_robin(hosts: tuple[HostAddress, ...], first: int, voters: int) -> Membership:
    return Membership.of({offset + 1: hosts[(first + offset) % len(hosts)].host for offset in range(voters)})


def _check_slots(shard_map: ShardMap) -> None:
    if not 1 <= shard_map.slots <= SLOTS_MAX:
        raise ValueError(f"a map has 1 to {SLOTS_MAX} slots, not {shard_map.slots}")
    if shard_map.partitioning is Partitioning.HASH:
        # A boundary must be empty or the start of a slot. Otherwise it could separate keys that share a tag.
        for start in shard_map._starts:
            if start and (len(start) != SLOT_BYTES or int.from_bytes(start, "big") >= shard_map.slots):
                raise ValueError(f"the boundary {start.hex()} is not where one of {shard_map.slots} slots begins")


def _check_hosts(hosts: tuple[HostAddress, ...]) -> None:
    for host in _repeated(address.host for address in hosts):
        raise ValueError(f"host {host} is in the map twice")
    for address in hosts:
        if not 1 <= address.host <= _HOST_ID_MAX:
            raise ValueError(f"{address.host} is not a valid host id: host ids are 1 to {_HOST_ID_MAX}")


def _check_coverage(shards: tuple[Shard, ...]) -> None:
    for shard_id in _repeated(shard.shard for shard in shards):
        raise ValueError(f"shard {shard_id} is in the map twice")
    expected = b""
    for position, shard in enumerate(shards):
        start, end = shard.key_range.start, shard.key_range.end
        if start != expected:
            fault = "overlaps the one before" if start < expected else "leaves a gap before it"
            raise ValueError(f"the range of shard {shard.shard} {fault}")
        is_last = position == len(shards) - 1
        if shard.key_range.is_empty() or (not end and not is_last):
            raise ValueError(f"the range of shard {shard.shard} is empty, or has no end before the last one")
        expected = end
    if not shards or expected:
        raise ValueError("the shards do not cover all keys")


def _check_splits(shard_map: ShardMap) -> None:
    epoch = FIRST_EPOCH
    for split in shard_map.splits:
        child = shard_map.shard_by_id(split.child)
        if child is None or child.key_range.start != split.boundary or shard_map.shard_by_id(split.parent) is None:
            raise ValueError(f"the split of shard {split.parent} into shard {split.child} does not match the ranges")
        if not epoch < split.epoch <= shard_map.epoch:
            raise ValueError("the epochs of splits must ascend, up to that of the map")
        epoch = split.epoch


def _check_shard(shard: Shard, hosts: dict[HostId, HostAddress]) -> None:
    if not META_SHARD < shard.shard <= _SHARD_ID_MAX:
        raise ValueError(f"{shard.shard} is not a valid shard id: shard ids are 1 to {_SHARD_ID_MAX}")
    membership = shard.membership
    replicas = {member.replica for member in membership.members}
    if not membership.voters or not replicas.issuperset(
        (*membership.voters, *membership.voters_outgoing, *membership.staging)
    ):
        raise ValueError(f"shard {shard.shard} has no voters, or ones that are not among its members")
    for host in _repeated(member.host for member in membership.members):
        raise ValueError(f"shard {shard.shard} has two replicas on host {host}")
    for member in membership.members:
        if member.host not in hosts:
            raise ValueError(f"shard {shard.shard} has a replica on host {member.host}, which is not in the map")


def _repeated(numbers: Iterable[int]) -> list[int]:
    return sorted(number for number, times in Counter(numbers).items() if times > 1)
