"""Checks that a read of several keys is whole (docs/protocol/reads.md), against the committed history.

A result *reflects* the write whose version it has, and all earlier writes of that key. If it reflects one write of a
transaction or an atomic batch, each requested key that the transaction wrote or read must be at least as new as the
transaction left it.

An absent key has no revision, so it may stand for any version in which it was absent and that the policy allows.
The check starts with the oldest one and advances only when it must. A newer version reflects more, so if that choice
fails, all do.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from itertools import combinations
from typing import TYPE_CHECKING, Final

from shardraft.shards.keyspace import KeyRange
from shardraft.sim.checks.oracle import Origin, ShardOracle
from shardraft.sim.failure import SimulationFailure
from shardraft.types import INTEGER_MAX, Revision, ShardId
from shardraft_router.core.cuts.read_cut import ShardStart

if TYPE_CHECKING:
    from shardraft.sim.world import World

_UNCERTAIN_KEYS_MAX: Final = 8
"""A count is checked only if at most this many keys appeared or disappeared during it, because each subset is tried."""


class Floors:
    """The revisions that a read must reflect: those of whole shards, and those of single user keys."""

    def __init__(self, world: World, of_shards: dict[ShardId, Revision], of_keys: dict[bytes, Revision]) -> None:
        self._of_shards = of_shards
        self._of_keys = of_keys
        self._shard_map = world.shard_map

    def of(self, routing_key: bytes) -> Revision:
        of_key = self._of_keys.get(routing_key[self._shard_map.partitioning.slot_bytes :], 0)
        return max(of_key, self._of_shards.get(self._shard_map.shard_of(routing_key).shard, 0))


def committed_floors(world: World) -> Floors:
    """Return the floors of a linearizable read that begins now."""
    revisions = {each.shard: world.invariants.oracle(each.shard).revision for each in world.shard_map.shards}
    return Floors(world, revisions, {})


class WholeReadCheck:
    """The check of one read. Call one of its methods when the read has ended.

    Without ``floors``, the read is linearizable, and begins now. A read ``at_cut`` may tear a transaction that has no
    lock point.
    """

    def __init__(self, world: World, floors: list[Floors] | None = None, at_cut: bool = False) -> None:
        self._world = world
        self._at_cut = at_cut
        self._slot_bytes = world.shard_map.partitioning.slot_bytes
        self._floors = floors or [committed_floors(world)]
        self._oracles: list[ShardOracle] = []
        self._is_requested: Callable[[bytes], bool] = KeyRange().holds
        self._changes: dict[bytes, list[tuple[Revision, bool, Origin]]] = {}
        """For each requested routing key, the revision and origin of each change, and whether the key then existed."""
        self._needs: dict[Origin, list[tuple[bytes, Revision]]] = {}

    def check_keys(self, keys: Sequence[bytes], found: Mapping[bytes, Revision], must_be_whole: bool) -> None:
        """Check a read of ``keys``, with the revisions in ``found``. Each key must in any case be fresh."""
        self._load(set(keys).__contains__)
        self._check_revisions(f"a read of {len(keys)} keys", found, must_be_whole)

    def check_range(self, covered: KeyRange, found: Mapping[bytes, Revision], must_be_whole: bool) -> None:
        """Check a scan that returned all keys in ``covered``, with the revisions in ``found``."""
        self._load(covered.holds)
        self._check_revisions(f"a scan of {covered}", found, must_be_whole)

    def check_start(self, start: ShardStart, found: Mapping[bytes, Revision]) -> None:
        """After ``check_range``, check that an exact scan has precisely the changes that its stream will skip."""
        oracle = self._world.invariants.oracle(self._world.shard_map.shard_of(start.key_range.start).shard)
        if start.revision != oracle.revision_at(start.index):
            raise SimulationFailure(f"an exact scan claims the wrong revision {start.revision} at {start.index}")
        for key in filter(start.key_range.holds, self._changes):
            expected = 0
            for revision, exists, _ in self._changes[key]:
                if revision <= start.revision or any(first <= revision <= last for first, last in start.parts):
                    expected = revision if exists else 0
            if (returned := found.get(key[self._slot_bytes :], 0)) != expected:
                raise SimulationFailure(f"an exact scan has revision {returned} of {self._name(key)}, not {expected}")

    def check_count(self, wanted: KeyRange, total: int) -> None:
        """Check that some whole result has ``total`` keys."""
        self._load(wanted.holds)
        present = {key: self._versions(key, True) for key in self._changes}
        absent = {key: self._versions(key, False) for key in self._changes}
        uncertain = [key for key in self._changes if present[key] and absent[key]]
        if len(uncertain) > _UNCERTAIN_KEYS_MAX:
            return
        size = total - sum([not versions for versions in absent.values()])
        for chosen in combinations(uncertain, size) if size >= 0 else ():
            if not self._tear({key: present[key] if key in chosen else absent[key] or present[key] for key in absent}):
                return
        raise SimulationFailure(f"a count of {wanted} is not whole: no whole result has {total} keys")

    def _load(self, is_requested: Callable[[bytes], bool]) -> None:
        world = self._world
        self._is_requested = is_requested
        self._oracles = [world.invariants.oracle(each.shard) for each in world.shard_map.shards]
        for oracle in self._oracles:
            for key, revision, value in oracle.changes:
                if is_requested(key[self._slot_bytes :]):
                    self._changes.setdefault(key, []).append((revision, value is not None, oracle.origin_of(revision)))

    def _versions(self, key: bytes, exists: bool) -> list[Revision]:
        """Return the ascending revisions of versions that the read may return, and in which ``key`` ``exists``.

        Revision 0 is the version before the key's first change.
        """
        first = self._last_change(key, max([floors.of(key) for floors in self._floors]))
        later = [revision for revision, existed, _ in self._changes[key] if revision >= first and existed == exists]
        return later if exists or first else [0, *later]

    def _last_change(self, key: bytes, until: Revision) -> Revision:
        changes = self._changes[key]
        count = bisect_right(changes, until, key=lambda change: change[0])
        return changes[count - 1][0] if count else 0

    def _check_revisions(self, read: str, found: Mapping[bytes, Revision], must_be_whole: bool) -> None:
        candidates: dict[bytes, list[Revision]] = {}
        for key in self._changes:
            revision = found.get(key[self._slot_bytes :], 0)
            candidates[key] = [each for each in self._versions(key, revision != 0) if revision in (0, each)]
            if not candidates[key]:
                raise SimulationFailure(f"{read} returned the outdated revision {revision} of {self._name(key)}")
        if must_be_whole and (tear := self._tear(candidates)):
            raise SimulationFailure(f"{read} is not whole: {tear}")

    def _tear(self, candidates: dict[bytes, list[Revision]]) -> str:
        """Describe why no choice of one version per key is whole. Returns "" if one is."""
        unchecked = list(candidates)
        while unchecked:
            key = unchecked.pop()
            for revision, _, origin in self._changes[key]:
                if revision > candidates[key][0]:
                    break
                for other, needed in self._needs_of(origin):
                    versions = candidates.get(other, [0])
                    if versions[0] >= needed:
                        continue
                    if versions[-1] < needed:
                        lacking = "its pending write" if needed == INTEGER_MAX else f"revision {needed}"
                        reflected = f"revision {revision} of {self._name(key)}, from {origin}"
                        return f"it reflects {reflected}, but lacks {lacking} of {self._name(other)}"
                    candidates[other] = [each for each in versions if each >= needed]
                    unchecked.append(other)
        return ""

    def _needs_of(self, origin: Origin) -> list[tuple[bytes, Revision]]:
        """Return the lowest revisions that the requested keys may have in a result that reflects ``origin``."""
        if origin in self._needs:
            return self._needs[origin]
        needs = self._needs[origin] = []
        if self._at_cut and origin[0] == "transaction" and not self._has_lock_point(origin):
            return needs
        for oracle in self._oracles:
            accesses = list(oracle.accesses.get(origin, ()))
            if origin[0] == "transaction":
                # The part in this shard may still be held. What it has read cannot have changed since.
                written, read = oracle.transactions.held_by((origin[1], origin[2]))
                needs += [(key, INTEGER_MAX) for key in written if self._is_requested(key[self._slot_bytes :])]
                accesses += [(oracle.revision, each) for each in read]
            for revision, accessed in accesses:
                keys = [accessed] if isinstance(accessed, bytes) else list(filter(accessed.holds, self._changes))
                needs += [(key, self._last_change(key, revision)) for key in keys if key in self._changes]
        return needs

    def _has_lock_point(self, origin: Origin) -> bool:
        return self._world.invariants.oracle(origin[1]).transactions.has_lock_point((origin[1], origin[2]))

    def _name(self, routing_key: bytes) -> str:
        return repr(routing_key[self._slot_bytes :])
