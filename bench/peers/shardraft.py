"""shardraft with eight shards, with and without leader leases."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from bench.harness.launching import Processes
from bench.harness.rows import Cluster
from bench.harness.workers import BlockingClient
from bench.peers.ports import (
    CALL_SECONDS_MAX,
    Client,
    Peer,
)
from bench.systems.shardraft import ShardraftServers, ShardraftWorker
from shardraft import __version__

LEASE_MS: Final = 400


class AdaptedClient(Client):
    """Makes the calls with a client of ``bench.systems``."""

    def __init__(self, connect: Callable[[], BlockingClient]) -> None:
        self._client = connect()

    def put(self, key: str, value: bytes) -> None:
        self._client.put(key.encode(), value)

    def get(self, key: str) -> bytes | None:
        return self._client.get(key.encode())

    def increment(self, key: str) -> None:
        self._client.increment(key.encode())

    def lock(self, name: str) -> None:
        self._client.lock(name.encode())

    def values_in(self, directory: str) -> list[bytes]:
        return [value for _, value in self._client.scan(f"{directory}/".encode(), f"{directory}0".encode(), None)]


class Shardraft(Peer):
    name = "shardraft"
    version = __version__
    writes = "synced on a majority; automatic failover"
    reads = "linearizable for each key; a list shows whole transactions"
    locks = "replicated, fair and fenced"
    _servers_class = ShardraftServers

    def start(self, directory: Path) -> Processes:
        self._servers = self._servers_class(directory, Cluster())
        return self._servers

    def connector(self) -> Callable[[], Client]:
        asyncio.run(asyncio.wait_for(self._servers.wait_until_healthy(), CALL_SECONDS_MAX))
        return partial(AdaptedClient, partial(ShardraftWorker, self._servers.endpoints))


class _LeasedServers(ShardraftServers):
    config = f"{ShardraftServers.config}[raft]\nlease_ms = {LEASE_MS}\n"


class Leased(Shardraft):
    name = "with leases"
    reads = f"the same while clock drift is bounded (`lease_ms = {LEASE_MS}`)"
    _servers_class = _LeasedServers
