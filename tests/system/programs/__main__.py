"""Runs one program until the file ``stop-NODE`` exists: ``python -m tests.system.programs DIRECTORY PROCESS JSON``."""

import json
import logging
import math
import sys
import warnings
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from tests.system import keyspace
from tests.system.programs import bank, keys, locks, probe, streams
from tests.system.programs.caller import ERRORS, Program
from tests.system.programs.runtimes import Asyncio, Cancelled, Http, Threads, Trio

TASKS_MAX, FLEET_ROUTERS, FLOOD_TASKS = 50, 12, 200
REQUESTS_PER_SECOND = 5
"""For each service. It keeps a whole run below one core."""

# The weight of each workload.
COMMON = {keys.put: 10, keys.delete: 3, keys.batch: 4, keys.read: 12, keys.scan: 3, keys.count: 0.3, keys.add: 8}
COMMON |= {keys.expire: 1, keys.list_ttl: 1, bank.transfer: 5, locks.contend: 4, locks.challenge: 0.5}
COMMON |= {locks.list_contenders: 2, locks.list_own_claim: 0.5}
ROUTER_ONLY = {keys.put_many: 2, keys.get_many: 2, keys.read_own_write: 2, bank.audit: 0.3, locks.register: 2}
ROUTER_ONLY |= {keys.read_in_bucket: 2, bank.delete_folder: 0.7}
CONCURRENT = {keys.burst: 3, bank.audit_with_plain_reads: 3}
"""These start further tasks."""


async def repeat(caller, workload, *arguments, pause_seconds_max=1):
    while caller.program.is_running:
        await workload(caller, *arguments)
        await caller.pause_up_to(pause_seconds_max)


async def one_of(caller, weights):
    (workload,) = caller.random.choices(list(weights), list(weights.values()))
    await workload(caller)


async def serve_requests(caller, weights):
    """Start a task per request, also while earlier ones wait. So calls pile up in an outage, as in a real service."""
    while caller.program.is_running:
        if len(caller.tasks) < TASKS_MAX:
            caller.spawn(one_of, weights)
        await caller.runtime.pause(caller.random.expovariate(REQUESTS_PER_SECOND))


async def close_during_calls(caller):
    async with caller.program.open_caller(closes_early=True) as brief:
        if caller.random.random() < 0.7:  # Otherwise the router may close while it connects.
            await keys.put_many(brief)
            await caller.pause_up_to(5)  # A fault may begin meanwhile, so that calls are in flight at the close.
        for _ in range(5):
            brief.spawn(one_of, COMMON | ROUTER_ONLY)
        await caller.pause_up_to(caller.random.choice([0.003, 0.05]))


async def consume(caller, workloads):
    await caller.random.choice(workloads)(caller, keyspace.KEYS, caller.random.choice([3, 10, 30, 120]))


async def service(program, node):
    """Many tasks or threads share one router, and others briefly have their own."""
    async with program.open_caller(in_flight_max=program.random.choice([16, 4096, 4096])) as caller:
        caller.spawn(serve_requests, COMMON | ROUTER_ONLY | CONCURRENT | {close_during_calls: 2})
        caller.spawn(repeat, locks.hold_lock, f"held-{node}", program.random.random() < 0.5)
        caller.spawn(repeat, locks.hold_registration)
        caller.spawn(repeat, keys.use_machine)
        caller.spawn(partial(repeat, pause_seconds_max=0.3), bank.transfer_during_backup)
        caller.spawn(repeat, consume, streams.WORKLOADS)


async def script(program, node):
    """One thread has a router to itself, and so takes the fast path. Signals interrupt its calls."""
    async with program.open_caller() as caller:
        await repeat(caller, one_of, COMMON | ROUTER_ONLY, pause_seconds_max=0.2)


async def http(program, node):
    """Threads call the gateway, and so share its router."""
    async with program.open_caller() as caller:
        caller.spawn(serve_requests, COMMON | CONCURRENT)
        caller.spawn(repeat, locks.hold_lock, f"held-{node}", False)
        caller.spawn(partial(repeat, pause_seconds_max=8), locks.abandon_a_wait)
        caller.spawn(repeat, consume, [streams.watch])
        caller.spawn(repeat, consume, [streams.follow])
        caller.spawn(repeat, streams.watch_heartbeats)


async def measure_outages(program, node):
    async with program.open_caller() as caller:
        for workload in probe.WORKLOADS:
            caller.spawn(partial(repeat, pause_seconds_max=2.5), workload)


async def fleet(program, node):
    """Many routers reach only the learners, and each keeps one key current. Half are given only one learner."""

    async def member():
        workload = program.random.choice([partial(streams.watch, resumes=False), streams.follow, streams.replicate])
        endpoint = program.random.choice(program.settings.endpoints.split(","))
        async with program.open_caller(only_endpoint=program.random.choice([endpoint, None])) as caller:
            await repeat(caller, workload, keyspace.beat_key(program.random.choice(keyspace.TAGS)), math.inf)

    for _ in range(FLEET_ROUTERS):
        program.runtime.spawn(member)


async def leaf(program, node):
    """One watch reaches only a learner of the second tier, and lasts through all splits and moves."""
    async with program.open_caller() as caller:
        caller.router.prefer(program.settings.endpoints)
        await repeat(caller, streams.watch, keyspace.KEYS, math.inf, False)


async def flood(program, node):
    """Impatient calls that cost the hosts much more than their caller. They change nothing, and are not recorded."""

    async def count(caller):
        with suppress(*ERRORS):
            await caller.router.count(prefix=keyspace.BULK, timeout_seconds=0.4)

    async with program.open_caller() as caller:
        for _ in range(FLOOD_TASKS):
            caller.spawn(partial(repeat, pause_seconds_max=0.02), count)


PROGRAMS = {
    "asyncio": (Asyncio, service),
    "trio": (Trio, service),
    "threads": (Threads, service),
    "script": (Threads, script),
    "http": (Http, http),
    "probe": (Asyncio, measure_outages),
    "fleet": (Asyncio, fleet),
    "leaf": (Trio, leaf),
    "flood": (Asyncio, flood),
}


def _record_internal_failures(recorder):
    def record(entry):
        if entry.levelno >= logging.ERROR:
            recorder.expect("nothing_crashes", "an error in the router's log", entry.getMessage(), None)
        return True

    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    logging.getLogger().handlers[0].addFilter(record)
    # The signal that cancels a call may arrive in a finalizer, or before a coroutine has started.
    sys.unraisablehook = lambda failure: failure.exc_type is Cancelled or sys.__unraisablehook__(failure)
    warnings.filterwarnings("ignore", "coroutine .* was never awaited")


def main(directory, process, settings):
    node = process.partition(".")[0]
    runtime, function = PROGRAMS[node]
    program = Program(Path(directory), process, SimpleNamespace(**json.loads(settings)), runtime())
    _record_internal_failures(program.recorder)
    program.runtime.run(partial(function, program, node))


if __name__ == "__main__":
    main(*sys.argv[1:])
