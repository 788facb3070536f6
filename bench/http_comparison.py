"""The HTTP gateway beside etcd's JSON gateway and gRPC, and with four processes: ``python -m bench.http_comparison``.

Each system has three voters. h2load, a C program, keeps one request in flight on each of 32 connections, so the servers
set the pace. Values have 256 bytes. Rounds alternate, and a figure is a median with the range of its rounds.
"""

from __future__ import annotations

import argparse
import base64
import json
import re
import selectors
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from http.client import HTTPConnection
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import attrs

from bench.gateway import start_gateway
from bench.harness.launching import LOOPBACK, find_program, output_of
from bench.harness.process import cpu_seconds
from bench.harness.rows import Cluster
from bench.harness.saved import Cell, Figure, save_table
from bench.systems import etcd_messages as messages
from bench.systems.etcd import EtcdServers, etcd_program, etcd_version
from shardraft import testing

VALUE = b"v" * 256
CONNECTIONS = 32
WATCHERS = 500
LISTED_KEYS = 100
PROCESSES = 4
WAIT_SECONDS_MAX = 60
WARM_UP_SECONDS = 0.5


@attrs.frozen
class Call:
    """A request to a port on loopback."""

    port: int
    method: str
    path: str
    body: bytes = b""
    is_grpc: bool = False

    def send(self) -> Any:
        with closing(HTTPConnection(LOOPBACK, self.port, timeout=WAIT_SECONDS_MAX)) as connection:
            connection.request(self.method, self.path, self.body)
            response = connection.getresponse()
            if response.status != 200:
                raise ConnectionError(f"{self.path} failed with status {response.status}")
            return json.load(response)


def json_call(port: int, path: str, **fields: object) -> Call:
    body = json.dumps(fields, default=lambda data: base64.b64encode(data).decode())
    return Call(port, "POST", f"/v3/{path}", body.encode())


def grpc_call(port: int, method: str, message: bytes) -> Call:
    return Call(port, "POST", method, b"\0" + len(message).to_bytes(4, "big") + message, is_grpc=True)


def puts_of(ours: int, etcd: int, key: bytes) -> list[Call]:
    return [
        Call(ours, "PUT", f"/v1/kv/{key.decode()}", VALUE),
        json_call(etcd, "kv/put", key=key, value=VALUE),
        grpc_call(etcd, messages.PUT, messages.put_request(key, VALUE)),
    ]


def gets_of(ours: int, etcd: int, *, is_stale: bool) -> list[Call]:
    return [
        Call(ours, "GET", "/v1/kv/list/7" + "?policy=stale" * is_stale),
        json_call(etcd, "kv/range", key=b"list/7", serializable=is_stale),
        grpc_call(etcd, messages.RANGE, messages.get_request(b"list/7", serializable=is_stale)),
    ]


def request_rate(call: Call, response_bytes_min: int, seconds: float, connections: int = CONNECTIONS) -> float:
    """Return the responses per second. Their size is checked, because gRPC reports errors with status 200."""
    command = [str(find_program("h2load")), f"-c{connections}", f"-D{round(seconds * 1000)}ms"]
    command += ["-H", "content-type: application/grpc"] if call.is_grpc else ["--h1", "-H", f":method: {call.method}"]
    with tempfile.NamedTemporaryFile(buffering=0) as body:
        body.write(call.body)
        command += [*(["-d", body.name] if call.body else []), f"http://{LOOPBACK}:{call.port}{call.path}"]
        output = subprocess.check_output(command, text=True, timeout=seconds + WAIT_SECONDS_MAX)
    found = re.search(r"(\d+) succeeded, 0 failed.*\((\d+)\) data", output, re.DOTALL)
    if found is None or int(found[2]) < int(found[1]) * response_bytes_min:
        raise SystemExit(f"error: requests for {call.path} failed:\n{output}")
    return int(found[1]) / seconds


def delivery_rate(watch: Call, ready: bytes, put: Call, seconds: float) -> float:
    """Return the changes delivered per second. Each change is written once all watchers have the previous one."""
    head = f"{watch.method} {watch.path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(watch.body)}\r\n\r\n"
    with ExitStack() as stack, selectors.DefaultSelector() as watchers:
        for _ in range(WATCHERS):
            connection = stack.enter_context(socket.create_connection((LOOPBACK, watch.port)))
            connection.sendall(head.encode() + watch.body)
            watchers.register(connection, selectors.EVENT_READ, connection)
        receive_from_all(watchers, ready)
        began, changes = time.monotonic(), 0
        while (elapsed := time.monotonic() - began) < seconds:
            put.send()
            receive_from_all(watchers, b'"value"')
            changes += 1
    time.sleep(WARM_UP_SECONDS)  # Closing the watches must not slow the next system down.
    return WATCHERS * changes / elapsed


def receive_from_all(watchers: selectors.BaseSelector, marker: bytes) -> None:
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


def gets_per_cpu_second(call: Call, pid: int, connections: int, seconds: float) -> float:
    """Return the gets per CPU second of the gateway's busiest process: its rate if each process had a core."""
    children = [int(each) for file in Path(f"/proc/{pid}/task").glob("*/children") for each in file.read_text().split()]
    before = {each: cpu_seconds(each) for each in (pid, *children)}
    gets = request_rate(call, len(VALUE), seconds, connections) * seconds
    return gets / max(cpu_seconds(each) - began for each, began in before.items())


