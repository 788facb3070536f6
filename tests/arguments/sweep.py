"""Gives each parameter of each public call odd values, while another task or thread holds a lock and a watch.

``python -m tests.arguments.sweep CLIENT SEED COUNT`` prints the outcomes as JSON. It writes files in the working
directory.
"""

from __future__ import annotations

import json
import random
import re
import sys
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from queue import SimpleQueue

import anyio

import shardraft_router
from shardraft import testing
from shardraft_router import ShardraftError, blocking
from tests.arguments.surface import Caller, public_calls, resolved
from tests.arguments.values import ODD, equivalents

_PARTS = {
    "keys": "key",
    "items": "key|value",
    "writes": "batch",
    "endpoints": "endpoint",
    "cls": "class",
    "other": "bucket",
}
"""The words with which an error may name a parameter's part or meaning, instead of the parameter."""
_FAST_CALLS = re.compile(r"(Router|Bucket)\.(get|read|put|delete|add|transact)|\w*Transaction\.\w+|Bounded|AtLeast")


@asynccontextmanager
async def _async_client(endpoints):
    """Yield a router, and a function that asserts that another task still has its lock and its watch."""
    sender, seen = anyio.create_memory_object_stream(1)

    async def hold(task_status):
        async with router.lock("held", ttl_seconds=600) as lease, router.watch(key="watched") as changes:
            task_status.started(lease)
            async for change in changes:
                await sender.send(change.revision)

    async def check():
        assert await lease.put("watched", b"1") == await seen.receive()

    async with (
        sender,
        seen,
        shardraft_router.open_router(endpoints, timeout_seconds=30) as router,
        anyio.create_task_group() as tasks,
    ):
        lease = await tasks.start(hold)
        yield router, check
        tasks.cancel_scope.cancel()


@asynccontextmanager
async def _blocking_client(endpoints):
    with blocking.open_router(endpoints, timeout_seconds=30) as router, ThreadPoolExecutor(1) as pool:
        lease, seen = pool.submit(router.lock("held", ttl_seconds=600).acquire).result(), SimpleQueue()

        def check():
            assert lease.put("watched", b"1") == seen.get(timeout=60)

        with router.watch(key="watched") as changes:
            pool.submit(lambda: [seen.put(change.revision) for change in changes])
            yield router, check
        lease.release()


@asynccontextmanager
async def _fast_client(endpoints):
    """A watch keeps the fast path closed, so this client has none. A fault would replace its driver instead."""
    with blocking.open_router(endpoints, timeout_seconds=30) as router:
        driver = router._find()[0]

        def check():
            assert router.get("fixed/k") == b"1"
            assert not driver.dispatcher.closed

        yield router, check
        assert driver.fast_path.calls_completed


CLIENTS = {"trio": _async_client, "asyncio": _async_client, "blocking": _blocking_client, "fast": _fast_client}


class Sweep:
    """Tries ``count`` odd values for each parameter, and the equivalents of its usual value."""

    def __init__(self, client, seed, count):
        self._client, self._seed, self._count = client, seed, count
        self.outcomes = {}
        self.problems = []

    def run(self):
        with testing.cluster(hosts=1, shards=2) as cluster, warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".* cache file", RuntimeWarning)
            anyio.run(self._run, cluster.endpoints[0], backend="trio" if self._client == "trio" else "asyncio")
        return self

    async def _run(self, endpoint):
        async with CLIENTS[self._client](endpoint) as (router, check):
            caller = Caller(router, endpoint)
            await caller.prepare()
            # Administration comes last, because it may leave the host drained or away.
            for call, parameters in sorted(public_calls().items(), key=lambda each: each[0].startswith("Admin")):
                if self._client == "fast" and not _FAST_CALLS.fullmatch(call):
                    continue
                if call == "Admin.split":
                    await resolved(router.admin.reshape(False))
                for parameter in parameters:
                    try:
                        await self._vary(caller, call, parameters, parameter)
                        await resolved(check())
                    except BaseException as error:
                        error.add_note(f"while varying {parameter.name} of {call}")
                        raise

    async def _vary(self, caller, call, parameters, parameter):
        name = parameter.name

        async def outcome(label, value):
            case, kind = f"{call}({name}: {label})", "ok"
            if self._client == "fast":
                caller.router.get("fixed/k")  # An earlier error may have closed the fast path.
            try:
                await caller.call(call, parameters, {name: value})
            except Exception as error:
                kind = type(error).__name__
                if not _is_clear(error, name):
                    self.problems.append(f"{case} raised {kind}: {str(error)[:150]!r}")
            self.outcomes[case] = kind
            return kind

        usual = parameter.default if isinstance(parameter.default, bool) else caller.usual_arguments(call)[name]
        if name == "if_revision":
            await outcome("first", usual)  # Only the first of equal conditional writes can succeed.
        if (expected := await outcome("usual", usual)) == "TypeError":
            self.problems.append(f"{call} refused the usual value of {name}")
        for label, value in equivalents(name, usual).items():
            if (found := await outcome(label, value)) != expected:
                self.problems.append(f"{call}({name}: {label}) gave {found} instead of {expected}")
        for label in random.Random(f"{self._seed} {call} {name}").sample(list(ODD), self._count):
            await outcome(label, ODD[label])


def _is_clear(error, name):
    """Returns whether ``error`` is one of ours, or names the parameter. Neither holds for the type checks of mypyc."""
    if isinstance(error, shardraft_router.DeadlineExceeded):
        return "seconds" in name
    if isinstance(error, ShardraftError):
        return not isinstance(error, shardraft_router.Unavailable | shardraft_router.ProtocolError)
    text = " ".join([str(error), *getattr(error, "__notes__", ())])
    is_expected = isinstance(error, TypeError) or "codec" in text
    return is_expected and re.search(rf"\b({name}|{_PARTS.get(name, name)})\b", text)


if __name__ == "__main__":
    sweep = Sweep(sys.argv[1], int(sys.argv[2]), min(int(sys.argv[3]), len(ODD))).run()
    print(json.dumps(sweep.outcomes, indent=0))
    sys.exit("\n".join(sweep.problems) or None)
