"""Rows in which tasks, spread over several routers, compete for one lock, one counter or two accounts."""

from __future__ import annotations

import time
from collections import deque
from contextlib import AsyncExitStack
from typing import Protocol, runtime_checkable

import anyio

from bench.harness.load import Load
from bench.harness.process import Usage
from bench.harness.rows import CONTENDING_ROUTERS, Row
from bench.harness.stage import Stage
from bench.harness.workers import Tenure, count_wrong
from shardraft_router import Router, Transaction, open_router

_CALL_SECONDS_MAX = 60.0


@runtime_checkable
class _Hosts(Protocol):
    endpoints: list[str]


async def run_contenders(stage: Stage, row: Row) -> tuple[Load, Usage, int, int]:
    """The load, its cost, and how many results were checked and how many of them were wrong."""
    assert isinstance(stage.servers, _Hosts)
    tag = b"{%s}" % row.key.encode()
    results: list[object] = []
    async with AsyncExitStack() as stack:
        routers = [
            await stack.enter_async_context(open_router(stage.servers.endpoints, timeout_seconds=_CALL_SECONDS_MAX))
            for _ in range(CONTENDING_ROUTERS)
        ]
        for router in routers:
            await router.get(tag)  # Connects, and finds the leader.
        # A task takes back the slot that it returned, so each router keeps its share of the contenders.
        slots = deque(routers[number % len(routers)] for number in range(row.in_flight))

        async def contend() -> int:
            router = slots.pop()
            results.append(await _OPERATIONS[row.mix](router, tag))
            slots.append(router)
            return 1

        load, usage = await stage.measure(row, contend)
    wrong = count_wrong(row.mix, results)
    if row.mix == "transfer":
        balances = await stage.client.get_many([tag + b"from", tag + b"to"])
        wrong += balances != [b"%d" % -len(results), b"%d" % len(results)]
    return load, usage, len(results), wrong


async def _lock(router: Router, tag: bytes) -> Tenure:
    async with router.lock(tag) as lease:
        entered_ns = time.monotonic_ns()
        await anyio.lowlevel.checkpoint()  # Gives a second holder the chance to overlap.
        return entered_ns, time.monotonic_ns(), lease.fencing


async def _count(router: Router, tag: bytes) -> int:
    return await router.add(tag)


async def _transfer(router: Router, tag: bytes) -> int:
    async def move_one(transaction: Transaction) -> int:
        found = await transaction.get_many([tag + b"from", tag + b"to"])
        balance = int(found.get(tag + b"to", 0)) + 1
        transaction.put(tag + b"from", b"%d" % (int(found.get(tag + b"from", 0)) - 1))
        transaction.put(tag + b"to", b"%d" % balance)
        return balance

    return await router.transact(move_one)


_OPERATIONS = {"lock": _lock, "counter": _count, "transfer": _transfer}
