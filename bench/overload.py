"""``python -m bench.overload``: the calls that succeed in time when more are offered than the cluster can serve.

The servers get a small share of a core, so that one client process can overload them. *Capacity* is the rate of
``CLIENTS`` patient callers. Calls then start at random times, at a multiple of that rate, whether or not earlier ones
have finished. *Goodput* is the rate of those that succeed within ``TIMEOUT_SECONDS``, measured by the caller.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from pathlib import Path

import attrs

from bench.harness.cpu_quota import cpu_quota
from bench.harness.launching import LOOPBACK, free_ports
from bench.harness.rows import Cluster
from bench.harness.saved import Cell, Figure, save_table
from bench.systems import etcd_messages
from bench.systems.etcd import Etcd, EtcdServers
from bench.systems.shardraft import ShardraftServers
from shardraft_router import Router, ShardraftError, Transaction, open_router

CLIENTS = 32
TIMEOUT_SECONDS = 0.5
PATIENT_SECONDS = 30.0
KEYS = 2_000
LISTED_KEYS = 100
SETTLING_SHARE = 1 / 3
"""The first part of a run does not count, because the queues are still filling."""
LAG_SECONDS_MAX = 0.2
"""If calls start later than this, the client process is the bottleneck, and the run does not count."""
SHARE_FACTORS = {"lock": 2, "transaction": 2}
"""These calls take several commits. With the usual share, they would miss the timeout even at the capacity."""
VALUE = bytes(100)
CALLS = ("get", "put", "list", "count", "lock", "transaction")

Caller = Callable[[str, float], Awaitable[bool]]
"""Makes the named call with a timeout in seconds, and returns whether it succeeded."""


@attrs.frozen(slots=True)
class Target:
    """A running system: the processes to slow down, the calls that it is measured for, and how to make them."""

    pids: list[int]
    calls: tuple[str, ...]
    call: Caller


def _key(number: int | None = None) -> bytes:
    return b"key/%05d" % (random.randrange(KEYS) if number is None else number)


async def _swap(transaction: Transaction, keys: list[bytes]) -> None:
    values = await transaction.get_many(keys)
    transaction.put(keys[0], values[keys[1]])
    transaction.put(keys[1], values[keys[0]])


async def _call_router(router: Router, name: str, seconds: float) -> None:
    if name == "get":
        await router.get(_key(), timeout_seconds=seconds)
    elif name == "put":
        await router.put(_key(), VALUE, timeout_seconds=seconds)
    elif name == "list":
        await router.scan_page(prefix="key/", limit=LISTED_KEYS, timeout_seconds=seconds)
    elif name == "count":
        await router.count(prefix="key/", timeout_seconds=seconds)
    elif name == "lock":
        async with router.lock(b"lock/%d" % random.getrandbits(32), wait_seconds=seconds, timeout_seconds=seconds):
            pass
    else:
        keys = [_key(number) for number in random.sample(range(KEYS), 2)]

        async def swap(transaction: Transaction) -> None:
            await _swap(transaction, keys)

        await router.transact(swap, timeout_seconds=seconds)


@asynccontextmanager
async def _loaded_hosts(directory: Path) -> AsyncIterator[ShardraftServers]:
    servers = ShardraftServers(directory, Cluster(shards=8))
    try:
        await servers.wait_until_healthy()
        async with open_router(servers.endpoints) as router:
            await router.put_many({_key(number): VALUE for number in range(KEYS)})
        yield servers
    finally:
        servers.stop()


@asynccontextmanager
async def routers(directory: Path) -> AsyncIterator[Target]:
    async with _loaded_hosts(directory) as servers, AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(open_router(servers.endpoints)) for _ in range(CLIENTS)]

        async def call(name: str, seconds: float) -> bool:
            try:
                await _call_router(random.choice(clients), name, seconds)
            except ShardraftError:
                return False
            return True

        yield Target(servers.pids, CALLS, call)


def _http_request(name: str, seconds: float) -> bytes:
    key = _key().decode()
    method, path = {
        "get": ("GET", f"/v1/kv/{key}?"),
        "put": ("PUT", f"/v1/kv/{key}?"),
        "list": ("GET", f"/v1/kv?prefix=key/&limit={LISTED_KEYS}&"),
        "count": ("GET", "/v1/count?prefix=key/&"),
    }[name]
    body = VALUE if method == "PUT" else b""
    head = f"{method} {path}timeout={seconds} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {len(body)}\r\n\r\n"
    return head.encode() + body


@asynccontextmanager
async def http(directory: Path) -> AsyncIterator[Target]:
    """One gateway in front of the hosts. Only the hosts are slowed down."""
    idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []
    (port,) = free_ports(1)

    async def call(name: str, seconds: float) -> bool:
        try:
            reader, writer = idle.pop() if idle else await asyncio.open_connection(LOOPBACK, port)
            writer.write(_http_request(name, seconds))
            head = await reader.readuntil(b"\r\n\r\n")
            await reader.readexactly(int(head.lower().partition(b"content-length:")[2].split()[0]))
        except (OSError, asyncio.IncompleteReadError):
            return False
        idle.append((reader, writer))
        return head.startswith(b"HTTP/1.1 200")

    async with _loaded_hosts(directory) as servers:
        pids = servers.pids
        command = [sys.executable, "-m", "shardraft", "gateway", f"--http={LOOPBACK}:{port}"]
        servers.start("gateway", [*command, "--endpoint", servers.endpoints[0]])
        while not await call("get", PATIENT_SECONDS):
            servers.check()
            await asyncio.sleep(0.1)
        yield Target(pids, CALLS[:4], call)
        for _, writer in idle:
            writer.close()


@asynccontextmanager
async def etcd(directory: Path) -> AsyncIterator[Target]:
    import grpc

    servers = EtcdServers(directory, Cluster())
    async with AsyncExitStack() as stack:
        stack.callback(servers.stop)
        leader, options = servers.endpoints[await servers.wait_until_healthy()], [("grpc.use_local_subchannel_pool", 1)]
        channels = [await stack.enter_async_context(grpc.aio.insecure_channel(leader, options)) for _ in range(CLIENTS)]
        puts = [etcd_messages.put_request(_key(number), VALUE) for number in range(KEYS)]
        await channels[0].unary_unary(etcd_messages.TXN)(etcd_messages.txn_request(puts, puts=True))

        async def call(name: str, seconds: float) -> bool:
            request = {
                "get": etcd_messages.get_request(_key()),
                "put": random.choice(puts),
                "list": etcd_messages.bounded_request(b"key/", b"key0", LISTED_KEYS),
                "count": etcd_messages.bounded_request(b"key/", b"key0", 0) + b"\x48\x01",  # count_only = 9
            }[name]
            method = random.choice(channels).unary_unary(etcd_messages.PUT if name == "put" else etcd_messages.RANGE)
            try:
                await method(request, timeout=seconds)
            except grpc.aio.AioRpcError:
                return False
            return True

        yield Target(servers.pids, CALLS[:4], call)


SYSTEMS: dict[str, Callable[[Path], AbstractAsyncContextManager[Target]]] = {
    "routers": routers,
    "http": http,
    "etcd": etcd,
}


async def capacity(target: Target, name: str, seconds: float) -> float:
    began, successes = time.monotonic(), 0

    async def repeat() -> None:
        nonlocal successes
        while time.monotonic() < began + seconds:
            has_succeeded = await target.call(name, PATIENT_SECONDS)
            successes += has_succeeded

    await asyncio.gather(*[repeat() for _ in range(CLIENTS)])
    return successes / (time.monotonic() - began)


async def goodput(target: Target, name: str, rate: float, seconds: float) -> tuple[float, float]:
    """Offer ``rate`` calls per second. Returns the goodput, and the longest delay of a counted call's start."""
    due = began = time.monotonic()
    counted_from, successes, lag = began + SETTLING_SHARE * seconds, 0, 0.0

    async def call() -> None:
        nonlocal successes
        started = time.monotonic()
        if await target.call(name, TIMEOUT_SECONDS) and time.monotonic() - started <= TIMEOUT_SECONDS:
            successes += started >= counted_from

    async with asyncio.TaskGroup() as calls:
        while (due := due + random.expovariate(rate)) < began + seconds and time.monotonic() < began + seconds:
            if due > time.monotonic():
                await asyncio.sleep(due - time.monotonic())
            if time.monotonic() >= counted_from:
                lag = max(lag, time.monotonic() - due)
            calls.create_task(call())
    return successes / (began + seconds - counted_from), lag


