"""Watches deliver each change in any mix of routers, gateways, hosts and learners of two versions."""

from __future__ import annotations

import json
import subprocess
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

from shardraft_router.blocking import Put, open_router
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster, free_endpoint
from tests.process.server_process import environment_of, python_of
from tests.upgrade.conftest import ROLLING, versions

WATCHER = """
import sys
from contextlib import ExitStack
from shardraft_router.blocking import open_router

with ExitStack() as stack:
    watches = []
    for endpoint in sys.argv[1:]:
        router = stack.enter_context(open_router(endpoint, timeout_seconds=60))
        router.prefer(endpoint)
        watches.append(stack.enter_context(router.watch(prefix=b"w/")))
    print("ready", flush=True)
    while True:
        print(*[watch.next(60).key.decode() for watch in watches], flush=True)
"""


def start(stack, tree, *arguments):
    command = [*python_of(tree), *arguments]
    process = stack.enter_context(
        subprocess.Popen(command, env=environment_of(tree), stdout=subprocess.PIPE, text=True)
    )
    stack.callback(process.kill)
    return process


def open_stream(address):
    with suppress(OSError):  # The gateway does not listen yet.
        return build_opener(ProxyHandler({})).open(f"http://{address}/v1/watch?prefix=w/", timeout=60)


def line_after(stream, prefix):
    """Return the rest of the next line that starts with ``prefix``."""
    while not (line := stream.readline()).startswith(prefix):
        assert line, "the stream has ended"
    return line.removeprefix(prefix)


def next_key(stream):
    line_after(stream, b"event: put")
    return json.loads(line_after(stream, b"data: "))["key"]


@pytest.mark.slow
@versions(ROLLING[-1])
def test_each_watcher_gets_each_change_from_each_replica(tmp_path: Path, released: Path) -> None:
    cluster = ProcessCluster(tmp_path, shards=3, learners={101: (2,), 102: (1,)})
    for host in (1, 101):
        cluster.processes[host].source_tree = released
    endpoints = {host: str(endpoint) for host, endpoint in cluster.endpoints.items()}
    with ExitStack() as stack:
        stack.callback(cluster.destroy)
        cluster.start()
        cluster.wait_until_ready()
        programs = [start(stack, tree, "-c", WATCHER, *endpoints.values()) for tree in (released, None)]
        streams = []
        for tree, near in (released, endpoints[102]), (None, endpoints[101]), (None, endpoints[102]):
            address = str(free_endpoint())
            start(stack, tree, "-m", "shardraft", "gateway", "--endpoint", near, "--near", near, "--http", address)
            streams.append(stack.enter_context(eventually(partial(open_stream, address), within_seconds=60)))
            line_after(streams[-1], b"event: ready")
        assert [program.stdout.readline() for program in programs] == ["ready\n"] * 2
        router = stack.enter_context(open_router(cluster.voter_endpoints, timeout_seconds=60))
        # The polls stand from the first change on. Each write waits for all watchers, so that it finds them parked.
        for key in [f"w/{number}" for number in range(20)]:
            router.put(key, b"")
            assert [program.stdout.readline().split() for program in programs] == [[key] * len(endpoints)] * 2
            assert [next_key(stream) for stream in streams] == [key] * len(streams)
        # A batch that spans several pages arrives whole from replicas of either version.
        for endpoint in endpoints.values():
            router.prefer(endpoint)
            with router.watch(prefix="{whole}/") as changes:
                router.batch([Put(f"{{whole}}/{number}", bytes(500)) for number in range(4000)])
                assert len(eventually(changes.take, within_seconds=60)) == 4000
