"""Finds the boundary that halves a shard, from the sample of its keys (``kv.sample``).

For a ``MeasureRequest``, a small shard whose sample is not exact is scanned instead, over many turns.
"""

from __future__ import annotations

from typing import Final

from shardraft.errors import InvalidArgument, NotLeader
from shardraft.host.context import HostContext
from shardraft.host.serving.pending import Pending
from shardraft.host.voter import Voter
from shardraft.kv.records import row_bytes
from shardraft.kv.sample import Sample
from shardraft.kv.state_machine import ShardStateMachine
from shardraft.kv.time_slice import TIME_SLICE_US
from shardraft.requests.splits import MeasureReply, MeasureRequest
from shardraft.shards.boundaries import MiddleFinder, middle_slot, slots_in
from shardraft.shards.keyspace import KeyRange, Partitioning
from shardraft.shards.shard_map import ShardMap
from shardraft.types import NEVER_US, ShardId

HALF_SHARE_MIN: Final = 4
"""Each half of a split must have at least ``split_bytes / HALF_SHARE_MIN`` bytes.

Otherwise a shard with one huge tag would keep splitting off tiny shards.
"""
BUFFER_SHARE: Final = 4
"""The planner ignores the unflushed writes of an oversized shard up to 1 / ``BUFFER_SHARE`` of its flushed size.

A shard that cannot be split is measured again and again, and sampling a full buffer would delay the main loop.
"""
MEASURED_KEYS_MAX: Final = 4096
"""A report measures no further shard after this many sampled keys, which take about 5 ms."""
SCANNED_BYTES_MAX: Final = 32 << 20
"""A ``MeasureRequest`` scans only a shard that is smaller than this.

Splits and deletes thin out a sample, so that of a smaller shard may have few keys, or none. From this size on, it has
about 128 or more, because a unit is at most ``UNIT_BYTES_MAX``.
"""
STEP_KEYS_MAX: Final = 2048
STEP_BYTES_MAX: Final = 1 << 20
"""The most keys and bytes that a scan reads in one turn."""
_STEP_US: Final = 4_000
_SLOW_STEP_US: Final = 4 * TIME_SLICE_US
"""The interval after a step that used up its time slice, so that a scan does not make every turn wait for the disk."""
_US_PER_KEY: Final = 8
"""A scan reads at most one key per this many microseconds, which takes about a quarter of a CPU core."""


def measure_for_planner(machine: ShardStateMachine, partitioning: Partitioning, split_bytes: int) -> tuple[int, bytes]:
    """Return a shard's size, and its middle. That is empty if the shard is too small, or its halves too uneven."""
    sample = machine.reader.sample(machine.shard).part(machine.key_range)
    if sample.size_bytes < max(split_bytes, BUFFER_SHARE * machine.buffer.size_bytes):
        sample = machine.sample()
    middle, lower_bytes = _middle_of(sample, partitioning)
    smaller_bytes = min(lower_bytes, sample.size_bytes - lower_bytes)
    is_to_split = sample.size_bytes >= split_bytes and HALF_SHARE_MIN * smaller_bytes >= split_bytes
    return sample.size_bytes, middle if is_to_split else b""


class OversizedShards:
    """Measures the shards that may be due for a split. If there are many, they take turns."""

    def __init__(self, split_bytes: int) -> None:
        self._split_bytes = split_bytes
        self._results: dict[tuple[ShardId, bytes], tuple[int, bytes]] = {}
        """The result of ``measure_for_planner`` by the shard and the end of its range, oldest first."""

    def measure(self, machines: list[ShardStateMachine], partitioning: Partitioning) -> None:
        """Measure some of ``machines``, first those without a result, in their order. Forget all other shards."""
        due = {(machine.shard, machine.key_range.end): machine for machine in machines}
        results = self._results = {name: result for name, result in self._results.items() if name in due}
        keys = 0
        for name in [name for name in due if name not in results] + list(results):
            machine = due[name]
            results.pop(name, None)
            results[name] = measure_for_planner(machine, partitioning, self._split_bytes)
            keys += len(machine.reader.sample(machine.shard).weights)
            if keys >= MEASURED_KEYS_MAX:
                break

    def result_of(self, machine: ShardStateMachine) -> tuple[int, bytes]:
        return self._results.get((machine.shard, machine.key_range.end), (0, b""))


def _middle_of(sample: Sample, partitioning: Partitioning) -> tuple[bytes, int]:
    finder = MiddleFinder(partitioning)
    for key, weight in sample.ascending():
        finder.add(key, weight)
    return finder.middle()


def _may_halve(boundary: bytes, sample: Sample) -> bool:
    """Returns whether the halves differ by at most two standard errors of the sample.

    Hashed keys usually spread evenly, so the middle slot is then a better boundary than the middle of a thin sample.
    """
    difference = sample.size_bytes - 2 * sum([weight for key, weight in sample.weights.items() if key < boundary])
    return difference * difference <= 4 * sample.size_bytes * sample.unit_bytes


