"""Processes that each make one blocking call at a time, and the calls that a cluster completes under a CPU quota."""

from __future__ import annotations

import itertools
import multiprocessing
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cache
from multiprocessing.connection import Connection
from typing import NamedTuple, TypeVar

from bench.harness.cpu_quota import cpu_quota
from bench.harness.process import cpu_seconds
from shardraft_router.blocking import Router, Stale, Transaction, open_router

TIMEOUT_SECONDS = 60
VALUE = b"v" * 256
KEYS = [b"key/%d" % number for number in range(1_000)]
DATA = dict.fromkeys([*KEYS, b"few/1", b"few/2", b"few/3"], VALUE)
ACCOUNTS = [b"account/%d" % number for number in range(3_000)]
_PREPARING_MAX = 12
"""The number of callers that connect at once. More would starve the hosts."""
SLOW_FACTOR = 4
"""The usual quota divided by that of a slow server."""

Call = Callable[[bytes], bool | str]
"""Makes one call for a key. Returns False for a wrong result, and otherwise True or the endpoint that answered."""
Workload = Callable[[str, ExitStack], Call]
"""Prepares calls to an endpoint. The stack closes at the end of the round."""
Throttle = Callable[[Sequence[int], float], AbstractContextManager[None]]
Name = TypeVar("Name")


class Deployment(NamedTuple):
    """A running cluster of any system. Callers are distributed evenly over ``endpoints``."""

    endpoints: Sequence[str]
    pids: Sequence[int]
    voter: str | None = None
    """The endpoint of the voter beside learners, whose reads are counted separately."""


class Setup(NamedTuple):
    """A cluster and the load on it."""

    cluster: Deployment
    workload: Workload
    callers: int
    throttle: Throttle = cpu_quota
    slow_pid: int | None = None


class Round(NamedTuple):
    calls_per_second: float
    """Without the reads that ``Deployment.voter`` answered."""
    mean_ms: float
    """The callers divided by the rate of all calls. A median would hide the pauses that the quota causes."""
    quota_used: float
    """The part of its quota that the busiest server used, apart from a slow one. Near 1, it limited the rate."""
    total_per_second: float


# Workloads.


@cache
def _router(endpoint: str) -> Router:
    return open_router(endpoint, timeout_seconds=TIMEOUT_SECONDS)


@cache
def _preferring(endpoint: str) -> Router:
    """Return a router of its own, because the preference would also apply to the rounds of other workloads."""
    router = open_router(endpoint, timeout_seconds=TIMEOUT_SECONDS)
    router.prefer(endpoint)
    return router


@cache
def _writer(endpoint: str) -> Router:
    """Return a router that has found all leaders and opened its sessions."""
    _router(endpoint).put_many(dict.fromkeys(KEYS[:100], VALUE))
    return _router(endpoint)


def _connected(endpoint: str) -> Router:
    """Also connect to all hosts. A router does that once a leader is slow, which would happen under the quota."""
    _writer(endpoint).status()
    return _writer(endpoint)


def puts(endpoint: str, _stack: ExitStack) -> Call:
    router = _connected(endpoint)
    return lambda key: bool(router.put(key, VALUE))


def gets(endpoint: str, _stack: ExitStack) -> Call:
    router = _connected(endpoint)
    return lambda key: router.get(key) == VALUE


def lists(endpoint: str, _stack: ExitStack) -> Call:
    router = _connected(endpoint)
    return lambda _: len(list(router.scan(prefix=b"few/"))) == 3


def transfers(endpoint: str, _stack: ExitStack) -> Call:
    """A single transfer has no result to check, so call ``check_balances`` afterwards."""
    router = _connected(endpoint)

    def transfer(transaction: Transaction) -> bool:
        accounts = random.sample(ACCOUNTS, 2)
        balances = transaction.get_many(accounts)
        for account, amount in zip(accounts, (-1, 1), strict=True):
            transaction.put(account, b"%d" % (int(balances.get(account, 0)) + amount))
        return True

    return lambda _: router.transact(transfer)


def check_balances(cluster: Deployment) -> None:
    with open_router(cluster.endpoints[0], timeout_seconds=TIMEOUT_SECONDS) as router:
        if total := sum(map(int, router.get_many(ACCOUNTS).values())):
            raise RuntimeError(f"a transfer was not atomic: the balances add up to {total} instead of 0")


def _stale_reads_of(router: Router) -> Call:
    policy = Stale()
    return lambda key: (reading := router.read(key, policy)).value == VALUE and reading.served_by


def stale_reads(endpoint: str, _stack: ExitStack) -> Call:
    return _stale_reads_of(_router(endpoint))


def preferred_stale_reads(endpoint: str, _stack: ExitStack) -> Call:
    return _stale_reads_of(_preferring(endpoint))


