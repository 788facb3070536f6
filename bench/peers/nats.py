"""A bucket of NATS JetStream, with nats-py at its leader. The client is async, so each call runs an event loop."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any, Final

from bench.harness.launching import Processes
from bench.harness.rows import Cluster
from bench.peers.ports import (
    CALL_SECONDS_MAX,
    LOCK_POLL_SECONDS,
    NODES,
    Client,
    Peer,
    is_at_least,
    library,
    program,
    version_from,
)
from bench.systems.nats import BUCKET, NatsServers

_WRITE_IN_FLIGHT: Final = 10164
"""The error code of a conditional write that meets another write of its key."""


class NatsClient(Client):
    def __init__(self, url: str) -> None:
        self._run, self._errors = asyncio.new_event_loop().run_until_complete, library("nats.js.errors")
        connection = self._run(library("nats").connect(url, connect_timeout=CALL_SECONDS_MAX))
        self._streams = connection.jetstream(timeout=CALL_SECONDS_MAX)
        self._bucket = self._run(self._streams.key_value(BUCKET))

    def put(self, key: str, value: bytes) -> None:
        self._run(self._bucket.put(key.replace("/", "."), value))

    def get(self, key: str) -> bytes:
        # Any replica may answer the bucket's own get.
        return bytes(self._run(self._streams.get_msg(f"KV_{BUCKET}", subject=f"$KV.{BUCKET}.{key}")).data)

    def _succeeds(self, conditional_write: Coroutine[Any, Any, int]) -> bool:
        try:
            self._run(conditional_write)
        except (self._errors.KeyWrongLastSequenceError, self._errors.KeyNotFoundError):
            return False
        except self._errors.APIError as error:
            if error.err_code != _WRITE_IN_FLIGHT:
                raise
            return False
        return True

    def increment(self, key: str) -> None:
        while True:
            entry = self._run(self._bucket.get(key))
            if self._succeeds(self._bucket.update(key, b"%d" % (int(entry.value) + 1), last=entry.revision)):
                return

    def lock(self, name: str) -> None:
        while not self._succeeds(self._bucket.create(name, b"held")):
            time.sleep(LOCK_POLL_SECONDS)
        self._run(self._bucket.delete(name))

    def values_in(self, directory: str) -> list[bytes]:
        return self._run(self._consume(f"{directory}.*"))

    async def _consume(self, subjects: str) -> list[bytes]:
        watcher, values = await self._bucket.watch(subjects, inactive_threshold=0.5), []
        while True:
            if entry := await watcher.updates(CALL_SECONDS_MAX):  # The client's end marker can arrive too early.
                values.append(entry.value)
                if not entry.delta:
                    await watcher.stop()
                    return values


class Nats(Peer):
    name = "NATS"
    reads = "no quorum confirms them; a list is a temporary consumer"
    locks = "a key that clients poll; not fair, and without expiry"

    def __init__(self) -> None:
        self._library = library("nats")
        self.version = version_from(program("nats-server"), "--version")
        self._syncs = is_at_least(self.version, 2, 10)
        durability = "synced on a majority" if self._syncs else "on a majority, but **not synced**, which needs 2.10"
        self.writes = f"{durability}; automatic failover"
        if not self._syncs:
            self.unsupported = ("counter", "lock")
            self.locks = "not measured, like the counter: concurrent conditional writes lost updates in 2.9.10"

    def start(self, directory: Path) -> Processes:
        self._servers = NatsServers(directory, Cluster(), syncs=self._syncs)
        return self._servers

    def connector(self) -> Callable[[], Client]:
        return partial(NatsClient, asyncio.run(self._create_bucket()))

    async def _create_bucket(self) -> str:
        """Create the bucket, and return the URL of its leader."""
        async with await self._library.connect(self._servers.urls[0], allow_reconnect=False) as connection:
            streams = connection.jetstream(timeout=2)
            await streams.create_key_value(bucket=BUCKET, replicas=NODES, direct=True)
            leader = (await streams.stream_info(f"KV_{BUCKET}")).cluster.leader
        return self._servers.urls[self._servers.names.index(leader)]