async def measure(system: str, options: argparse.Namespace) -> dict[str, list[float | None]]:
    """Return the calls per second of each call: the capacity, and then the goodput at each multiple of it.

    A goodput is None if the client process could not offer that many calls.
    """
    rates: dict[str, list[float | None]] = {}
    with tempfile.TemporaryDirectory() as directory:
        async with SYSTEMS[system](Path(directory)) as target:
            for name in [name for name in options.calls if name in target.calls]:
                await capacity(target, name, 0.5)  # Opens the connections and sessions at full speed.
                with cpu_quota(target.pids, SHARE_FACTORS.get(name, 1) * options.cpu_percent / 100):
                    await asyncio.sleep(1)
                    rate = await capacity(target, name, options.seconds / 2)
                    rates[name] = [rate]
                    for factor in options.factors:
                        good, lag = await goodput(target, name, factor * rate, options.seconds)
                        rates[name].append(good if lag <= LAG_SECONDS_MAX else None)
                        remark = f" (calls started up to {lag:.1f} s late)" if lag > LAG_SECONDS_MAX else ""
                        print(f"{system}, {name}: {good:.0f}/s of {factor} x {rate:.0f}/s{remark}", flush=True)
                await asyncio.sleep(options.rest_seconds)
    return rates


def cell_of(rounds: Sequence[float | None]) -> Cell:
    """Return the figure of all rounds. Leaving out those that the client could not offer would bias it."""
    measured = [rate for rate in rounds if rate is not None]
    return Figure.of(measured, ",.0f") if len(measured) == len(rounds) else "client too slow"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--systems", nargs="+", choices=list(SYSTEMS), default=list(SYSTEMS))
    parser.add_argument("--calls", nargs="+", choices=CALLS, default=CALLS)
    parser.add_argument("--factors", nargs="+", type=int, default=[3, 10], help="multiples of the capacity to offer")
    parser.add_argument("--cpu-percent", type=float, default=5, help="each server's share of a core")
    parser.add_argument("--seconds", type=float, default=12, help="the length of a run")
    parser.add_argument("--rest-seconds", type=float, default=5, help="the pause in which a backoff ends")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    if "etcd" in options.systems and (missing := Etcd().missing()):
        print(missing)
        options.systems.remove("etcd")
    rounds = [
        {system: asyncio.run(measure(system, options)) for system in options.systems} for _ in range(options.rounds)
    ]
    rows: list[list[Cell]] = []
    for name in options.calls:
        for system in options.systems:
            if name in rounds[0][system]:
                columns = zip(*(each[system][name] for each in rounds), strict=True)
                rows.append([f"{name}, {system}", *map(cell_of, columns)])
    header = ["calls per second", "capacity", *[f"goodput at {factor} times that" for factor in options.factors]]
    save_table("overload", header, rows)


if __name__ == "__main__":
    main()
