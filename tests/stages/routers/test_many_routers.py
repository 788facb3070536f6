"""Many routers keep their watches and registrations while each host is restarted in turn: ``make test-routers``.

ROUTERS sets their number. The default is 2,000, or 250 per core on a smaller machine: routers that are short
of CPU time miss their renewals. The test prints how long they take to return, but does not limit that time.
"""

import asyncio
import logging
import multiprocessing
import os
import time
from contextlib import ExitStack
from statistics import median

from bench.capacity.clients import many_routers, raise_file_limit
from bench.harness.process import cpu_seconds
from shardraft.testing import cluster
from shardraft_router.blocking import open_router

ROUTERS_PER_PROCESS = 250
ROUTERS = int(os.environ.get("ROUTERS") or min(2_000, ROUTERS_PER_PROCESS * os.cpu_count()))
TTL_SECONDS = 10
"""The default of ``register``."""
WAIT_SECONDS_MAX = 120


def run_routers(endpoint, first, count, pipe):
    """Open routers, and report the value and the arrival times of each change that their watches deliver."""
    watches = []

    async def prepare(number, router, stack):
        watches.append(await stack.enter_async_context(router.watch(key="config")))
        await stack.enter_async_context(router.register(f"services/{first + number}", b"", ttl_seconds=TTL_SECONDS))

    async def next_change(watch):
        return (await anext(watch)).value, time.monotonic()

    async def report():
        async with many_routers(endpoint, count, prepare):
            pipe.send([])
            while True:
                pipe.send(await asyncio.gather(*map(next_change, watches)))

    logging.disable(logging.WARNING)  # Every router would report each outage.
    asyncio.run(report())


def receive(pipe):
    assert pipe.poll(WAIT_SECONDS_MAX), "a process of routers did not report"
    return pipe.recv()


def start_routers(stack, endpoint):
    """Return a pipe to each process of routers, by its pid."""
    context, pipes = multiprocessing.get_context("spawn"), {}
    for first in range(0, ROUTERS, ROUTERS_PER_PROCESS):
        ours, theirs = context.Pipe()
        arguments = endpoint, first, min(ROUTERS_PER_PROCESS, ROUTERS - first), theirs
        process = context.Process(target=run_routers, args=arguments, daemon=True)
        with theirs:
            process.start()
        stack.callback(process.join)
        stack.callback(process.kill)
        pipes[process.pid] = stack.enter_context(ours)
        receive(ours)
    return pipes


def outlast_registrations(writer, audit):
    """Wait until each registration has either been renewed or expired, and return the keys of those that expired."""
    writer.put("services/marker", b"", ttl_seconds=TTL_SECONDS + 1)
    deleted = (change.key for change in audit if change.value is None)
    return list(iter(lambda: next(deleted), b"services/marker"))


def test_no_registration_or_change_is_lost_while_each_host_restarts():
    raise_file_limit()
    with (
        cluster(shards=8) as running,
        open_router(running.endpoint, timeout_seconds=60) as writer,
        ExitStack() as stack,
    ):
        # A router writes an expired registration again, so only a watch of the deletions shows that it was lost.
        audit = stack.enter_context(writer.watch(prefix="services/"))
        pipes = start_routers(stack, running.endpoint)
        for host in (1, 2, 3):
            began, used = time.monotonic(), sum(map(cpu_seconds, pipes))
            running.restart(host)
            restarted = time.monotonic()
            writer.put("config", b"%d" % host)
            changes = [change for pipe in pipes.values() for change in receive(pipe)]
            assert [value for value, _ in changes] == [b"%d" % host] * ROUTERS
            delays = [arrived - restarted for _, arrived in changes]
            lost = outlast_registrations(writer, audit)
            cores = (sum(map(cpu_seconds, pipes)) - used) / (time.monotonic() - began)
            print(
                f"host {host} killed and restarted in {restarted - began:.1f} s: "
                f"half of {ROUTERS} watches deliver a new change after another "
                f"{median(delays):.1f} s, all after {max(delays):.1f} s; the routers used {cores:.1f} cores"
            )
            assert lost == []
        assert writer.count(prefix="services/") == ROUTERS
