"""Finds the boundary that halves a shard, from the sample of its keys (``kv.sample``). No row is read."""

from __future__ import annotations

from typing import Final

from shardraft.errors import InvalidArgument, NotLeader
from shardraft.host.context import HostContext
from shardraft.kv.sample import Sample
from shardraft.kv.state_machine import ShardStateMachine
from shardraft.requests.splits import MeasureReply, MeasureRequest
from shardraft.shards.boundaries import MiddleFinder, middle_slot, slots_in
from shardraft.shards.keyspace import KeyRange, Partitioning
from shardraft.shards.shard_map import ShardMap
from shardraft.types import ShardId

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


class Measuring:
    """Answers ``MeasureRequest``."""

    def __init__(self, context: HostContext) -> None:
        self._voters = context.voters
        self._pending = context.pending
        self._addresses = context.addresses

    def requested(self, connection: int, request: MeasureRequest, now_us: int) -> None:
        pending = self._pending.admit(connection, request, now_us)
        if pending is None:
            return
        shard, shard_map = request.shard, self._addresses.present
        voter = self._voters.get(shard)
        if voter is None or not voter.serving or voter.raft.leading is None:
            self._pending.fail(pending, NotLeader(leader=0 if voter is None else voter.raft.leader_host, shard=shard))
            return
        assert shard_map is not None, "a host with replicas must have a shard map"
        sample, key_range = voter.machine.sample(), voter.machine.key_range
        middle = middle_slot(key_range, shard_map.slots) if shard_map.partitioning is Partitioning.HASH else b""
        if not middle or not _may_halve(middle, sample):
            middle, _ = _middle_of(sample, shard_map.partitioning)
        if middle:
            reply = MeasureReply(request.request_id, sample.size_bytes, len(sample.weights), middle)
            self._pending.answer(pending, reply)
        else:
            text = f"shard {shard} cannot be divided: {_why_indivisible(sample, key_range, shard_map)}"
            self._pending.fail(pending, InvalidArgument(text, shard=shard))


def _why_indivisible(sample: Sample, key_range: KeyRange, shard_map: ShardMap) -> str:
    is_hashed = shard_map.partitioning is Partitioning.HASH
    if is_hashed and slots_in(key_range, shard_map.slots) == 1:
        return "it has only one slot, and a slot is never divided"
    if sample.is_coarse:
        problem = "it has too little data to find its middle"
    elif len(sample.weights) <= 1:
        problem = "it has only one key" if sample.weights else "it is empty"
    else:
        keys = "all or nearly all its keys" if sample.unit_bytes else "all its keys"
        problem = f"{keys} are in one slot" if is_hashed else keys + " begin with one {tag}"
    return f"{problem}; to split it anyway, name a boundary with --at"
