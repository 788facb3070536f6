"""Makes a program's calls, and records each with its outcome."""

import traceback
from contextlib import asynccontextmanager
from copy import copy
from functools import partial
from random import Random

from shardraft_router import BYTES, PartialWrite, ShardraftError
from tests.system.clock import now
from tests.system.history import NOT_APPLIED, OK, UNKNOWN, Recorder
from tests.system.programs.gateway_watch import GatewayError
from tests.system.programs.runtimes import Cancelled, Http

ERRORS = (ShardraftError, GatewayError)
TIMEOUTS_SECONDS = (0.1, 0.5, 0.5, 2, 2, 5, 5)
CANCELLED_SHARE = 0.12
_ERROR_NUMBERS = ("shard", "found_revision", "retry_after_ms", "age_seconds", "applied_index", "first_index")


def describe(error):
    """Return the fields that record one of ``ERRORS``. A gateway's code is spelled like the router's class."""
    name = error.code.title().replace("_", "") if isinstance(error, GatewayError) else type(error).__name__
    fields = {"outcome": error.applied}
    fields |= {each: value for each in _ERROR_NUMBERS if (value := getattr(error, each, None)) is not None}
    if isinstance(error, PartialWrite):
        fields |= {"outcome": UNKNOWN, "applied": error.applied}
        fields["revisions"] = {key.decode(): revision for key, revision in error.applied_revisions.items()}
        fields |= {each: [key.decode() for key in getattr(error, each)] for each in ("not_applied", "unknown")}
    if name == "Conflict":
        fields["conflicting_key"] = error.key and error.key.decode(errors="replace")
    return fields | {"error": name, "detail": str(error)[:300]}


class Program:
    def __init__(self, directory, process, settings, runtime):
        self.settings, self.runtime = settings, runtime
        self.recorder = Recorder(directory, process)
        self.random = Random(f"{settings.seed} {process}")
        self.variants = Random(f"{settings.seed} {process} variants")
        """Chooses among equivalent calls. It is separate, so that a further variant changes no seed's workloads."""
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

    def bucket_or_none(self, prefix):
        """Return a bucket for some of a router's calls."""
        if isinstance(self.runtime, Http) or self.program.variants.random() > 0.3:
            return None
        return self.router.bucket(prefix, BYTES)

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
