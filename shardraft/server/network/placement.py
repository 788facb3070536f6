"""Sends the placement coordinator's requests to the hosts, as a client would.

The coordinator keeps its connections between rounds, because a TLS handshake with every host would stall its main loop.
"""

from __future__ import annotations

import logging
import shutil
import time
from collections.abc import Callable, Sequence
from typing import Final

import trio

from shardraft.host.host import Host
from shardraft.placement.coordinator import REPLY_MS_MAX, Decision
from shardraft.placement.planner import Action, Step, describe
from shardraft.requests import ClientReply, ClientRequest, ErrorReply
from shardraft.requests.placement import HostReport, PushMapRequest
from shardraft.server.network.host_client import HostClient, reply_in
from shardraft.server.options import ServerOptions
from shardraft.server.telemetry import Telemetry
from shardraft.shards.shard_map import ShardMap
from shardraft.storage.log.clock import now_us
from shardraft.types import HostId

_PAUSES_PER_WORK: Final = 20
"""Minimum ratio of the pause between planning rounds to their CPU time, which limits planning to 5 % of a core."""
IDLE_POLLS_MAX: Final = 3
"""A connection is closed once it is unused for this many times ``idle_poll_ms``, as on a former coordinator."""


class PlacementDriver:
    """Collects host reports, runs the planner and sends its requests. ``run`` sleeps until ``poll`` finds work due."""

    def __init__(
        self, host: Host, options: ServerOptions, telemetry: Telemetry, founding_id: Callable[[], bytes]
    ) -> None:
        self._founding_id = founding_id
        self._host = host
        self._options = options
        self._client: HostClient | None = None
        host.reporter.domain = options.domain
        host.reporter.leader_priority = options.leader_priority
        host.reporter.disk_bytes = shutil.disk_usage(options.data_dir).total
        self._telemetry = telemetry
        self._due = trio.Event()
        self._work_seconds = 0.0
        self._logged_waits: set[tuple[int, tuple[HostId, ...]]] = set()
        """The (shard, hosts to remove) of each planned removal that has to wait and is already logged, to log it only
        once.
        """

    def poll(self) -> None:
        if self._host.reporter.is_due(now_us()):
            self._due.set()
        if self._client is not None:
            self._client.poll((IDLE_POLLS_MAX * self._host.reporter.coordinator.idle_poll_ms + REPLY_MS_MAX) / 1000)

    async def run(self) -> None:
        """Run planning rounds as they become due, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._client = HostClient(self._options, self._founding_id, nursery)
            await self._run_rounds(self._client)

    async def _run_rounds(self, client: HostClient) -> None:
        reporter, poll_ms = self._host.reporter, self._host.config.planner.poll_ms
        while True:
            await self._due.wait()
            while reporter.is_due(now_us()):
                decision = await self._plan_round(client)
                if decision is not None:
                    await self._execute(client, decision)
                reporter.end(4 * poll_ms if decision is None else decision.pause_ms, now_us())
                await trio.sleep(max(poll_ms / 1000, _PAUSES_PER_WORK * self._work_seconds))
            self._due = trio.Event()

    async def _plan_round(self, client: HostClient) -> Decision | None:
        shard_map, request = self._host.addresses.as_of(now_us()), self._host.reporter.begin()
        frames = await client.ask_all(shard_map, [(address.host, request) for address in shard_map.hosts])
        # Plan in a thread: with a thousand shards, planning would delay heartbeats too long.
        return await trio.to_thread.run_sync(self._decide, frames)

    def _decide(self, frames: Sequence[bytes]) -> Decision | None:
        began = time.thread_time()
        replies = [reply for reply in map(reply_in, frames) if isinstance(reply, HostReport)]
        decision = self._host.reporter.coordinator.decide(replies, now_us()) if replies else None
        self._work_seconds = time.thread_time() - began
        return decision

    async def _execute(self, client: HostClient, decision: Decision) -> None:
        shard_map, log = decision.shard_map, self._telemetry.log
        await client.ask_all(shard_map, [(host, PushMapRequest(1, shard_map)) for host in decision.behind])
        frames = await client.ask_all(shard_map, decision.splits)
        if decision.new_split is not None:
            self._record(decision.new_split, reply_in(frames[0]))
        frames = await client.ask_all(shard_map, [(move.leader, move.request) for move in decision.moves])
        for move, reply in zip(decision.moves, map(reply_in, frames), strict=True):
            self._record(move.step, reply)
        waits = {(step.shard, step.remove): step for step in decision.waits if step.remove and not step.add}
        for key in sorted(waits.keys() - self._logged_waits):
            log("planner-waits", reason=describe(waits[key]))
        self._logged_waits = set(waits)

    def _record(self, step: Step, reply: ClientReply | None) -> None:
        log, counters = self._telemetry.log, self._host.outbox.counters
        if isinstance(reply, ErrorReply) and reply.error.applied == "no":
            log("planner-step-refused", logging.DEBUG, step=describe(step), reason=str(reply.error))
            return
        log("planner-step", step=describe(step))
        counters.planned_splits += step.action is Action.SPLIT
        counters.planned_transfers += step.action is Action.LEAD
        counters.planned_moves += step.action is Action.CHANGE

    async def ask_all(self, shard_map: ShardMap, requests: Sequence[tuple[HostId, ClientRequest]]) -> list[bytes]:
        """Like ``HostClient.ask_all``, on connections of its own. This is for the rare requests of other tasks."""
        async with trio.open_nursery() as nursery:
            frames = await HostClient(self._options, self._founding_id, nursery).ask_all(shard_map, requests)
            nursery.cancel_scope.cancel()
        return frames
