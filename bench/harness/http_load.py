"""HTTP and gRPC load for ``bench.http_comparison``: requests from h2load, and changes delivered to many watchers."""

from __future__ import annotations

import json
import re
import selectors
import socket
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from typing import Any

import attrs

from bench.harness.launching import LOOPBACK, find_program
from bench.harness.process import cpu_seconds

CONNECTIONS = 32
WATCHERS = 500
WAIT_SECONDS_MAX = 60
SETTLE_SECONDS = 0.3


@attrs.frozen
class Server:
    """A port on loopback, and the processes whose CPU time its requests cost."""

    port: int
    pids: Sequence[int]
    access_token: str = ""
    """With an access token, requests use HTTPS."""

    def cpu_seconds(self) -> float:
        return sum(cpu_seconds(pid) for pid in self.pids)


@attrs.frozen
class Call:
    server: Server
    method: str
    path: str
    body: bytes = b""
    is_grpc: bool = False

    def send(self) -> Any:
        with closing(HTTPConnection(LOOPBACK, self.server.port, timeout=WAIT_SECONDS_MAX)) as connection:
            connection.request(self.method, self.path, self.body, {"Content-Type": "application/json"})
            response = connection.getresponse()
            if response.status != 200:
                raise ConnectionError(f"{self.path} failed with status {response.status}")
            return json.load(response)


@attrs.frozen
class Round:
    """The result of one round of one system."""

    calls: int
    seconds: float
    cpu_seconds: float

    @property
    def rate(self) -> float:
        return self.calls / self.seconds

    @property
    def cpu_us(self) -> float:
        """The servers' CPU time per call."""
        return self.cpu_seconds / self.calls * 1e6


def repeat_call(call: Call, response_bytes_min: int, seconds: float, connections: int = CONNECTIONS) -> Round:
    return _run_h2load(call, [[call.path]], connections, response_bytes_min, seconds)


def get_paths(server: Server, paths: Sequence[str], response_bytes_min: int, seconds: float) -> Round:
    """Get ``paths`` in turn, each on only one connection.

    Each connection has its own h2load, because those of one h2load request the same paths in step.
    That would favor a cache.
    """
    shares = [paths[first::CONNECTIONS] for first in range(CONNECTIONS)]
    return _run_h2load(Call(server, "GET", paths[0]), shares, 1, response_bytes_min, seconds)


def _run_h2load(
    call: Call, shares: Sequence[Sequence[str]], connections: int, response_bytes_min: int, seconds: float
) -> Round:
    """Run one h2load for each list of paths in ``shares``."""
    server = call.server
    origin = f"{'https' if server.access_token else 'http'}://{LOOPBACK}:{server.port}"
    command = [str(find_program("h2load")), f"-c{connections}", f"-D{round(seconds * 1000)}ms"]
    command += ["-H", "content-type: application/grpc"] if call.is_grpc else ["--h1", "-H", f":method: {call.method}"]
    command += ["-H", f"authorization: Bearer {server.access_token}"] if server.access_token else []
    with tempfile.NamedTemporaryFile(buffering=0) as body, ExitStack() as stack:
        body.write(call.body)
        command += ["-d", body.name] if call.body else []
        began = server.cpu_seconds()
        commands = [[*command, *(origin + path for path in paths)] for paths in shares]
        loads = [stack.enter_context(subprocess.Popen(each, stdout=subprocess.PIPE, text=True)) for each in commands]
        for load in loads:
            stack.callback(load.kill)
        outputs = [load.communicate(timeout=seconds + WAIT_SECONDS_MAX)[0] for load in loads]
        used = server.cpu_seconds() - began
    return Round(sum(_responses_in(output, call, response_bytes_min) for output in outputs), seconds, used)


def _responses_in(output: str, call: Call, response_bytes_min: int) -> int:
    """Return the number of responses. Their size is checked, because gRPC reports errors with status 200."""
    found = re.search(r"(\d+) succeeded, 0 failed.*\((\d+)\) data", output, re.DOTALL)
    if found is None or int(found[2]) < int(found[1]) * response_bytes_min:
        raise SystemExit(f"error: requests for {call.path} failed:\n{output}")
    return int(found[1])


def deliver_changes(watch: Call, ready: bytes, put: Call, seconds: float) -> Round:
    """Count each delivered change as a call. Each change is written once all watchers have the previous one."""
    head = f"{watch.method} {watch.path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(watch.body)}\r\n\r\n"
    with ExitStack() as stack, selectors.DefaultSelector() as watchers:
        for _ in range(WATCHERS):
            connection = stack.enter_context(socket.create_connection((LOOPBACK, watch.server.port)))
            connection.sendall(head.encode() + watch.body)
            watchers.register(connection, selectors.EVENT_READ, connection)
        _receive_from_all(watchers, ready)
        began, cpu_began, changes = time.monotonic(), watch.server.cpu_seconds(), 0
        while (elapsed := time.monotonic() - began) < seconds:
            put.send()
            _receive_from_all(watchers, b'"value"')
            changes += 1
        used = watch.server.cpu_seconds() - cpu_began
    time.sleep(SETTLE_SECONDS)  # Closing the watches must not slow the next system down.
    return Round(WATCHERS * changes, elapsed, used)


def _receive_from_all(watchers: selectors.BaseSelector, marker: bytes) -> None:
    waiting = {key.fd: b"" for key in watchers.get_map().values()}
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while waiting:
        if time.monotonic() > deadline:
            raise SystemExit(f"error: {len(waiting)} watchers did not receive {marker.decode()}")
        for key, _ in watchers.select(1):
            data = key.data.recv(1 << 16)
            if key.fd in waiting:
                waiting[key.fd] += data
                if marker in waiting[key.fd]:
                    del waiting[key.fd]
