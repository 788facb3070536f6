"""Valkey, or else Redis, with two replicas, and redis-py at the primary."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from bench.harness.launching import LOOPBACK, Processes, StartError, free_ports
from bench.peers.ports import (
    CALL_SECONDS_MAX,
    LOCK_POLL_SECONDS,
    NODES,
    Client,
    NotInstalled,
    Peer,
    is_at_least,
    library,
    program,
    version_from,
)


def _connect(port: int) -> Any:
    return library("redis").Redis(LOOPBACK, port, protocol=2, socket_timeout=CALL_SECONDS_MAX)


class ValkeyClient(Client):
    def __init__(self, port: int) -> None:
        self._client = _connect(port)

    def _write(self, *commands: tuple[object, ...]) -> None:
        """Run ``commands``, and wait until the primary and one replica have synced all writes of this client."""
        pipeline, timeout_ms = self._client.pipeline(transaction=False), 1000 * CALL_SECONDS_MAX
        # A replica acknowledges before it syncs, so WAITAOF alone would wait up to a second for its next report.
        for command in (*commands, ("WAIT", 1, timeout_ms), ("WAITAOF", 1, 1, timeout_ms)):
            pipeline.execute_command(*command)
        if not all(pipeline.execute()[-1]):
            raise TimeoutError("a write was not synced")

    def put(self, key: str, value: bytes) -> None:
        self._write(("HSET", *key.split("/"), value) if "/" in key else ("SET", key, value))

    def get(self, key: str) -> bytes:
        return bytes(self._client.get(key))

    def increment(self, key: str) -> None:
        self._write(("INCR", key))

    def lock(self, name: str) -> None:
        with self._client.lock(name, timeout=10, sleep=LOCK_POLL_SECONDS):
            self._write()

    def values_in(self, directory: str) -> list[bytes]:
        return list(self._client.hgetall(directory).values())


class Valkey(Peer):
    writes = "synced on the primary and one replica; failover needs Sentinel, and can lose them"
    reads = "from the primary alone, including unreplicated writes; a list is one hash"
    locks = "a key that clients poll; neither fair nor fenced"

    def __init__(self) -> None:
        library("redis")
        self._program = program("valkey-server", "redis-server")
        self.name = "Valkey" if self._program.endswith("valkey-server") else "Redis"
        self.version = version_from(self._program, "--version")
        if not is_at_least(self.version, 7, 2):
            raise NotInstalled(f"{self.name} {self.version} cannot wait for a replica's sync, which needs 7.2")

    def start(self, directory: Path) -> Processes:
        servers, ports = Processes(directory), free_ports(NODES)
        self._port = ports[0]
        for number, port in enumerate(ports):
            (directory / str(number)).mkdir()
            command = [self._program, "--bind", LOOPBACK, "--port", str(port), "--dir", str(number), "--save", ""]
            command += ["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"]
            servers.start(f"valkey-{number}", command + (["--replicaof", LOOPBACK, str(self._port)] if number else []))
        return servers

    def connector(self) -> Callable[[], Client]:
        with _connect(self._port) as client:
            client.set("ready", b"")
            if client.waitaof(1, NODES - 1, 2000) != [1, NODES - 1]:
                raise StartError("not all replicas have caught up")
        return partial(ValkeyClient, self._port)
