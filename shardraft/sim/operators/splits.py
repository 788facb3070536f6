"""An operator that splits shards during faults, and often leaves the placement coordinator to finish a split."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Final

from shardraft.placement.maps import map_of
from shardraft.placement.splits import starting_request, unfinished_split
from shardraft.requests import ClientReply
from shardraft.requests.placement import HostReport, HostReportRequest
from shardraft.requests.splits import RecordSplitRequest, SplitReply, SplitRequest
from shardraft.shards.keyspace import SLOT_BYTES
from shardraft.shards.splits import decode_splits
from shardraft.sim.operators.placement import SimPlacement
from shardraft.sim.workloads.keys import COLD_KEYS, HOT_KEYS, TAGGED_KEYS
from shardraft.types import HostId, ShardId

if TYPE_CHECKING:
    from shardraft.sim.world import World

SPLITS_MAX: Final = 6
"""Limit on the operator's splits in one world, because each shard makes the simulation slower."""
_BETWEEN_US: Final = (100_000, 5_000_000)
_LATE_US_MAX: Final = 3_000_000
_TIMEOUT_MS: Final = 2_000
_FINISHED_WITHIN_US: Final = 15_000_000


class Splitter:
    """Requests splits at random times. The requests can be lost, duplicated and delayed like any other frame.

    Uses the world's ``SimPlacement`` to drive the placement coordinators, or creates one if the world has no planner.
    """

    def __init__(self, world: World) -> None:
        self.is_running = False
        self.on_request: Callable[[bytes], None] = lambda boundary: None
        """Called when a leader is sent the request to append a split."""
        self._world = world
        self._random = Random(world.options.seed + 3)
        self._placement = world.placement or SimPlacement(world)

    def start(self) -> None:
        self.is_running = True
        self._world.agenda.after(self._random.randrange(*_BETWEEN_US), self._tick)

    def _tick(self) -> None:
        if self.is_running:
            self.split()
            self._world.agenda.after(self._random.randrange(*_BETWEEN_US), self._tick)

    def split(self, shard: ShardId = 0, boundary: bytes = b"") -> None:
        """Try to split ``shard`` at ``boundary``. By default, choose a random shard and the slot of a workload key."""
        running = self._placement.running()
        if running:
            requester = self._random.choice(running)
            self._placement.collect_reports(
                requester, HostReportRequest(1), partial(self._reports_received, requester.node, shard, boundary)
            )

    def _reports_received(self, requester: HostId, shard: ShardId, boundary: bytes, replies: list[HostReport]) -> None:
        shard_map = map_of(replies)
        if unfinished_split(replies) is not None or len(shard_map.splits) >= SPLITS_MAX:
            return
        keys = (*HOT_KEYS * 10, *COLD_KEYS, *TAGGED_KEYS)
        slots = [boundary] if boundary else [shard_map.routing_key(key)[:SLOT_BYTES] for key in keys]
        owners = [(shard_map.shard_of(slot), slot) for slot in slots if any(slot)]
        choices = [
            (each.shard, slot) for each, slot in owners if slot != each.key_range.start and shard in (0, each.shard)
        ]
        if choices:
            shard, boundary = self._random.choice(choices)
            self._schedule(requester, starting_request(replies, shard, boundary, _TIMEOUT_MS))

    def _schedule(self, requester: HostId, request: RecordSplitRequest | SplitRequest) -> None:
        is_late = self.is_running and self._random.random() < 0.2
        self._world.agenda.after(self._random.randrange(_LATE_US_MAX) if is_late else 0, self._send, requester, request)

    def _send(self, requester: HostId, request: RecordSplitRequest | SplitRequest) -> None:
        leader = self._world.leader_of(request.shard)
        if leader is not None:
            if isinstance(request, SplitRequest):
                self.on_request(decode_splits(request.intent)[-1].boundary)
            self._placement.send_request(requester, leader.node, request, partial(self._answered, requester, request))

    def _answered(self, requester: HostId, request: RecordSplitRequest | SplitRequest, reply: ClientReply) -> None:
        if isinstance(request, RecordSplitRequest) and isinstance(reply, SplitReply) and self._random.random() < 0.7:
            self._schedule(
                requester, SplitRequest(1, decode_splits(request.intent)[-1].parent, _TIMEOUT_MS, request.intent)
            )

    def stop(self) -> None:
        self.is_running = False

    def await_end(self) -> None:
        """Wait until the last recorded split has finished and every host has the latest map.

        The world must be healed.
        """
        world = self._world
        began_us = world.agenda.now_us
        world.run_until(world.agenda.now_us + _LATE_US_MAX)
        while missing := self._missing():
            if world.is_stalled("splits", began_us, _FINISHED_WITHIN_US):
                raise world.failure(f"splits: after healing, {missing}")
            world.run(0.2)

    def _missing(self) -> str:
        world = self._world
        intent = world.invariants.splits.recorded
        if intent and world.invariants.oracle(intent[-1].parent).epoch < intent[-1].epoch:
            return f"nobody finishes {intent[-1]}"
        for process in world.processes.values():
            known = process.disk.store.shard_map
            if process.node not in world.absent and known is not None and known.epoch < world.shard_map.epoch:
                return f"{process.node} still has the map of epoch {known.epoch}"
        return ""