def etcd_reads(endpoint: str, stack: ExitStack) -> Call:
    import grpc

    from bench.systems import etcd_messages as messages

    get = stack.enter_context(grpc.insecure_channel(endpoint)).unary_unary(messages.RANGE)
    return lambda key: messages.read_versioned(get(messages.get_request(key, serializable=True)))[0] == VALUE


def redis_reads(endpoint: str, stack: ExitStack) -> Call:
    import redis

    client = stack.enter_context(redis.Redis.from_url(f"redis://{endpoint}"))
    return lambda key: bool(client.get(key) == VALUE)


def _rotating(workload: Workload, endpoints: str, stack: ExitStack) -> Call:
    """Send each call to the next of the comma-separated ``endpoints``, as a router does by default."""
    calls = [workload(endpoint, stack) for endpoint in endpoints.split(",")]
    random.shuffle(calls)  # Otherwise all callers would begin at the same replica.
    for call in calls:
        call(KEYS[0])  # Connects before the quota begins.
    turns = itertools.cycle(calls)
    return lambda key: next(turns)(key)


def rotating_etcd_reads(endpoints: str, stack: ExitStack) -> Call:
    return _rotating(etcd_reads, endpoints, stack)


def rotating_redis_reads(endpoints: str, stack: ExitStack) -> Call:
    return _rotating(redis_reads, endpoints, stack)


# Measuring.


def _serve(pipe: Connection) -> None:
    """In each round: prepare a workload, report that, make calls until the given time, and count them by result."""
    while True:
        workload, endpoint = pipe.recv()
        with ExitStack() as stack:
            call, counts = workload(endpoint, stack), Counter[bool | str]()
            call(random.choice(KEYS))
            pipe.send(counts)
            end = pipe.recv()
            while time.monotonic() < end or not counts:
                if not (result := call(random.choice(KEYS))):
                    raise RuntimeError(f"{workload.__name__} at {endpoint} returned a wrong result")
                counts[result] += 1
            pipe.send(counts)


@contextmanager
def start_callers(count: int) -> Iterator[list[Connection]]:
    # gRPC does not survive a fork of a process that has used it, and spawning would repeat all imports.
    context = multiprocessing.get_context("forkserver")
    own_modules = ["capacity.regions", "capacity.report", "systems.etcd", "systems.redis"]
    context.set_forkserver_preload([*(f"bench.{name}" for name in own_modules), "grpc", "redis"])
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


def _exchange(callers: Sequence[Connection], messages: Sequence[object]) -> Counter[object]:
    for pipe, message in zip(callers, messages, strict=True):
        pipe.send(message)
    return sum((pipe.recv() for pipe in callers), Counter())


def cpu_meter(pids: Sequence[int]) -> Callable[[], list[float]]:
    """Return a function that returns the CPU seconds that each process has used since this call."""
    before = [cpu_seconds(pid) for pid in pids]

    def read() -> list[float]:
        after = [cpu_seconds(pid) for pid in pids]
        if not all(after):
            raise RuntimeError("a server exited during the measurement")
        return [end - start for start, end in zip(before, after, strict=True)]

    return read


def measure(setup: Setup, pipes: Sequence[Connection], share: float, seconds: float) -> Round:
    """Run one round in which each server gets ``share`` of a core. The round lasts until its last call has ended."""
    (endpoints, pids, voter), callers = setup.cluster, pipes[: setup.callers]
    jobs = [(setup.workload, endpoints[number % len(endpoints)]) for number in range(len(callers))]
    # The callers connect before the quota begins, because so many handshakes would time out under it.
    for first in range(0, len(callers), _PREPARING_MAX):
        _exchange(callers[first : first + _PREPARING_MAX], jobs[first : first + _PREPARING_MAX])
    pids = [pid for pid in pids if pid != setup.slow_pid]
    slow_quota = setup.throttle([setup.slow_pid], share / SLOW_FACTOR) if setup.slow_pid else nullcontext()
    with setup.throttle(pids, share), slow_quota:
        meter, began = cpu_meter(pids), time.monotonic()
        counts = _exchange(callers, [began + seconds] * len(callers))
        elapsed = time.monotonic() - began
        rate, used = counts.total() / elapsed, max(meter()) / elapsed / share
        return Round((counts.total() - counts[voter]) / elapsed, 1000 * len(callers) / rate, used, rate)


def compare(
    setups: Mapping[Name, Setup], pipes: Sequence[Connection], share: float, seconds: float, rounds: int
) -> dict[Name, list[Round]]:
    """Return the rounds of each setup. Their order alternates, so that a drift in speed affects all setups equally."""
    results: dict[Name, list[Round]] = {name: [] for name in setups}
    for number in range(rounds):
        for name in list(setups)[:: -1 if number % 2 else 1]:
            results[name].append(measure(setups[name], pipes, share, seconds))
    return results
