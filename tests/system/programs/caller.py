"""Makes a program's calls, and records each with its outcome."""

import traceback
from contextlib import asynccontextmanager
from copy import copy
from functools import partial
from random import Random

from shardraft_router import PartialWrite, ShardraftError
from tests.system.clock import now
from tests.system.history import NOT_APPLIED, OK, UNKNOWN, Recorder
from tests.system.programs.gateway_watch import GatewayError
from tests.system.programs.runtimes import Cancelled

ERRORS = (ShardraftError, GatewayError)
TIMEOUTS_SECONDS = (0.1, 0.5, 0.5, 2, 2, 5, 5)
CANCELLED_SHARE = 0.12


def describe(error):
    """Return the fields that record one of ``ERRORS``. A gateway's code is spelled like the router's class."""
    name = error.code.title().replace("_", "") if isinstance(error, GatewayError) else type(error).__name__
    fields = {"outcome": UNKNOWN if isinstance(error, PartialWrite) else error.applied}
    if name == "Conflict":
        fields["found_revision"] = error.found_revision
        fields["conflicting_key"] = error.key and error.key.decode(errors="replace")
    return fields | {"error": name, "detail": str(error)[:300]}


class Program:
    def __init__(self, directory, process, settings, runtime):
        self.settings, self.runtime = settings, runtime
        self.recorder = Recorder(directory, process)
        self.random = Random(f"{settings.seed} {process}")
        self.revisions = {}
        """The last revision of each key that this program has seen, for its conditions."""
        self._stop_file, self._backup_file = directory / f"stop-{process.partition('.')[0]}", directory / "backing-up"

    @property
    def is_running(self):
        return not self._stop_file.exists()

    @property
    def is_backup_running(self):
        return self._backup_file.exists()

    @asynccontextmanager
    async def open_caller(self, *, closes_early=False, only_endpoint=None, **options):
        """Open a router. Unless it ``closes_early``, it stays open until the caller's tasks have ended."""
        settings = copy(self.settings)
        settings.endpoints = only_endpoint or settings.endpoints
        async with self.runtime.open_router(settings, client_name=self.recorder.process, **options) as router:
            caller = Caller(self, router, closes_early, settings.servers.get(only_endpoint))
            yield caller
            while caller.tasks and not closes_early:
                await self.runtime.pause(0.2)
            caller.is_closed = True


class Caller:
    """One router, and the tasks that share it."""

    def __init__(self, program, router, closes_early, only_learner):
        self.program, self.router, self.closes_early = program, router, closes_early
        self.runtime, self.recorder, self.random = program.runtime, program.recorder, program.random
        self.opened, self.is_closed = now(), False
        self.only_learner = only_learner
        """The only server whose address the router was given, or None."""
        self.tasks = set()

    def spawn(self, workload, *arguments):
        async def task():
            try:
                await workload(self, *arguments)
            finally:
                self.tasks.remove(task)

        self.tasks.add(task)
        self.runtime.spawn(task)

    def expect_fields(self, subject, found, expected):
        self.recorder.expect("results_are_consistent", subject, found, expected)

    async def pause_up_to(self, seconds):
        await self.runtime.pause(self.random.uniform(0, seconds))

    async def call(self, kind, function, *, timeout=None, may_cancel=True, **fields):
        """Call ``function(timeout_seconds=...)``, which may return further fields for the event. Return the event."""
        random = self.random
        event = self.recorder.begin(kind, timeout=timeout or random.choice(TIMEOUTS_SECONDS), **fields)
        attempt = partial(function, timeout_seconds=event.timeout)
        if may_cancel and random.random() < CANCELLED_SHARE:
            attempt = partial(self.runtime.cancel_after, 10 ** random.uniform(-4, -0.7), attempt)
        result = {"outcome": UNKNOWN, "error": "Cancelled"}
        try:
            result = {"outcome": OK, **(await attempt() or {})}
        except Cancelled:
            pass
        except ERRORS as error:
            result = describe(error)
        except Exception as error:
            if self.is_closed and isinstance(error, RuntimeError):
                result = {"outcome": NOT_APPLIED, "error": "Closed", "detail": str(error)}
            else:
                result = {"outcome": UNKNOWN, "error": type(error).__name__, "detail": traceback.format_exc()}
        finally:
            self.recorder.end(event, **result)
        return event
