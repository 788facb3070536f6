"""Measures a shard's size, and finds the boundary that halves it, by a *walk*: a scan that is spread over many
turns.
"""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.errors import InvalidArgument, NotLeader
from shardraft.host.context import HostContext
from shardraft.host.serving.pending import Pending
from shardraft.host.voter import Voter
from shardraft.kv.records import row_bytes
from shardraft.kv.time_slice import TIME_SLICE_US
from shardraft.requests.splits import MeasureReply, MeasureRequest
from shardraft.shards.boundaries import MiddleFinder, middle_slot, slots_in
from shardraft.shards.keyspace import KeyRange, Partitioning
from shardraft.shards.shard_map import ShardMap
from shardraft.types import NEVER_US, Revision, ShardId, Term

STEP_KEYS_MAX: Final = 2048
STEP_BYTES_MAX: Final = 1 << 20
"""The most keys and bytes that a walk, the scan that measures a shard, reads in one turn."""
_STEP_US: Final = 4_000
_SLOW_STEP_US: Final = 4 * TIME_SLICE_US
"""The interval after a step that used up its time slice, so that a walk does not make every turn wait for the disk."""
_US_PER_KEY: Final = 8
"""A walk, the scan that measures a shard, reads at most one key per this many microseconds.

That takes about a quarter of a CPU core. It is faster than clients can append keys, so every walk ends.
"""
PAUSE_PER_WALK: Final = 10
"""After a walk that finds no reason to split, automatic walks pause for this multiple of its duration."""
HALF_SHARE_MIN: Final = 4
"""Each half of a split must have at least ``split_bytes / HALF_SHARE_MIN`` bytes.

Otherwise a shard with one huge tag would keep splitting off tiny shards.
"""


@attrs.frozen(slots=True)
class Measurement:
    """The result of scanning a shard to measure it.

    The fields up to ``written_bytes`` are recorded when the scan starts, so that later changes to the shard can be
    detected.
    """

    key_range: KeyRange
    term: Term
    at_us: int
    revision: Revision
    written_bytes: int
    size_bytes: int = 0
    keys: int = 0
    middle: bytes = b""
    """The boundary at which to split. Empty if the shard is too small, or no boundary divides it evenly enough."""


class _Walk:
    def __init__(self, voter: Voter, partitioning: Partitioning, now_us: int) -> None:
        self.voter = voter
        self.key_range = voter.machine.key_range
        self.start = Measurement(self.key_range, voter.raft.term, now_us, voter.machine.revision, voter.written_bytes)
        voter.machine.update_size()
        self.estimate = voter.machine.size
        self.growth_bytes = self.estimate.growth_bytes
        self.next_start = self.key_range.start
        self.finder = MiddleFinder(partitioning)
        self.waiting: list[Pending] = []


