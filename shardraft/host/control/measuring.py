"""Measures a shard by walking over its keys, a few in each turn: its size, and the boundary that halves it."""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.errors import InvalidArgument, NotLeader
from shardraft.host.control.places import Places
from shardraft.host.pending import Pending, PendingRequests
from shardraft.host.voter import Voter
from shardraft.kv.records import HEADER_BYTES
from shardraft.requests.splits import MeasureReply, MeasureRequest
from shardraft.shards.boundaries import MiddleFinder, middle_slot, slots_in
from shardraft.shards.keyspace import KeyRange, Partitioning
from shardraft.shards.shard_map import ShardMap
from shardraft.types import NEVER_US, ShardId

STEP_KEYS_MAX: Final = 2048
STEP_BYTES_MAX: Final = 1 << 20
"""What one turn reads for a walk."""
_STEP_US: Final = 4_000
_US_PER_KEY: Final = 8
"""The pace: about a quarter of a core, yet faster than clients can append keys, so that every walk ends."""


@attrs.frozen(slots=True)
class Measurement:
    """What a walk over ``key_range`` found. ``middle`` is empty if no boundary has keys on both sides."""

    key_range: KeyRange
    size_bytes: int
    keys: int
    middle: bytes
    lower_bytes: int
    """The size of the keys below ``middle``."""


class _Walk:
    def __init__(self, voter: Voter, partitioning: Partitioning) -> None:
        self.voter = voter
        self.key_range = voter.machine.key_range
        self.next_start = self.key_range.start
        self.finder = MiddleFinder(partitioning)
        self.waiting: list[Pending] = []


class Measuring:
    """Answers ``MeasureRequest``. ``turn`` is needed from ``deadline_us`` on."""

    def __init__(self, voters: dict[ShardId, Voter], pending: PendingRequests, places: Places) -> None:
        self.deadline_us = NEVER_US
        self._voters = voters
        self._pending = pending
        self._places = places
        self._walks: dict[ShardId, _Walk] = {}
        self._stepped_us = 0

    def requested(self, connection: int, request: MeasureRequest, now_us: int) -> None:
        """A walk outlives a request that times out, and a repeated request joins it."""
        pending = self._pending.admit(connection, request, now_us)
        if pending is None:
            return
        voter = self._voters.get(request.shard)
        if voter is None or voter.stopped or voter.raft.leading is None:
            leader = 0 if voter is None else voter.raft.leader_host
            self._pending.fail(pending, NotLeader(leader=leader, shard=request.shard))
        else:
            self._walk_of(voter, now_us).waiting.append(pending)

    def _walk_of(self, voter: Voter, now_us: int) -> _Walk:
        if not self._walks:
            self._stepped_us, self.deadline_us = now_us - _STEP_US, now_us
        return self._walks.setdefault(voter.shard, _Walk(voter, self._shard_map().partitioning))

    def _shard_map(self) -> ShardMap:
        shard_map = self._places.shard_map
        assert shard_map is not None, "a host with voters has a map"
        return shard_map

    def turn(self, now_us: int) -> None:
        """Advance one walk. Several take turns, so they cost no more than one."""
        keys_max = min(STEP_KEYS_MAX, (now_us - self._stepped_us) // _US_PER_KEY)
        walk = self._walks.pop(next(iter(self._walks)))
        voter = walk.voter
        if self._voters.get(voter.shard) is not voter or not voter.serving:
            for pending in walk.waiting:
                self._pending.fail(pending, NotLeader(leader=voter.raft.leader_host, shard=voter.shard))
        elif voter.machine.key_range != walk.key_range:
            self._walk_of(voter, now_us).waiting.extend(walk.waiting)  # It was split meanwhile: start again.
        elif _step(walk, keys_max):
            self._walks[voter.shard] = walk
        else:
            self._finish(walk)
        self._stepped_us = now_us
        self.deadline_us = now_us + _STEP_US if self._walks else NEVER_US

    def _finish(self, walk: _Walk) -> None:
        shard, shard_map = walk.voter.shard, self._shard_map()
        middle, lower_bytes = walk.finder.middle()
        measured = Measurement(walk.key_range, walk.finder.size, walk.finder.keys, middle, lower_bytes)
        if not measured.keys and shard_map.partitioning is Partitioning.HASH:
            middle = middle_slot(walk.key_range, shard_map.slots)
        for pending in walk.waiting:
            if middle:
                reply = MeasureReply(pending.request.request_id, measured.size_bytes, measured.keys, middle)
                self._pending.answer(pending, reply)
            else:
                text = f"shard {shard} cannot be divided: {_why_indivisible(measured, shard_map)}"
                self._pending.fail(pending, InvalidArgument(text, shard=shard))


def _step(walk: _Walk, keys_max: int) -> bool:
    """Read the next keys; False if they were the last."""
    page = walk.voter.machine.scan(walk.next_start, walk.key_range.end, keys_max, STEP_BYTES_MAX)
    for key, stored in page.rows:
        walk.finder.add(key, len(key) + HEADER_BYTES + len(stored.value))
    if page.next_start is None:
        return False
    walk.next_start = page.next_start
    return True


def _why_indivisible(measured: Measurement, shard_map: ShardMap) -> str:
    is_hashed = shard_map.partitioning is Partitioning.HASH
    if is_hashed and slots_in(measured.key_range, shard_map.slots) == 1:
        return "it has only one slot, and a slot is never divided"
    if measured.keys <= 1:
        problem = "it has only one key" if measured.keys else "it is empty"
    else:
        problem = "all its keys are in one slot" if is_hashed else "all its keys begin with one {tag}"
    return f"{problem}; to split it anyway, name a boundary with --at"
