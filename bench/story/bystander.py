"""A program with default timeouts that holds a lock, and reads back what it writes to all shards.

It has its own process, so that the bulk work of the story cannot delay it by holding the GIL.
"""

from __future__ import annotations

import multiprocessing
import time
from collections.abc import Callable
from contextlib import ExitStack
from itertools import count
from multiprocessing.connection import Connection
from typing import TypeVar

import attrs

from shardraft_router import LeaseLost, ShardraftError
from shardraft_router.blocking import Router, open_router

PAUSE_SECONDS = 0.1
KEYS = 64
LEASED_KEY = "{bystander}/last"
"""Written after every pause, so that no long stall of its shard goes unnoticed."""

Result = TypeVar("Result")


@attrs.define
class Calls:
    """The bystander's calls during one step."""

    worst_seconds: float = 0.0
    failures: list[str] = attrs.field(factory=list)

    def timed(self, call: Callable[..., Result], *arguments: object) -> Result:
        began = time.monotonic()
        try:
            return call(*arguments)
        finally:
            self.worst_seconds = max(self.worst_seconds, time.monotonic() - began)

    def write_and_read(self, put: Callable[..., object], router: Router, key: str, value: bytes) -> None:
        try:
            self.timed(put, key, value)
            if (found := self.timed(router.get, key)) != value:
                self.failures.append(f"the bystander read {found!r} from {key} after it wrote {value!r}")
        except LeaseLost:
            raise
        except ShardraftError as error:
            self.failures.append(f"a call of the bystander failed: {error}")


def _run(endpoint: str, story: Connection) -> None:
    calls, numbers = Calls(), count()
    with open_router(endpoint) as router:
        while True:
            try:
                with router.lock("bystander") as lease:
                    for number in numbers:
                        # Calls follow each request for a report, so that they notice a lock that was just lost.
                        is_asked = story.poll(PAUSE_SECONDS)
                        calls.write_and_read(router.put, router, f"bystander/{number % KEYS}", b"%d" % number)
                        calls.write_and_read(lease.put, router, LEASED_KEY, b"%d" % number)
                        if is_asked:
                            story.recv()
                            story.send(calls)
                            calls = Calls()
            except ShardraftError as error:
                calls.failures.append(f"the bystander lost its lock: {error}")


class Bystander:
    """Runs the program until ``stack`` closes."""

    REPORT_SECONDS_MAX = 120

    def __init__(self, stack: ExitStack, endpoint: str) -> None:
        context = multiprocessing.get_context("spawn")
        self._pipe, other_end = context.Pipe()
        process = context.Process(target=_run, args=(endpoint, other_end), daemon=True)
        process.start()
        other_end.close()
        stack.callback(process.join)
        stack.callback(process.kill)

    def take_calls(self) -> Calls:
        """Wait until the bystander holds its lock, and return its calls since the previous report."""
        self._pipe.send(None)
        if not self._pipe.poll(self.REPORT_SECONDS_MAX):
            return Calls(self.REPORT_SECONDS_MAX, ["the bystander cannot get its lock"])
        calls: Calls = self._pipe.recv()
        return calls
