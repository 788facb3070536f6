"""The HTTP gateway beside etcd and an earlier version, and with four processes: ``python -m bench.http_comparison``.

Each system has three voters. h2load, a C program, keeps one request in flight on each of 32 connections, so the servers
set the pace. Values have 256 bytes. Rounds alternate, and a figure is a median with the range of its rounds.
"""

from __future__ import annotations

import argparse
import base64
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from bench.harness.http_load import (
    CONNECTIONS,
    WAIT_SECONDS_MAX,
    WATCHERS,
    Call,
    Round,
    Server,
    deliver_changes,
    get_paths,
    repeat_call,
)
from bench.harness.launching import LOOPBACK, find_program
from bench.harness.process import cpu_seconds
from bench.harness.rows import Cluster
from bench.harness.saved import Cell, Figure, save_table
from bench.systems import etcd_messages as messages
from bench.systems.etcd import EtcdServers, etcd_program, etcd_version
from shardraft.gateway.access_tokens import encode_tokens, new_token
from shardraft.tls.authority import Authority

VALUE = b"v" * 256
LISTED_KEYS = 100
DIFFERENT_KEYS = 10_000
BATCH_KEYS = 1_000
PROCESSES = 4
WARM_UP_SECONDS = 0.3
STALE_GET = "/v1/kv/list/7?policy=stale"
ROWS = {
    "put": "put",
    "get": "linearizable get",
    "stale": "stale get",
    "list": f"list of {LISTED_KEYS}",
    "watch": f"changes delivered to {WATCHERS} watchers",
    "keys": f"stale get of {DIFFERENT_KEYS:,} different keys",
    "https": "stale get with HTTPS and an access token",
}
OURS, BASELINE, ETCD_JSON, ETCD_GRPC = "one gateway process", "baseline", "etcd's JSON gateway", "etcd's gRPC"
NOT_MEASURED = "not measured"
RUN_CLUSTER = """
import json, sys, shardraft, shardraft.testing
with shardraft.testing.cluster(shards=int(sys.argv[1])) as cluster:
    pids = list(cluster.pids.values())
    print(json.dumps([shardraft.RELEASE, shardraft.build(), cluster.endpoints[0], pids]), flush=True)
    sys.stdin.read()
"""

Load = Callable[[float], Round]
"""Runs one round of the given number of seconds."""


