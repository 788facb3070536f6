"""Processes that each make one blocking call at a time, and the capacity that a cluster shows under their load."""

from __future__ import annotations

import multiprocessing
import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from multiprocessing.connection import Connection
from typing import NamedTuple

from bench.harness.process import cpu_seconds
from shardraft_router.blocking import Router, Stale, open_router

TIMEOUT_SECONDS = 60
VALUE = b"v" * 256
KEYS = [b"key/%d" % number for number in range(1_000)]
DATA = dict.fromkeys([*KEYS, b"few/1", b"few/2", b"few/3"], VALUE)
_PREPARING_MAX = 16
"""The number of callers that connect at once. More would starve the hosts."""

Call = Callable[[bytes], bool]
"""Makes one call for a key, and returns whether the result is correct."""
Workload = Callable[[str, ExitStack], Call]
"""Prepares calls to an endpoint. The stack closes at the end of the round."""


class Deployment(NamedTuple):
    """A running cluster of any system. Callers are distributed evenly over ``endpoints``."""

    endpoints: Sequence[str]
    pids: Sequence[int]


# Workloads.


@cache
def _router(endpoint: str) -> Router:
    return open_router(endpoint, timeout_seconds=TIMEOUT_SECONDS)


@cache
def _writer(endpoint: str) -> Router:
    """Return a router that has found all leaders and opened its sessions."""
    _router(endpoint).put_many(dict.fromkeys(KEYS[:100], VALUE))
    return _router(endpoint)


def puts(endpoint: str, _stack: ExitStack) -> Call:
    router = _writer(endpoint)
    return lambda key: bool(router.put(key, VALUE))


def watched_puts(endpoint: str, stack: ExitStack) -> Call:
    stack.enter_context(_writer(endpoint).watch(prefix=b"config/"))
    return puts(endpoint, stack)


def gets(endpoint: str, _stack: ExitStack) -> Call:
    router = _writer(endpoint)
    return lambda key: router.get(key) == VALUE


def lists(endpoint: str, _stack: ExitStack) -> Call:
    router = _writer(endpoint)
    return lambda _: len(list(router.scan(prefix=b"few/"))) == 3


def first_gets(endpoint: str, _stack: ExitStack) -> Call:
    def call(key: bytes) -> bool:
        with open_router(endpoint, timeout_seconds=TIMEOUT_SECONDS) as router:
            return router.get(key) == VALUE

    return call


def stale_reads(endpoint: str, _stack: ExitStack) -> Call:
    router, policy = _router(endpoint), Stale()
    return lambda key: router.read(key, policy).value == VALUE


def etcd_reads(endpoint: str, stack: ExitStack) -> Call:
    import grpc

    from bench.systems import etcd_messages as messages

    get = stack.enter_context(grpc.insecure_channel(endpoint)).unary_unary(messages.RANGE)
    return lambda key: messages.read_versioned(get(messages.get_request(key, serializable=True)))[0] == VALUE


def redis_reads(endpoint: str, stack: ExitStack) -> Call:
    import redis

    client = stack.enter_context(redis.Redis.from_url(f"redis://{endpoint}"))
    return lambda key: bool(client.get(key) == VALUE)


# Measuring.


def _serve(pipe: Connection) -> None:
    """In each round: prepare a workload, report that, make calls until the given time, and report their number."""
    while True:
        workload, endpoint = pipe.recv()
        with ExitStack() as stack:
            call, count = workload(endpoint, stack), 0
            call(KEYS[0])
            pipe.send(0)
            end = pipe.recv()
            while time.monotonic() < end:
                if not call(random.choice(KEYS)):
                    raise RuntimeError(f"{workload.__name__} at {endpoint} returned a wrong result")
                count += 1
            pipe.send(count)


@contextmanager
def start_callers(count: int) -> Iterator[list[Connection]]:
    # gRPC does not survive a fork of a process that has used it, and spawning would repeat all imports.
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["bench.capacity.clusters", "bench.capacity.clients", "grpc", "redis"])
    with ExitStack() as stack:
        pipes = []
        for _ in range(count):
            ours, theirs = context.Pipe()
            pipes.append(stack.enter_context(ours))
            with theirs:
                process = context.Process(target=_serve, args=(theirs,), daemon=True)
                process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
        yield pipes


def _exchange(callers: Sequence[Connection], messages: Sequence[object]) -> int:
    for pipe, message in zip(callers, messages, strict=True):
        pipe.send(message)
    return sum(pipe.recv() for pipe in callers)


def cpu_meter(pids: Sequence[int]) -> Callable[[], list[float]]:
    """Return a function that returns the CPU seconds that each process has used since this call."""
    before = [cpu_seconds(pid) for pid in pids]

    def read() -> list[float]:
        after = [cpu_seconds(pid) for pid in pids]
        if not all(after):
            raise RuntimeError("a server exited during the measurement")
        return [end - start for start, end in zip(before, after, strict=True)]

    return read


def capacity(
    workload: Workload, clusters: Sequence[Deployment], callers: Sequence[Connection], seconds: float
) -> float:
    """Load all ``clusters`` at once, and return the mean of their calls per CPU second of the busiest process."""
    endpoints = [endpoint for cluster in clusters for endpoint in cluster.endpoints]
    jobs = [(workload, endpoints[number % len(endpoints)]) for number in range(len(callers))]
    for first in range(0, len(callers), _PREPARING_MAX):
        _exchange(callers[first : first + _PREPARING_MAX], jobs[first : first + _PREPARING_MAX])
    meters = [cpu_meter(cluster.pids) for cluster in clusters]
    calls = _exchange(callers, [time.monotonic() + seconds] * len(callers))
    return calls / sum(max(meter()) for meter in meters)


def compare(
    workload: Workload, clusters: Sequence[Deployment], callers: Sequence[Connection], rounds: int, seconds: float
) -> list[tuple[float, float]]:
    """Return, for each round, the capacity of the first cluster and its gain over the others, which are the reference.

    A cluster without a reference is itself of the smallest size.
    """
    results = []
    for _ in range(rounds):
        own = capacity(workload, clusters[:1], callers, seconds)
        results.append((own, own / capacity(workload, clusters[1:], callers, seconds) if clusters[1:] else 1.0))
    return results