def measure(systems: Sequence[Callable[[float], float]], options: argparse.Namespace) -> list[Cell]:
    """Return the first system's rate, and for each other system its rate and the first system's ratio to it."""
    for system in systems:
        system(WARM_UP_SECONDS)
    rounds = [[system(options.seconds) for system in systems] for _ in range(options.rounds)]
    cells: list[Cell] = [Figure.of([rates[0] for rates in rounds], ",.0f")]
    for index in range(1, len(systems)):
        cells.append(Figure.of([rates[index] for rates in rounds], ",.0f"))
        cells.append(Figure.ratio([rates[0] for rates in rounds], [rates[index] for rates in rounds]))
    return cells


def add_row(rows: list[list[Cell]], *cells: Cell) -> None:
    rows.append([*cells])
    print(*cells, sep=" | ", flush=True)


def compare_with_etcd(ours: int, etcd: int, options: argparse.Namespace) -> None:
    lists = [
        Call(ours, "GET", "/v1/kv?prefix=list/"),
        json_call(etcd, "kv/range", key=b"list/", range_end=b"list0"),
        grpc_call(etcd, messages.RANGE, messages.bounded_request(b"list/", b"list0", 0)),
    ]
    rows: list[list[Cell]] = []
    for name, calls, response_bytes_min in (
        ("put", puts_of(ours, etcd, b"written"), 10),
        ("linearizable get", gets_of(ours, etcd, is_stale=False), len(VALUE)),
        ("stale get", gets_of(ours, etcd, is_stale=True), len(VALUE)),
        (f"list of {LISTED_KEYS}", lists, LISTED_KEYS * len(VALUE)),
    ):
        add_row(rows, name, *measure([partial(request_rate, call, response_bytes_min) for call in calls], options))
    our_put, etcd_put, _ = puts_of(ours, etcd, b"watched/key")
    etcd_watch = json_call(etcd, "watch", create_request={"key": b"watched/", "range_end": b"watched0"})
    watches = [
        partial(delivery_rate, Call(ours, "GET", "/v1/watch?prefix=watched/"), b"event: ready", our_put),
        partial(delivery_rate, etcd_watch, b"created", etcd_put),
    ]
    add_row(rows, f"changes delivered to {WATCHERS} watchers", *measure(watches, options), "not measured", "")
    header = ["per second", "one gateway process", "etcd's JSON gateway", "ratio", "etcd's gRPC", "ratio"]
    save_table("http", header, rows)


def compare_processes(several: tuple[int, int], one: tuple[int, int], options: argparse.Namespace) -> None:
    """Compare two gateways, each given as its port and pid, with the same number of connections."""
    for _ in range(PROCESSES):
        Call(several[0], "GET", "/v1/count").send()  # Waits until the next process has started.
    rows: list[list[Cell]] = []
    for connections in (CONNECTIONS, PROCESSES * CONNECTIONS):
        gateways = [
            partial(gets_per_cpu_second, Call(port, "GET", "/v1/kv/list/7?policy=stale"), pid, connections)
            for port, pid in (several, one)
        ]
        add_row(rows, f"{connections} connections", *measure(gateways, options))
    header = ["stale gets per CPU second of the busiest process", f"{PROCESSES} processes", "one process", "ratio"]
    save_table("gateway-processes", header, rows)


def leader_port(servers: EtcdServers) -> int:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while time.monotonic() < deadline:
        servers.check()
        for port in (int(endpoint.rpartition(":")[2]) for endpoint in servers.endpoints):
            with suppress(ConnectionError):
                status = json_call(port, "maintenance/status").send()
                if status.get("leader") == status["header"]["member_id"]:
                    return port
        time.sleep(0.1)
    raise SystemExit("error: etcd elected no leader")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.8, help="duration of one round of one system")
    parser.add_argument("--shards", type=int, default=8)
    options = parser.parse_args()
    if etcd_program() is None or find_program("h2load") is None:
        raise SystemExit("error: install etcd (make bench-deps) and h2load (Debian nghttp2-client)")
    version = output_of(sys.executable, "-m", "shardraft", "--version").strip()
    loop = "uvloop" if find_spec("uvloop") else "no uvloop"
    print(f"{version}, {loop}, {options.shards} shards; etcd {etcd_version()}; both fsync on a majority of 3 voters")
    with ExitStack() as stack:
        servers = EtcdServers(Path(stack.enter_context(tempfile.TemporaryDirectory())), Cluster())
        stack.callback(servers.stop)
        near = stack.enter_context(testing.cluster(shards=options.shards)).endpoints[0]
        (ours, pid), etcd = start_gateway(stack, near), leader_port(servers)
        for number in range(LISTED_KEYS):
            for put in puts_of(ours, etcd, b"list/%d" % number)[:2]:
                put.send()
        compare_with_etcd(ours, etcd, options)
        for name in servers.names:
            servers.kill(name)
        compare_processes(start_gateway(stack, near, f"--processes={PROCESSES}"), (ours, pid), options)


if __name__ == "__main__":
    main()
