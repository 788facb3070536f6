"""A process that starts a ``Site`` and times its calls on request, so that two installations can take turns."""

from __future__ import annotations

import asyncio
import json
import os
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from functools import cache, partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import trio

import shardraft
from bench.harness.process import cpu_seconds, own_seconds
from bench.interfaces.site import TIMEOUT_SECONDS, Site
from bench.interfaces.twins import result_of, run_blocking, within
from bench.interfaces.workloads import WORKLOADS, Workload
from shardraft_router import open_router

SAMPLE_SECONDS_MIN: Final = 0.01
"""Calls are timed in groups that last this long, so that reading the clocks costs little in comparison."""
WARM_UP_CALLS: Final = 6
"""A host caches a list at its second read, and three hosts may take turns."""
BESIDE_PERIOD_SECONDS: Final = 0.01
"""Writes beside a timed call have a fixed rate, so that a system with faster writes is not given more of them."""
_ROOT: Final = Path(__file__).resolve().parents[2]
# The checkout comes last in the path, so that it does not replace the interpreter's own shardraft.
_SERVE: Final = "import sys; sys.path.append(sys.argv[1]); from bench.interfaces.caller import serve; serve()"


class Cost(NamedTuple):
    """The microseconds for one unit of a workload in one round."""

    cpu_us: float
    """The mean of the caller, its commands and all servers together."""
    elapsed_us: float
    """The median."""
    units: int


class Caller:
    """The parent's end of the process, which runs until ``stack`` closes."""

    def __init__(self, stack: ExitStack, python: str, with_etcd: bool) -> None:
        environment = os.environ | {"PYTHONSAFEPATH": "1"} | ({} if python == sys.executable else {"PYTHONPATH": ""})
        command, pipe = [python, "-c", _SERVE, str(_ROOT)], subprocess.PIPE
        self._process = stack.enter_context(subprocess.Popen(command, stdin=pipe, stdout=pipe, env=environment))
        self.version: str = self._ask(with_etcd)

    def _ask(self, question: object) -> Any:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(json.dumps(question).encode() + b"\n")
        self._process.stdin.flush()
        if not (line := self._process.stdout.readline()):
            raise SystemExit("error: a caller has failed; its error is above")
        return json.loads(line)

    def measure(self, workload: str, interface: str, seconds: float) -> Cost | None:
        """Run one round. Returns None if the interface does not offer the workload."""
        answer = self._ask([workload, interface, seconds])
        return None if answer is None else Cost(*answer)


def serve() -> None:
    with ExitStack() as stack:
        site = Site(stack, json.loads(input()))
        print(json.dumps(f"{shardraft.RELEASE}, {shardraft.build()}"), flush=True)
        prepared = cache(lambda name: WORKLOADS[name](site))
        for name, interface, seconds in map(json.loads, sys.stdin):
            workload = prepared(name)
            used = workload.site or site
            used.select()
            with repeating(workload.beside and workload.beside(interface.startswith("etcd"))):
                print(json.dumps(measure(used, workload, interface, seconds)), flush=True)


@contextmanager
def repeating(call: Callable[[], object] | None) -> Iterator[None]:
    """Make ``call`` in another thread, once in each ``BESIDE_PERIOD_SECONDS`` if it is fast enough."""
    if call is None:
        yield
        return
    stopped = threading.Event()

    def repeat() -> None:
        due = time.monotonic()
        while not stopped.wait(due - time.monotonic()):
            due = time.monotonic() + BESIDE_PERIOD_SECONDS
            call()

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(repeat)
        try:
            yield
        finally:
            stopped.set()
        running.result()


def measure(site: Site, workload: Workload, interface: str, seconds: float) -> Cost | None:
    is_etcd = interface.startswith("etcd")
    before = workload.before and partial(workload.before, site.etcd if is_etcd else site.router)
    timed = partial(time_calls, workload, site.etcd_pids if is_etcd else site.pids, seconds, before)
    if interface in ("command", "etcdctl"):
        arguments = workload.etcdctl if is_etcd else workload.command
        if arguments is None:
            return None
        return run_blocking(timed(partial(site.run, arguments, is_etcd=is_etcd), is_command=True))
    if interface in ("HTTP", "etcd"):
        site.http.connection.close()  # The gateway may have closed it while it was idle.
        call = workload.etcd if is_etcd else workload.http
        return None if call is None else run_blocking(timed(call))
    if (python := workload.python) is None:
        return None
    is_blocking = interface == "blocking"

    async def with_router(router: Any) -> Any:
        manager = nullcontext(router) if workload.target is None else workload.target(router)
        return await within(is_blocking, manager, lambda target: timed(partial(python, target, is_blocking)))

    async def with_new_router() -> Any:
        async with open_router(timeout_seconds=TIMEOUT_SECONDS) as router:
            return await with_router(router)

    if is_blocking:
        cost: Cost = run_blocking(with_router(site.router))
    else:
        cost = trio.run(with_new_router) if interface == "trio" else asyncio.run(with_new_router())
    return cost


async def time_calls(
    workload: Workload,
    pids: Sequence[int],
    seconds: float,
    before: Callable[[], object] | None,
    call: Callable[[], Any],
    is_command: bool = False,
) -> Cost:
    """Warm up, and then repeat ``call`` for about ``seconds``. Raises ``RuntimeError`` for a wrong result."""

    async def sample(calls: int) -> tuple[float, float, int]:
        if before is not None:
            before()
        used, began = own_seconds() + sum(map(cpu_seconds, pids)), time.perf_counter()
        for _ in range(calls):
            result = await result_of(call())
        elapsed = time.perf_counter() - began
        used = own_seconds() + sum(map(cpu_seconds, pids)) - used
        if workload.result is not None and not is_command:
            size = result if isinstance(result, int) else len(result)
            if size != workload.result:
                raise RuntimeError(f"a call returned a result of size {size} instead of {workload.result}")
        return used, elapsed / calls, calls

    for _ in range(1 if is_command else WARM_UP_CALLS):
        await sample(1)
    samples: list[tuple[float, float, int]] = []
    calls, end = 1, time.monotonic() + seconds
    while not samples or time.monotonic() < end:
        samples.append(await sample(calls))
        if before is None and samples[-1][1] * calls < SAMPLE_SECONDS_MIN:
            calls *= 2
    used, elapsed, counts = zip(*samples, strict=True)
    scale = 1e6 / workload.units
    return Cost(scale * sum(used) / sum(counts), scale * statistics.median(elapsed), workload.units)