class Measuring:
    """Runs the walks for ``MeasureRequest`` and for the planner. The host must call ``turn`` at ``deadline_us``."""

    def __init__(self, context: HostContext) -> None:
        self.deadline_us = NEVER_US
        self.paused_until_us = 0
        """No automatic walk starts before this time, except a leader's first of a shard that is due for a split."""
        self._split_bytes = context.config.planner.split_bytes
        self._results: dict[ShardId, Measurement] = {}
        self._voters = context.voters
        self._pending = context.pending
        self._addresses = context.addresses
        self._walks: dict[ShardId, _Walk] = {}
        self._stepped_us = 0

    def requested(self, connection: int, request: MeasureRequest, now_us: int) -> None:
        """Handle a ``MeasureRequest``. The walk continues if the request times out, and a repeated request joins it."""
        pending = self._pending.admit(connection, request, now_us)
        if pending is None:
            return
        voter = self._voters.get(request.shard)
        if voter is None or voter.stopped or voter.raft.leading is None:
            leader = 0 if voter is None else voter.raft.leader_host
            self._pending.fail(pending, NotLeader(leader=leader, shard=request.shard))
        else:
            self._walk_of(voter, now_us).waiting.append(pending)

    def is_walking(self, shard: ShardId) -> bool:
        return shard in self._walks

    @property
    def is_idle(self) -> bool:
        return not self._walks

    def start(self, voter: Voter, now_us: int) -> None:
        self._walk_of(voter, now_us)

    def result_of(self, voter: Voter) -> Measurement | None:
        """Return the shard's latest measurement, or None if there is none for its current term and key range."""
        measured = self._results.get(voter.shard)
        if measured is None or measured.term != voter.raft.term or measured.key_range != voter.machine.key_range:
            return None
        return measured

    def measured_us(self, shard: ShardId) -> int | None:
        """Return when the shard's latest finished walk began, in any term, or None if there was none."""
        measured = self._results.get(shard)
        return None if measured is None else measured.at_us

    def _walk_of(self, voter: Voter, now_us: int) -> _Walk:
        if not self._walks:
            self._stepped_us, self.deadline_us = now_us - _STEP_US, now_us
        walk = _Walk(voter, self._shard_map().partitioning, now_us)
        return self._walks.setdefault(voter.shard, walk)

    def _shard_map(self) -> ShardMap:
        shard_map = self._addresses.shard_map
        assert shard_map is not None, "a host with voters must have a shard map"
        return shard_map

    def turn(self, now_us: int) -> None:
        """Advance one walk by a step. Concurrent walks alternate, so together they use no more CPU than one walk."""
        keys_max = min(STEP_KEYS_MAX, (now_us - self._stepped_us) // _US_PER_KEY)
        walk = self._walks.pop(next(iter(self._walks)))
        voter = walk.voter
        if self._voters.get(voter.shard) is not voter or not voter.serving:
            for pending in walk.waiting:
                self._pending.fail(pending, NotLeader(leader=voter.raft.leader_host, shard=voter.shard))
        elif voter.machine.key_range != walk.key_range or voter.machine.size is not walk.estimate:
            # The shard was split, or a snapshot has replaced its state, so restart the walk.
            self._walk_of(voter, now_us).waiting.extend(walk.waiting)
        elif _step(walk, keys_max):
            self._walks[voter.shard] = walk
        else:
            self._finish(walk, now_us)
        self._stepped_us = now_us
        step_us = _SLOW_STEP_US if voter.machine.time_slice.is_over else _STEP_US
        self.deadline_us = now_us + step_us if self._walks else NEVER_US

    def _finish(self, walk: _Walk, now_us: int) -> None:
        shard, shard_map = walk.voter.shard, self._shard_map()
        middle, lower_bytes = walk.finder.middle()
        size_bytes = walk.finder.size
        _correct_estimate(walk)
        smaller_bytes = min(lower_bytes, size_bytes - lower_bytes)
        is_to_split = size_bytes >= self._split_bytes and HALF_SHARE_MIN * smaller_bytes >= self._split_bytes
        measured = self._results[shard] = attrs.evolve(
            walk.start, size_bytes=size_bytes, keys=walk.finder.keys, middle=middle if is_to_split else b""
        )
        if not is_to_split:
            self.paused_until_us = now_us + PAUSE_PER_WALK * (now_us - measured.at_us)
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
    """Read the next keys of ``walk``. Returns whether more keys remain."""
    page = walk.voter.machine.scan(walk.next_start, walk.key_range.end, keys_max, STEP_BYTES_MAX)
    for key, stored in page.rows:
        walk.finder.add(key, row_bytes(key, stored))
    if page.next_start is None:
        return False
    walk.next_start = page.next_start
    return True


def _correct_estimate(walk: _Walk) -> None:
    """Move the shard's estimated size into the interval that the finished ``walk`` allows.

    The walk has missed the changes behind its position, which may be all or none of those that were applied meanwhile.
    An estimate within that interval stays as it is, so that a measurement does not make a good estimate jump.
    """
    walk.voter.machine.update_size()
    estimate, walked_bytes = walk.estimate, walk.finder.size
    low, high = sorted([walked_bytes, walked_bytes + estimate.growth_bytes - walk.growth_bytes])
    estimate.correct(min(max(estimate.size_bytes or 0, low), high))


def _why_indivisible(measured: Measurement, shard_map: ShardMap) -> str:
    is_hashed = shard_map.partitioning is Partitioning.HASH
    if is_hashed and slots_in(measured.key_range, shard_map.slots) == 1:
        return "it has only one slot, and a slot is never divided"
    if measured.keys <= 1:
        problem = "it has only one key" if measured.keys else "it is empty"
    else:
        problem = "all its keys are in one slot" if is_hashed else "all its keys begin with one {tag}"
    return f"{problem}; to split it anyway, name a boundary with --at"
