"""Checks that a linearizable read of several keys is whole (docs/protocol/reads.md), against the committed history.

A result *reflects* the write whose version it has, and all earlier writes of that key. If it reflects one write of a
transaction or an atomic batch, each requested key that the transaction wrote or read must be at least as new as the
transaction left it.

An absent key has no revision, so it may stand for any version in which it was absent during the read. The check starts
with the oldest one and advances only when it must. A newer version reflects more, so if that choice fails, all do.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import combinations
from typing import TYPE_CHECKING, Final

from shardraft.shards.keyspace import KeyRange
from shardraft.sim.checks.oracle import Origin, ShardOracle
from shardraft.sim.failure import SimulationFailure
from shardraft.types import INTEGER_MAX, Revision

if TYPE_CHECKING:
    from shardraft.sim.world import World

_UNCERTAIN_KEYS_MAX: Final = 8
"""A count is checked only if at most this many keys appeared or disappeared during it, because each subset is tried."""


class WholeReadCheck:
    """The check of one read. Create it when the read begins, and call one of its methods when the read has ended."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._shard_map = world.shard_map
        self._slot_bytes = world.shard_map.partitioning.slot_bytes
        self._floors = {each.shard: world.invariants.oracle(each.shard).revision for each in world.shard_map.shards}
        self._oracles: list[ShardOracle] = []
        self._is_requested: Callable[[bytes], bool] = KeyRange().holds
        self._changes: dict[bytes, list[tuple[Revision, bool, Origin]]] = {}
        """For each requested routing key, the revision and origin of each change, and whether the key then existed."""
        self._needs: dict[Origin, list[tuple[bytes, Revision]]] = {}

    def check_keys(self, keys: Sequence[bytes], found: Mapping[bytes, Revision], must_be_whole: bool) -> None:
        """Check a read of ``keys``, with the revisions in ``found``. Each key must in any case be current."""
        self._load(set(keys).__contains__)
        self._check_revisions(f"a read of {len(keys)} keys", found, must_be_whole)

    def check_range(self, covered: KeyRange, found: Mapping[bytes, Revision], must_be_whole: bool) -> None:
        """Check a scan that returned all keys in ``covered``, with the revisions in ``found``."""
        self._load(covered.holds)
        self._check_revisions(f"a scan of {covered}", found, must_be_whole)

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
        """Return the ascending revisions of the versions that ``key`` had during the read, and in which it ``exists``.

        Revision 0 is the version before the key's first change.
        """
        first = self._last_change(key, self._floors[self._shard_map.shard_of(key).shard])
        later = [revision for revision, existed, _ in self._changes[key] if revision >= first and existed == exists]
        return later if exists or first else [0, *later]

    def _last_change(self, key: bytes, until: Revision) -> Revision:
        return max([revision for revision, _, _ in self._changes[key] if revision <= until], default=0)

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

    def _name(self, routing_key: bytes) -> str:
        return repr(routing_key[self._slot_bytes :])