class Installation:
    """A cluster and its gateways, run by the shardraft that is installed for the interpreter ``python``."""

    def __init__(self, stack: ExitStack, python: str, shards: int) -> None:
        self._stack = stack
        self._python = python
        # Neither the working directory nor this program's import path may replace another interpreter's shardraft.
        self._environment = (
            os.environ | {"PYTHONSAFEPATH": "1"} | ({} if python == sys.executable else {"PYTHONPATH": ""})
        )
        cluster = self._start("-c", RUN_CLUSTER, str(shards))
        assert cluster.stdout is not None
        if not (line := cluster.stdout.readline()):
            raise SystemExit(f"error: {python} could not start a cluster")
        self.version, self.build, self._near, self._host_pids = json.loads(line)
        self.gateway = self.start_gateway()

    def _start(self, *arguments: str, files: Sequence[int] = ()) -> subprocess.Popen[bytes]:
        """Start a process that stops when its standard input closes."""
        command, pipe = [self._python, *arguments], subprocess.PIPE
        process = subprocess.Popen(command, stdin=pipe, stdout=pipe, env=self._environment, pass_fds=files)
        return self._stack.enter_context(process)

    def start_gateway(self, *options: str, access_token: str = "") -> Server:
        """Start a gateway. Its pid is the first of the result's ``pids``."""
        with socket.create_server((LOOPBACK, 0), backlog=socket.SOMAXCONN) as listener:
            arguments = ["gateway", f"--near={self._near}", "--timeout=60", f"--socket={listener.fileno()}", *options]
            gateway = self._start("-m", "shardraft", *arguments, files=[listener.fileno()])
            return Server(listener.getsockname()[1], [gateway.pid, *self._host_pids], access_token)

    def start_https_gateway(self) -> Server:
        folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory()))
        Authority.create(folder / "ca", "benchmark", 365)
        issued = Authority(folder / "ca").issue("web", "read", serves=[LOOPBACK])
        token, secret = new_token("benchmark", ["read"], 365)
        (folder / "tokens.json").write_bytes(encode_tokens([token]))
        options = [f"--https-certificate={issued / 'tls.crt'}", f"--https-key={issued / 'tls.key'}"]
        server = self.start_gateway(*options, f"--http-tokens={folder / 'tokens.json'}", access_token=secret)
        with socket.create_connection((LOOPBACK, server.port), WAIT_SECONDS_MAX) as connection:
            connection.sendall(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
            connection.recv(1)  # Waits until the gateway has started.
        return server

    def store(self, keys: Sequence[str]) -> None:
        for start in range(0, len(keys), BATCH_KEYS):
            puts = [{"op": "put", "key": key, "value": VALUE.decode()} for key in keys[start : start + BATCH_KEYS]]
            Call(self.gateway, "POST", "/v1/batch", json.dumps({"operations": puts}).encode()).send()

    def load_of(self, row: str) -> Load:
        gateway = self.gateway
        if row == "put":
            return partial(repeat_call, Call(gateway, "PUT", "/v1/kv/written", VALUE), 10)
        if row == "list":
            return partial(repeat_call, Call(gateway, "GET", "/v1/kv?prefix=list/"), LISTED_KEYS * len(VALUE))
        if row == "watch":
            put = Call(gateway, "PUT", "/v1/kv/watched/key", VALUE)
            return partial(deliver_changes, Call(gateway, "GET", "/v1/watch?prefix=watched/"), b"event: ready", put)
        if row == "keys":
            self.store(keys := [f"many/{number}" for number in range(DIFFERENT_KEYS)])
            return partial(get_paths, gateway, [f"/v1/kv/{key}?policy=stale" for key in keys], len(VALUE))
        server = self.start_https_gateway() if row == "https" else gateway
        return partial(repeat_call, Call(server, "GET", "/v1/kv/list/7" if row == "get" else STALE_GET), len(VALUE))


def json_call(etcd: Server, path: str, **fields: object) -> Call:
    body = json.dumps(fields, default=lambda data: base64.b64encode(data).decode())
    return Call(etcd, "POST", f"/v3/{path}", body.encode())


def grpc_call(etcd: Server, method: str, message: bytes) -> Call:
    return Call(etcd, "POST", method, b"\0" + len(message).to_bytes(4, "big") + message, is_grpc=True)


def etcd_loads_of(etcd: Server, row: str) -> dict[str, Load]:
    if row == "watch":
        watch = json_call(etcd, "watch", create_request={"key": b"watched/", "range_end": b"watched0"})
        put = json_call(etcd, "kv/put", key=b"watched/key", value=VALUE)
        return {ETCD_JSON: partial(deliver_changes, watch, b"created", put)}
    if row == "put":
        as_json, response_bytes_min = json_call(etcd, "kv/put", key=b"written", value=VALUE), 10
        as_grpc = grpc_call(etcd, messages.PUT, messages.put_request(b"written", VALUE))
    elif row == "list":
        as_json, response_bytes_min = (
            json_call(etcd, "kv/range", key=b"list/", range_end=b"list0"),
            LISTED_KEYS * len(VALUE),
        )
        as_grpc = grpc_call(etcd, messages.RANGE, messages.bounded_request(b"list/", b"list0", 0))
    elif row in ("get", "stale"):
        as_json, response_bytes_min = (
            json_call(etcd, "kv/range", key=b"list/7", serializable=row == "stale"),
            len(VALUE),
        )
        as_grpc = grpc_call(etcd, messages.RANGE, messages.get_request(b"list/7", serializable=row == "stale"))
    else:
        return {}
    return {
        ETCD_JSON: partial(repeat_call, as_json, response_bytes_min),
        ETCD_GRPC: partial(repeat_call, as_grpc, response_bytes_min),
    }


def find_leader(servers: EtcdServers) -> Server:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while time.monotonic() < deadline:
        servers.check()
        for member in (Server(int(endpoint.rpartition(":")[2]), servers.pids) for endpoint in servers.endpoints):
            with suppress(ConnectionError):
                status = json_call(member, "maintenance/status").send()
                if status.get("leader") == status["header"]["member_id"]:
                    return member
        time.sleep(0.1)
    raise SystemExit("error: etcd elected no leader")


def measure(loads: Mapping[str, Load], options: argparse.Namespace) -> dict[str, list[Round]]:
    for load in loads.values():
        load(WARM_UP_SECONDS)
    rounds = [{name: load(options.seconds) for name, load in loads.items()} for _ in range(options.rounds)]
    return {name: [each[name] for each in rounds] for name in loads}


def cells_of(figures: Mapping[str, Sequence[float]], first: str, *others: str) -> list[Cell]:
    """Return the figure of ``first``, and for each of ``others`` its figure and the ratio of ``first`` to it."""
    cells: list[Cell] = [Figure.of(figures[first], ",.0f")]
    for name in others:
        if name in figures:
            cells += [Figure.of(figures[name], ",.0f"), Figure.ratio(figures[first], figures[name])]
        else:
            cells += [NOT_MEASURED, ""]
    return cells


def compare_systems(installations: Mapping[str, Installation], options: argparse.Namespace) -> None:
    rate_rows: list[list[Cell]] = []
    cpu_rows: list[list[Cell]] = []
    baselines = [BASELINE] if BASELINE in installations else []
    with ExitStack() as stack:
        servers = EtcdServers(Path(stack.enter_context(tempfile.TemporaryDirectory())), Cluster())
        stack.callback(servers.stop)
        etcd = find_leader(servers)
        for number in range(LISTED_KEYS):
            json_call(etcd, "kv/put", key=b"list/%d" % number, value=VALUE).send()
        for row in (row for row in ROWS if row in options.only):
            loads = {name: each.load_of(row) for name, each in installations.items()} | etcd_loads_of(etcd, row)
            measured = measure(loads, options)
            rates = {name: [each.rate for each in rounds] for name, rounds in measured.items()}
            costs = {name: [each.cpu_us for each in rounds] for name, rounds in measured.items()}
            for name in measured:
                print(f"{ROWS[row]}, {name}:", Figure.of(rates[name], ",.0f", "per second,"), end=" ")
                print(Figure.of(costs[name], ",.0f", "µs"), flush=True)
            if ETCD_JSON in measured:
                rate_rows.append([ROWS[row], *cells_of(rates, OURS, ETCD_JSON, ETCD_GRPC)])
            cpu_rows.append([ROWS[row], *cells_of(costs, OURS, *baselines, ETCD_GRPC)])
    json_label, grpc_label = (f"etcd {etcd_version()}, {interface}" for interface in ("JSON gateway", "gRPC"))
    save_table("http", ["per second", OURS, json_label, "ratio", grpc_label, "ratio"], rate_rows)
    baseline = [f"version {installations[BASELINE].version}", "ratio"] if baselines else []
    save_table("http-cpu", ["µs of CPU time in all servers", OURS, *baseline, grpc_label, "ratio"], cpu_rows)


def load_busiest_process(gateway: Server, connections: int, seconds: float) -> Round:
    """Return a round of stale gets that counts only the CPU time of the gateway's busiest process."""
    pid = gateway.pids[0]
    children = [int(each) for file in Path(f"/proc/{pid}/task").glob("*/children") for each in file.read_text().split()]
    before = {each: cpu_seconds(each) for each in (pid, *children)}
    gets = repeat_call(Call(gateway, "GET", STALE_GET), len(VALUE), seconds, connections).calls
    return Round(gets, seconds, max(cpu_seconds(each) - began for each, began in before.items()))


def compare_processes(ours: Installation, options: argparse.Namespace) -> None:
    """Compare the gets per CPU second of the busiest process: a gateway's rate if each process had a core."""
    several = ours.start_gateway(f"--processes={PROCESSES}")
    for _ in range(PROCESSES):
        Call(several, "GET", "/v1/count").send()  # Waits until the next process has started.
    gateways = {f"{PROCESSES} processes": several, "one process": ours.gateway}
    rows: list[list[Cell]] = []
    for connections in (CONNECTIONS, PROCESSES * CONNECTIONS):
        measured = measure(
            {name: partial(load_busiest_process, each, connections) for name, each in gateways.items()}, options
        )
        rates = {name: [each.calls / each.cpu_seconds for each in rounds] for name, rounds in measured.items()}
        rows.append([f"{connections} connections", *cells_of(rates, *gateways)])
    header = ["stale gets per CPU second of the busiest process", *gateways, "ratio"]
    save_table("gateway-processes", header, rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=0.7, help="duration of one round of one system")
    parser.add_argument("--shards", type=int, default=8)
    parser.add_argument("--baseline", metavar="PYTHON", help="an interpreter that has the version to compare with")
    parser.add_argument(
        "--only",
        nargs="+",
        choices=[*ROWS, "processes"],
        default=[*ROWS],
        help="the rows to measure; by default all but the table of processes",
    )
    options = parser.parse_args()
    if etcd_program() is None or find_program("h2load") is None:
        raise SystemExit("error: install etcd (make bench-deps) and h2load (Debian nghttp2-client)")
    if options.baseline and not os.access(options.baseline, os.X_OK):
        parser.error(f"--baseline {options.baseline} is not an executable file")
    print(f"{options.shards} shards; etcd {etcd_version()}; all fsync on a majority of 3 voters")
    interpreters = {OURS: sys.executable} | ({BASELINE: options.baseline} if options.baseline else {})
    with ExitStack() as stack:
        installations = {name: Installation(stack, python, options.shards) for name, python in interpreters.items()}
        for name, installation in installations.items():
            print(f"{name}: shardraft {installation.version}, {installation.build}", flush=True)
            installation.store([f"list/{number}" for number in range(LISTED_KEYS)])
        if ROWS.keys() & options.only:
            compare_systems(installations, options)
        if "processes" in options.only:
            compare_processes(installations[OURS], options)


if __name__ == "__main__":
    main()