class _Scan:
    """The progress of reading a small shard's rows, and the requests that wait for its middle."""

    def __init__(self, voter: Voter, partitioning: Partitioning, waiting: list[Pending]) -> None:
        self.voter = voter
        self.waiting = waiting
        self.key_range = voter.machine.key_range
        self.finder = MiddleFinder(partitioning)
        self.keys = 0
        self._next_start = self.key_range.start

    def step(self, keys_max: int) -> bool:
        """Read the next rows. Returns whether more remain."""
        page = self.voter.machine.scan(self._next_start, self.key_range.end, keys_max, STEP_BYTES_MAX)
        for key, stored in page.rows:
            self.finder.add(key, row_bytes(key, stored))
        self.keys += len(page.rows)
        if page.next_start is None:
            return False
        self._next_start = page.next_start
        return True


class Measuring:
    """Answers ``MeasureRequest``. The host must call ``turn`` at ``deadline_us``."""

    def __init__(self, context: HostContext) -> None:
        self.deadline_us = NEVER_US
        self._voters = context.voters
        self._pending = context.pending
        self._addresses = context.addresses
        self._scans: dict[ShardId, _Scan] = {}
        self._stepped_us = 0

    def requested(self, connection: int, request: MeasureRequest, now_us: int) -> None:
        """Handle a ``MeasureRequest``. A scan continues if its request times out, and a repeated request joins it."""
        pending = self._pending.admit(connection, request, now_us)
        if pending is None:
            return
        if request.shard in self._scans:
            self._scans[request.shard].waiting.append(pending)
            return
        self._begin(request.shard, [pending])
        if self._scans and self.deadline_us == NEVER_US:
            self._stepped_us, self.deadline_us = now_us - _STEP_US, now_us

    def turn(self, now_us: int) -> None:
        """Advance one scan by a step. Concurrent scans alternate, so together they use no more CPU than one."""
        shard = next(iter(self._scans))
        scan = self._scans.pop(shard)
        voter = scan.voter
        if self._voters.get(shard) is not voter or not voter.serving or voter.machine.key_range != scan.key_range:
            self._begin(shard, scan.waiting)
        elif not scan.step(min(STEP_KEYS_MAX, (now_us - self._stepped_us) // _US_PER_KEY)):
            self._answer_from_scan(scan)
        elif scan.finder.size < SCANNED_BYTES_MAX:
            self._scans[shard] = scan
        else:  # The shard has grown, or its sample has underestimated it.
            self._answer_from_sample(voter, voter.machine.sample(), scan.waiting)
        self._stepped_us = now_us
        step_us = _SLOW_STEP_US if voter.machine.time_slice.is_over else _STEP_US
        self.deadline_us = now_us + step_us if self._scans else NEVER_US

    def _begin(self, shard: ShardId, waiting: list[Pending]) -> None:
        voter = self._voters.get(shard)
        if voter is None or not voter.serving or voter.raft.leading is None:
            for pending in waiting:
                leader = 0 if voter is None else voter.raft.leader_host
                self._pending.fail(pending, NotLeader(leader=leader, shard=shard))
            return
        sample = voter.machine.sample()
        if sample.unit_bytes and sample.size_bytes < SCANNED_BYTES_MAX:
            self._scans[shard] = _Scan(voter, self._shard_map().partitioning, waiting)
        else:
            self._answer_from_sample(voter, sample, waiting)

    def _shard_map(self) -> ShardMap:
        shard_map = self._addresses.present
        assert shard_map is not None, "a host with replicas must have a shard map"
        return shard_map

    def _middle_slot(self, voter: Voter) -> bytes:
        """Return the boundary that halves the shard's slots. It is empty under range partitioning, or for one slot."""
        shard_map = self._shard_map()
        is_hashed = shard_map.partitioning is Partitioning.HASH
        return middle_slot(voter.machine.key_range, shard_map.slots) if is_hashed else b""

    def _answer_from_scan(self, scan: _Scan) -> None:
        middle = scan.finder.middle()[0] if scan.keys else self._middle_slot(scan.voter)
        self._answer(scan.voter, scan.waiting, scan.finder.size, scan.keys, middle, is_exact=True)

    def _answer_from_sample(self, voter: Voter, sample: Sample, waiting: list[Pending]) -> None:
        middle = self._middle_slot(voter)
        if not middle or not _may_halve(middle, sample):
            middle, _ = _middle_of(sample, self._shard_map().partitioning)
        self._answer(voter, waiting, sample.size_bytes, len(sample.weights), middle, is_exact=not sample.unit_bytes)

    def _answer(
        self, voter: Voter, waiting: list[Pending], size_bytes: int, keys: int, middle: bytes, *, is_exact: bool
    ) -> None:
        for pending in waiting:
            if middle:
                self._pending.answer(pending, MeasureReply(pending.request.request_id, size_bytes, keys, middle))
            else:
                reason = _why_indivisible(keys, is_exact, voter.machine.key_range, self._shard_map())
                text = f"shard {voter.shard} cannot be divided: {reason}"
                self._pending.fail(pending, InvalidArgument(text, shard=voter.shard))


def _why_indivisible(keys: int, is_exact: bool, key_range: KeyRange, shard_map: ShardMap) -> str:
    is_hashed = shard_map.partitioning is Partitioning.HASH
    if is_hashed and slots_in(key_range, shard_map.slots) == 1:
        return "it has only one slot, and a slot is never divided"
    if keys <= 1:
        problem = "it has only one key" if keys else "it is empty"
    else:
        subject = "all its keys" if is_exact else "all or nearly all its keys"
        problem = f"{subject} are in one slot" if is_hashed else subject + " begin with one {tag}"
    return f"{problem}; to split it anyway, name a boundary with --at"
