"""etcd, with a gRPC client at its leader."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path

from bench.harness.launching import Processes
from bench.harness.rows import Cluster
from bench.peers.ports import (
    CALL_SECONDS_MAX,
    Client,
    NotInstalled,
    Peer,
)
from bench.peers.shardraft import AdaptedClient
from bench.systems import etcd


class Etcd(Peer):
    name = "etcd"
    writes = "synced on a majority; automatic failover"
    reads = "linearizable; a list is a snapshot"
    locks = "replicated, fair and fenced"

    def __init__(self) -> None:
        if missing := etcd.Etcd().missing():
            raise NotInstalled(missing)
        self.version = etcd.etcd_version()

    def start(self, directory: Path) -> Processes:
        self._servers = etcd.EtcdServers(directory, Cluster())
        return self._servers

    def connector(self) -> Callable[[], Client]:
        leader = asyncio.run(asyncio.wait_for(self._servers.wait_until_healthy(), CALL_SECONDS_MAX))
        return partial(AdaptedClient, partial(etcd.EtcdWorker, self._servers.endpoints[leader]))
