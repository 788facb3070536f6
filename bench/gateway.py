"""The cost of idle and stalled connections to the HTTP gateway: ``python -m bench.gateway``.

Rounds of puts alternate with and without a crowd of idle connections, watches without changes, and clients that never
read their response. The CPU time of the gateway and its host is read from /proc.
"""

from __future__ import annotations

import argparse
import re
import resource
import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from bench.harness.process import cpu_seconds
from shardraft import testing

WRITERS = 64


def request(method: str, path: str, body: bytes = b"") -> bytes:
    return f"{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


def connect(stack: ExitStack, port: int, sent: bytes = b"") -> socket.socket:
    connection = stack.enter_context(socket.socket())
    connection.settimeout(60)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 << 10)
    connection.connect(("127.0.0.1", port))
    connection.sendall(sent)
    return connection


def expect_success(connection: socket.socket) -> None:
    answer = b""
    while b"}\n" not in answer and (more := connection.recv(4096)):
        answer += more
    if not answer.startswith(b"HTTP/1.1 200"):
        raise SystemExit(f"error: the gateway answered {answer!r}")


def start_gateway(stack: ExitStack, near: str, *arguments: str) -> tuple[int, int]:
    """Start a gateway that stops when ``stack`` closes. Returns its port and pid."""
    with socket.create_server(("127.0.0.1", 0), backlog=socket.SOMAXCONN) as listener:
        command = [sys.executable, "-m", "shardraft", "gateway", "--near", near, "--timeout", "60", *arguments]
        command += ["--socket", str(listener.fileno())]
        gateway = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[listener.fileno()]))
        return listener.getsockname()[1], gateway.pid


def peak_mib(pid: int) -> int:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) >> 10


def cpu_us_per_put(port: int, pids: list[int], puts: int) -> list[float]:
    with ExitStack() as stack:
        writers = [connect(stack, port) for _ in range(WRITERS)]
        time.sleep(1)  # Exclude the cost of opening and closing the crowd's connections.
        before = [cpu_seconds(pid) for pid in pids]
        for wave in range(puts // WRITERS):
            for number, writer in enumerate(writers):
                writer.sendall(request("PUT", f"/v1/kv/put/{wave}/{number}", bytes(100)))
            for writer in writers:
                expect_success(writer)
        return [(cpu_seconds(pid) - began) / puts * 1e6 for pid, began in zip(pids, before, strict=True)]


def gather_crowd(stack: ExitStack, port: int, size: int) -> None:
    for _ in range(size):
        connect(stack, port)
    for watcher in [connect(stack, port, request("GET", f"/v1/watch/quiet/{number}")) for number in range(size)]:
        expect_success(watcher)
    for reader in [connect(stack, port, request("GET", "/v1/kv/large")) for _ in range(size)]:
        reader.recv(1)


def measure(port: int, pids: list[int], options: argparse.Namespace) -> None:
    with ExitStack() as stack:
        expect_success(connect(stack, port, request("PUT", "/v1/kv/large", bytes(1 << 20))))
    alone, crowded, peaks = [], [], [peak_mib(pids[0])]
    for _ in range(options.rounds):
        alone.append(cpu_us_per_put(port, pids, options.puts))
        with ExitStack() as stack:
            gather_crowd(stack, port, options.crowd)
            crowded.append(cpu_us_per_put(port, pids, options.puts))
        peaks.append(peak_mib(pids[0]))
    print(f"the crowd: {options.crowd} each of idle connections, quiet watches and stuck readers of 1 MiB")
    for column, name in enumerate(("gateway", "host")):
        without, beside = (median(row[column] for row in rows) for rows in (alone, crowded))
        print(f"CPU per put, {name}: {without:.0f} us alone, {beside:.0f} us beside it ({beside / without - 1:+.0%})")
    print(f"the gateway's peak memory at the start and after each round: {', '.join(map(str, peaks))} MiB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--crowd", type=int, default=1000, help="callers of each kind")
    parser.add_argument("--puts", type=int, default=200 * WRITERS, help="puts of one round")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with testing.cluster(hosts=1, shards=2) as cluster, ExitStack() as stack:
        port, pid = start_gateway(stack, cluster.endpoint)
        measure(port, [pid, cluster.pids[1]], options)


if __name__ == "__main__":
    main()
