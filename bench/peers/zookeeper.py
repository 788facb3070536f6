"""ZooKeeper from Debian's package, with kazoo at its leader."""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from bench.harness.launching import LOOPBACK, Processes, free_ports
from bench.peers.ports import (
    CALL_SECONDS_MAX,
    NODES,
    Client,
    NotInstalled,
    Peer,
    library,
    program,
    version_from,
)

_JARS: Final = [
    f"/usr/share/java/{name}.jar"
    for name in ("zookeeper", "zookeeper-jute", "slf4j-api", "slf4j-nop", "metrics-core", "snappy-java")
]


class ZooKeeperClient(Client):
    def __init__(self, port: int) -> None:
        self._conflict = library("kazoo.exceptions").BadVersionError
        self._client = library("kazoo.client").KazooClient(f"{LOOPBACK}:{port}", timeout=CALL_SECONDS_MAX)
        self._client.start(CALL_SECONDS_MAX)
        self._locks: dict[str, Any] = {}

    def create(self, key: str, value: bytes) -> None:
        self._client.create(f"/{key}", value, makepath=True)

    def put(self, key: str, value: bytes) -> None:
        self._client.set(f"/{key}", value)

    def get(self, key: str) -> bytes:
        self._client.sync_async(f"/{key}")  # A session's requests run in order, so the read need not wait for this.
        return bytes(self._client.get(f"/{key}")[0])

    def increment(self, key: str) -> None:
        while True:
            value, status = self._client.get(f"/{key}")
            with suppress(self._conflict):
                self._client.set(f"/{key}", b"%d" % (int(value) + 1), status.version)
                return

    def lock(self, name: str) -> None:
        if name not in self._locks:  # A new recipe first checks that its path exists.
            self._locks[name] = self._client.Lock(f"/{name}")
        with self._locks[name]:
            pass

    def values_in(self, directory: str) -> list[bytes]:
        reads = [self._client.get_async(f"/{directory}/{name}") for name in self._client.get_children(f"/{directory}")]
        return [read.get()[0] for read in reads]


class ZooKeeper(Peer):
    name = "ZooKeeper"
    writes = "synced on a majority; automatic failover"
    reads = "no quorum confirms them; a get follows a `sync`, and a list is a pipelined read of each child"
    locks = "replicated and fair"
    warm_up_seconds = 1.5  # For Java's just-in-time compiler.

    def __init__(self) -> None:
        library("kazoo.client")
        if not Path(_JARS[0]).exists():
            raise NotInstalled("Debian's libzookeeper-java is not installed")
        self._java = [program("java"), "-Xmx1000m", "-XX:-UsePerfData", "-cp", ":".join(_JARS)]
        self.version = version_from(program("dpkg-query"), "--show", "libzookeeper-java")

    def start(self, directory: Path) -> Processes:
        servers, ports = Processes(directory), free_ports(3 * NODES)
        settings = ["tickTime=2000", "initLimit=10", "syncLimit=5", "admin.enableServer=false"]
        settings += [f"server.{number}={LOOPBACK}:{ports.pop()}:{ports.pop()}" for number in range(1, NODES + 1)]
        self._ports = ports
        for number, port in enumerate(ports, 1):
            data = directory / str(number)
            data.mkdir()
            (data / "myid").write_text(str(number))
            own = [f"dataDir={data}", f"clientPort={port}", f"clientPortAddress={LOOPBACK}"]
            (data / "zoo.cfg").write_text("\n".join(settings + own))
            main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
            servers.start(f"zookeeper-{number}", [*self._java, main, str(data / "zoo.cfg")])
        return servers

    def connector(self) -> Callable[[], Client]:
        modes = []
        for port in self._ports:
            with socket.create_connection((LOOPBACK, port), 5) as connection, connection.makefile() as reply:
                connection.sendall(b"srvr")
                modes.append(reply.read().split("Mode: ")[1].split()[0])
        return partial(ZooKeeperClient, self._ports[modes.index("leader")])
