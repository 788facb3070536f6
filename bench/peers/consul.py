"""Consul, with py-consul at its leader."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from bench.harness.launching import LOOPBACK, Processes, StartError, free_ports
from bench.peers.ports import (
    NODES,
    Client,
    Peer,
    is_at_least,
    library,
    program,
    version_from,
)


def _connect(port: int) -> Any:
    client = library("consul").Consul(host=LOOPBACK, port=port, consistency="consistent")
    client.http.session.trust_env = False  # Otherwise each call would search the environment for a proxy.
    return client


class ConsulClient(Client):
    def __init__(self, port: int) -> None:
        client = _connect(port)
        self._keys, self._session = client.kv, client.session.create(checks=[], lock_delay=0)

    def put(self, key: str, value: bytes) -> None:
        self._keys.put(key, value)

    def get(self, key: str) -> bytes:
        return bytes(self._keys.get(key)[1]["Value"])

    def increment(self, key: str) -> None:
        while True:
            row = self._keys.get(key, consistency="default")[1]
            if self._keys.put(key, b"%d" % (int(row["Value"]) + 1), cas=row["ModifyIndex"]):
                return

    def lock(self, name: str) -> None:
        while not self._keys.put(name, b"", acquire=self._session):
            index, row = self._keys.get(name, consistency="default")
            while row.get("Session"):
                index, row = self._keys.get(name, index=index, consistency="default")
        self._keys.put(name, b"", release=self._session)

    def values_in(self, directory: str) -> list[bytes]:
        return [row["Value"] for row in self._keys.get(f"{directory}/", recurse=True)[1]]


class Consul(Peer):
    name = "Consul"
    writes = "synced on a majority; automatic failover"
    reads = "linearizable (the mode `consistent`); a list is a snapshot"
    locks = "replicated, not fair"

    def __init__(self) -> None:
        library("consul")
        self._program = program("consul")
        self.version = version_from(self._program, "version")

    def start(self, directory: Path) -> Processes:
        servers, ports = Processes(directory), free_ports(3 * NODES)
        self._ports, self._raft_ports, gossip_ports = ports[::3], ports[1::3], ports[2::3]
        unused = ["serf_wan", "dns", "grpc", *(["grpc_tls"] if is_at_least(self.version, 1, 14) else [])]
        for number, port in enumerate(self._ports):
            name = f"consul-{number}"
            used = {"http": port, "server": self._raft_ports[number], "serf_lan": gossip_ports[number]}
            settings = {
                "server": True,
                "bootstrap_expect": NODES,
                "node_name": name,
                "data_dir": name,
                "bind_addr": LOOPBACK,
                "client_addr": LOOPBACK,
                "ports": used | dict.fromkeys(unused, -1),
                "retry_join": [f"{LOOPBACK}:{each}" for each in gossip_ports],
                "retry_interval": "1s",
                "performance": {"raft_multiplier": 2},
                "disable_update_check": True,
                "log_level": "warn",
            }
            (directory / f"{name}.json").write_text(json.dumps(settings))
            servers.start(name, [self._program, "agent", f"-config-file={name}.json"])
        return servers

    def connector(self) -> Callable[[], Client]:
        client = _connect(self._ports[0])
        with client.http.session:
            if len(client.catalog.nodes()[1]) < NODES:
                raise StartError("not all servers have joined")
            leader = self._raft_ports.index(int(client.status.leader().split(":")[1]))
        return partial(ConsulClient, self._ports[leader])
