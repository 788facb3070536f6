"""``python -m bench.first_minutes``: cluster startup time, and the latency of a blocking put compared with etcd."""

from __future__ import annotations

import asyncio
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from bench.harness.rows import Cluster
from bench.systems import etcd_messages
from bench.systems.etcd import Etcd, EtcdServers
from shardraft import testing
from shardraft_router.blocking import open_router

ROUNDS = 10
PUTS = 100
VALUE = bytes(100)

Putting = Callable[[bytes, bytes], object]


def time_starts() -> None:
    for which in ("first", "second"):
        began = time.monotonic()
        with testing.cluster():
            print(f"the {which} cluster for tests: {time.monotonic() - began:.2f} s")
    with tempfile.TemporaryDirectory() as directory:
        began = time.monotonic()
        command = [sys.executable, "-m", "shardraft", "dev", "--no-http", "--data-dir", directory]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as dev:
            if any(line.startswith("ready") for line in dev.stdout or ()):
                print(f"shardraft dev: {time.monotonic() - began:.2f} s")
            dev.terminate()
            dev.communicate()


def start_etcd(stack: ExitStack) -> Putting:
    """Start etcd and return a function that puts a key with a blocking gRPC call to the leader.

    etcd's Python clients make the same call, with additional layers on top.
    """
    import grpc

    servers = EtcdServers(Path(stack.enter_context(tempfile.TemporaryDirectory())), Cluster())
    stack.callback(servers.stop)
    leader = servers.endpoints[asyncio.run(asyncio.wait_for(servers.wait_until_healthy(), 30))]
    put = stack.enter_context(grpc.insecure_channel(leader)).unary_unary(etcd_messages.PUT)
    return lambda key, value: put(etcd_messages.put_request(key, value))


def time_puts() -> None:
    with ExitStack() as stack:
        endpoints = stack.enter_context(testing.cluster(shards=8)).endpoints
        systems: dict[str, Putting] = {"shardraft": stack.enter_context(open_router(endpoints)).put}
        if missing := Etcd().missing():
            print(missing)
        else:
            systems["etcd"] = start_etcd(stack)
        took: dict[str, list[float]] = {name: [] for name in systems}
        cpu = dict.fromkeys(systems, 0.0)
        for turn in range(ROUNDS):
            for name, put in systems.items():
                cpu[name] -= time.process_time()
                for number in range(PUTS):
                    began = time.perf_counter()
                    put(b"key/%d/%d" % (turn, number), VALUE)
                    took[name].append(1000 * (time.perf_counter() - began))
                cpu[name] += time.process_time()
    for name, ms in took.items():
        median, tail, own = statistics.median(ms), statistics.quantiles(ms, n=100)[98], 1000 * cpu[name] / len(ms)
        print(f"one blocking put, {name}: median {median:.2f} ms, 99% {tail:.2f} ms, client CPU {own:.2f} ms")


if __name__ == "__main__":
    time_starts()
    time_puts()
