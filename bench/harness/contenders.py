"""Rows in which tasks, spread over several routers, compete for one lock, one counter or two accounts."""

from __future__ import annotations

import resource
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Protocol, runtime_checkable

import anyio

from bench.harness.load import Load
from bench.harness.process import Usage
from bench.harness.rows import Row
from bench.harness.stage import Stage
from bench.harness.workers import Tenure, count_wrong
from shardraft_router import Router, Transaction, open_router

_CALL_SECONDS_MAX = 60.0


@runtime_checkable
class _Hosts(Protocol):
    endpoints: list[str]


async def run_contenders(stage: Stage, row: Row) -> tuple[Load, Usage, int, int]:
    """Run a contention row. Returns the load, its resource usage, and the numbers of checked and wrong results."""
    assert isinstance(stage.servers, _Hosts)
    tag = b"{%s}" % row.key.encode()
    results: list[object] = []
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # Each router connects to every host.
    async with AsyncExitStack() as stack:
        routers: list[Router] = []
        accounts = [tag + b"from", tag + b"to"]
        # One at a time: thousands of simultaneous handshakes in one event loop would time out.
        for _ in range(row.routers):
            opening = open_router(stage.servers.endpoints, timeout_seconds=_CALL_SECONDS_MAX)
            router = await stack.enter_async_context(opening)
            if row.mix == "cross-shard" and not routers:
                accounts[1] = await _key_in_other_shard(router, tag)
            await router.get_many(accounts)  # Connects, and finds the leaders.
            routers.append(router)
        operation: Callable[[Router], Awaitable[object]] = partial(_transfer, accounts[0], accounts[1])
        if row.mix == "lock":
            operation = partial(_lock, tag)
        elif row.mix == "counter":
            operation = partial(_count, tag)
        # A task takes back the slot that it returned, so each router keeps its share of the contenders.
        slots = deque(routers[number % len(routers)] for number in range(row.in_flight))

        async def contend() -> int:
            router = slots.pop()
            results.append(await operation(router))
            slots.append(router)
            return 1

        load, usage = await stage.measure(row, contend)
    wrong = count_wrong(row.mix, results)
    if row.mix in ("transfer", "cross-shard"):
        balances = await stage.client.get_many(accounts)
        wrong += balances != [b"%d" % -len(results), b"%d" % len(results)]
    return load, usage, len(results), wrong


async def _key_in_other_shard(router: Router, tag: bytes) -> bytes:
    for number in range(1_000):
        key = b"{%d}%s" % (number, tag)
        if await router.admin.shard_of(key) != await router.admin.shard_of(tag):
            return key
    raise RuntimeError("this row needs a cluster with several shards")


async def _lock(tag: bytes, router: Router) -> Tenure:
    async with router.lock(tag) as lease:
        entered_ns = time.monotonic_ns()
        await anyio.lowlevel.checkpoint()  # Gives a second holder the chance to overlap.
        return entered_ns, time.monotonic_ns(), lease.fencing


async def _count(tag: bytes, router: Router) -> int:
    return await router.add(tag)


async def _transfer(source: bytes, target: bytes, router: Router) -> int:
    async def move_one(transaction: Transaction) -> int:
        found = await transaction.get_many([source, target])
        balance = int(found.get(target, 0)) + 1
        transaction.put(source, b"%d" % (int(found.get(source, 0)) - 1))
        transaction.put(target, b"%d" % balance)
        return balance

    return await router.transact(move_one)
