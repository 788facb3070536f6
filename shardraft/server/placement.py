"""Sends the placement coordinator's requests to the hosts, as a client would.

Each request uses its own connection. Requests are rare, and this way an idle cluster has no open connection or timer
for the coordinator.
"""

from __future__ import annotations

import logging
import shutil
import time
from collections.abc import Callable, Sequence
from typing import Final

import trio

from shardraft.errors import ProtocolError
from shardraft.host.host import Host
from shardraft.placement.coordinator import REPLY_MS_MAX, Decision
from shardraft.placement.planner import Action, Step, describe
from shardraft.requests import ClientReply, ClientRequest, ErrorReply
from shardraft.requests.placement import HostReport, PushMapRequest
from shardraft.server.joining import request_once
from shardraft.server.options import ServerOptions
from shardraft.server.telemetry import Telemetry
from shardraft.shards.shard_map import ShardMap
from shardraft.storage.log.clock import now_us
from shardraft.transport.connection import Connection
from shardraft.transport.handshake import shake_hands_as_client
from shardraft.types import Endpoint, HostId, is_endpoint
from shardraft.wire.client import decode_reply, encode_request
from shardraft.wire.hello import Hello, Role

_PAUSES_PER_WORK: Final = 20
"""Minimum ratio of the pause between planning rounds to their CPU time, which limits planning to 5 % of a core."""


class PlacementDriver:
    """Collects host reports, runs the planner and sends its requests. ``run`` sleeps until ``poll`` finds work due."""

    def __init__(
        self, host: Host, options: ServerOptions, telemetry: Telemetry, founding_id: Callable[[], bytes]
    ) -> None:
        self._founding_id = founding_id
        self._host = host
        self._listen = options.listen
        self._credentials = options.dialing
        self._via = options.via
        unix = None if options.local is None else options.local.unix
        self._own_socket: str | None = None if unix is None else unix.getsockname()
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

    async def run(self) -> None:
        """Run planning rounds as they become due, until cancelled."""
        reporter, poll_ms = self._host.reporter, self._host.config.planner.poll_ms
        while True:
            await self._due.wait()
            while reporter.is_due(now_us()):
                decision = await self._plan_round()
                if decision is not None:
                    await self._execute(decision)
                reporter.end(4 * poll_ms if decision is None else decision.pause_ms, now_us())
                await trio.sleep(max(poll_ms / 1000, _PAUSES_PER_WORK * self._work_seconds))
            self._due = trio.Event()

    async def _plan_round(self) -> Decision | None:
        shard_map, request = self._host.addresses.as_of(now_us()), self._host.reporter.begin()
        frames = await self.ask_all(shard_map, [(address.host, request) for address in shard_map.hosts])
        # Plan in a thread: with a thousand shards, planning would delay heartbeats too long.
        return await trio.to_thread.run_sync(self._decide, frames)

    def _decide(self, frames: Sequence[bytes]) -> Decision | None:
        began = time.thread_time()
        replies = [reply for reply in map(reply_in, frames) if isinstance(reply, HostReport)]
        decision = self._host.reporter.coordinator.decide(replies, now_us()) if replies else None
        self._work_seconds = time.thread_time() - began
        return decision

    async def _execute(self, decision: Decision) -> None:
        shard_map, log = decision.shard_map, self._telemetry.log
        await self.ask_all(shard_map, [(host, PushMapRequest(1, shard_map)) for host in decision.behind])
        frames = await self.ask_all(shard_map, decision.splits)
        if decision.new_split is not None:
            self._record(decision.new_split, reply_in(frames[0]))
        frames = await self.ask_all(shard_map, [(move.leader, move.request) for move in decision.moves])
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
        """Send the requests concurrently, and return the reply frame for each, or b"" if none arrived in time."""
        frames = [b""] * len(requests)

        async def one(number: int) -> None:
            frames[number] = await self._ask(shard_map, *requests[number])

        with trio.move_on_after(REPLY_MS_MAX / 1000):
            async with trio.open_nursery() as nursery:
                for number in range(len(requests)):
                    nursery.start_soon(one, number)
        return frames

    async def _ask(self, shard_map: ShardMap, host: HostId, request: ClientRequest) -> bytes:
        address, config = shard_map.host_by_id(host), self._host.config
        if address is None or not is_endpoint(address.endpoint):
            return b""
        is_sent = False

        async def ask(connection: Connection) -> bytes:
            nonlocal is_sent
            hello = Hello(
                role=Role.CLIENT, host=self._host.host, cluster_id=shard_map.cluster_id, founding_id=self._founding_id()
            )
            if (await shake_hands_as_client(connection, hello)).host != host:
                return b""  # Another host has taken over the address.
            if is_sent:
                return b""  # The host has already answered at another of its addresses.
            is_sent = True
            connection.send(encode_request(request))
            frames = await connection.receive_frames()
            return bytes(frames[0]) if frames else b""

        # A host may be unable to reach its own advertised address, so it connects to its listen address.
        endpoint, via = (self._listen, None) if host == self._host.host else (Endpoint.of(address.endpoint), self._via)
        frame_bytes_max, path = config.limits.frame_bytes_max, self._own_socket
        try:
            if path is not None and host == self._host.host:
                # A local store may lack its port, and a copy of the store may be listening there.
                return await request_once(
                    endpoint, frame_bytes_max, ask, config, None, connect=lambda _: trio.open_unix_socket(path)
                )
            return await request_once(endpoint, frame_bytes_max, ask, config, self._credentials, via, is_wanted=bool)
        except (ProtocolError, OSError, trio.TooSlowError):
            return b""


def reply_in(frame: bytes) -> ClientReply | None:
    try:
        return decode_reply(frame) if frame else None
    except ProtocolError:
        return None
