"""Closed-loop load: a fixed number of calls in flight, each timed, for a fixed time."""

from __future__ import annotations

import time
from array import array
from collections.abc import Awaitable, Callable

import anyio
import attrs

Operation = Callable[[], Awaitable[int]]
"""Makes one call, and returns the number of operations (keys or entries) that the call performed."""


@attrs.frozen(slots=True)
class Load:
    """The result of a load run. ``seconds`` lasts until the final call returns, so it exceeds the requested time."""

    operations: int
    seconds: float
    latencies_ns: array[int]


async def run_load(operation: Operation, in_flight: int, seconds: float) -> Load:
    """Keep ``in_flight`` calls in flight for ``seconds``. The first failing call ends the load with its error."""
    latencies: array[int] = array("q")
    clock = time.perf_counter_ns
    begun = clock()
    end = begun + int(seconds * 1e9)
    operations = 0

    async def work() -> None:
        nonlocal operations
        # Starting many tasks can use up a short run. Each still makes one call, so that all of them contend.
        is_first = True
        while (start := clock()) < end or is_first:
            is_first = False
            done = await operation()
            latencies.append(clock() - start)
            # ``operations += await ...`` would read the sum before the call, and lose other tasks' updates.
            operations += done

    async with anyio.create_task_group() as tasks:
        for _ in range(in_flight):
            tasks.start_soon(work)
    return Load(operations, (clock() - begun) / 1e9, latencies)
