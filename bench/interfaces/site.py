"""The servers that one caller uses: three hosts with eight shards, a gateway, and optionally three members of etcd."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from functools import cached_property
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from typing import Any, Final

from bench.harness.launching import LOOPBACK
from bench.harness.rows import Cluster
from bench.interfaces.etcd_client import EtcdCalls
from bench.systems.etcd import EtcdServers, etcd_program
from shardraft.testing import cluster
from shardraft_router import blocking

TIMEOUT_SECONDS: Final = 60
ETCD_BATCH_KEYS: Final = 2_000
"""etcd limits a request to 1.5 MiB."""
SHARDRAFT: Final = (sys.executable, "-m", "shardraft")


def etcdctl_program() -> Path | None:
    """Return the etcdctl that belongs to the measured etcd, if there is one."""
    server = etcd_program()
    return path if server and (path := Path(server).with_name("etcdctl")).exists() else None


class HttpCalls:
    """A client of the gateway that keeps its connection."""

    def __init__(self, port: int) -> None:
        self._port = port
        self.connection = HTTPConnection(LOOPBACK, port, timeout=TIMEOUT_SECONDS)

    @staticmethod
    def _response(connection: HTTPConnection, method: str, path: str, body: bytes | None = None) -> HTTPResponse:
        connection.request(method, f"/v1/{path}", body, {"Content-Type": "application/json"} if path == "batch" else {})
        response = connection.getresponse()
        if response.status != 200:
            raise RuntimeError(f"{method} {path} failed with {response.status}: {response.read()!r}")
        return response

    def send(self, method: str, path: str, body: bytes | None = None) -> bytes:
        return self._response(self.connection, method, path, body).read()

    def json(self, method: str, path: str) -> Any:
        return json.loads(self.send(method, path))

    def count_items(self, path: str) -> int:
        """Read and parse all pages of a list."""
        page = self.json("GET", f"{path}&limit=10000")
        count = len(page["items"])
        while page["cursor"]:
            page = self.json("GET", f"{path}&limit=10000&cursor={page['cursor']}")
            count += len(page["items"])
        return count

    def count_puts(self, path: str, count: int) -> int:
        """Read the events of a watch until it has delivered ``count`` puts."""
        with closing(HTTPConnection(LOOPBACK, self._port, timeout=TIMEOUT_SECONDS)) as connection:
            response, rest, puts = self._response(connection, "GET", path), b"", 0
            while puts < count and (received := response.read1(1 << 20)):
                events, _, rest = (rest + received).rpartition(b"\n\n")
                puts += events.count(b"event: put\n")
        return puts


class Site:
    """Runs the servers until ``stack`` closes."""

    def __init__(self, stack: ExitStack, with_etcd: bool, has_learner: bool = False) -> None:
        self._stack = stack
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        hosts = stack.enter_context(cluster(shards=8, learners=int(has_learner)))
        self._endpoint = hosts.endpoint
        self.select()
        self.router = stack.enter_context(blocking.open_router(timeout_seconds=TIMEOUT_SECONDS))
        with socket.create_server((LOOPBACK, 0)) as listener:
            command = [*SHARDRAFT, "gateway", f"--socket={listener.fileno()}"]
            # A gateway with an inherited socket stops when its standard input closes.
            gateway = stack.enter_context(
                subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[listener.fileno()])
            )
            self.http = HttpCalls(listener.getsockname()[1])
        stack.callback(self.http.connection.close)
        self.pids = [*hosts.pids.values(), gateway.pid]
        self.etcd_pids: list[int] = []
        if with_etcd:
            servers = EtcdServers(self.directory / "etcd", Cluster())
            stack.callback(servers.kill_all)
            position = asyncio.run(asyncio.wait_for(servers.wait_until_healthy(), TIMEOUT_SECONDS))
            self.etcd = EtcdCalls(servers.endpoints[position])
            self.etcd_reader = asyncio.run(servers.add_learner()) if has_learner else servers.endpoints[position]
            """The member that etcdctl uses: the learner if there is one, or else the leader."""
            self.etcd_pids = servers.pids
        self._stored: set[bytes] = set()

    def select(self) -> None:
        """Make new routers and commands use this site."""
        os.environ["SHARDRAFT_ENDPOINT"] = self._endpoint

    @cached_property
    def with_learner(self) -> Site:
        """Other servers, with a learner in each system. Here a learner would add to the cost of every write."""
        return Site(self._stack, bool(self.etcd_pids), has_learner=True)

    @cached_property
    def rival(self) -> blocking.Router:
        """A second router, for the writes beside a timed call."""
        return self._stack.enter_context(blocking.open_router(self._endpoint, timeout_seconds=TIMEOUT_SECONDS))

    def store(self, items: Mapping[bytes, bytes]) -> None:
        """Put the items that are new into each system, and flush them, so that reads do not find them in a buffer."""
        if new := [(key, value) for key, value in items.items() if key not in self._stored]:
            self._stored.update(items)
            self.router.put_many(dict(new))
            self.run(["compact"])
            for start in range(0, len(new) if self.etcd_pids else 0, ETCD_BATCH_KEYS):
                self.etcd.put_many(dict(new[start : start + ETCD_BATCH_KEYS]))

    def run(self, arguments: Sequence[str], *, is_etcd: bool = False) -> None:
        """Run a command of shardraft or etcdctl, and discard its output."""
        self.select()
        program = (str(etcdctl_program()), "--endpoints", self.etcd_reader) if is_etcd else SHARDRAFT
        done = subprocess.run([*program, *arguments], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, check=False)
        if done.returncode:
            raise RuntimeError(f"the command {arguments[0]} failed: {done.stderr.decode(errors='replace')}")
