"""Code shared by the commands that change a running cluster: reporting, bounded concurrency and Ctrl-C."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar

import attrs

from shardraft.cli.common.failures import most_severe
from shardraft.cli.common.output import json_of, print_done
from shardraft.cli.common.target import Target, with_router
from shardraft.errors import ShardraftError
from shardraft.reporting import EXIT_INTERRUPTED, exit_code_of, line_of

if TYPE_CHECKING:
    from shardraft_router import Router

Item = TypeVar("Item")

CONCURRENCY_MAX: Final = 8
"""The maximum number of shards or replicas that ``for_each`` processes concurrently."""


@attrs.frozen(slots=True)
class Done:
    """The result of one completed operation: ``line`` is its text output, and ``value`` its JSON output."""

    line: str
    value: dict[str, Any]


class Report:
    """Prints a command's results on standard output, and its progress and failures on standard error.

    With ``as_json``, the results are printed at the end as one object: ``{"done": [...], "failed": [...]}``.
    """

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json
        self._done: list[dict[str, Any]] = []
        self._failed: list[dict[str, Any]] = []
        self.exit_code = 0
        """The highest exit code of any failure so far, or 0."""

    def print_progress(self, line: str) -> None:
        """Print a progress message on standard error."""
        print(line, file=sys.stderr, flush=True)

    def done(self, done: Done) -> None:
        self._done.append(done.value)
        if not self._as_json:
            print_done(done.line)

    def failed(self, what: str, value: dict[str, Any], error: ShardraftError) -> None:
        """Record and print the failure of one operation. The command continues with its other operations."""
        self.exit_code = max(self.exit_code, exit_code_of(error))
        self._failed.append({**value, "error": line_of(error), "outcome": error.applied})
        reason = line_of(error).removeprefix(f"{what}: ")  # The error of a connection begins with its address.
        print(f"error: {what}: {reason}", file=sys.stderr, flush=True)

    def end(self) -> int:
        """Print the JSON result if it was requested, and return the exit code."""
        if self._as_json:
            print_done(json_of({"done": self._done, "failed": self._failed}))
        return self.exit_code


def operate(target: Target, body: Callable[[Router], Awaitable[int]], hint: str = "see shardraft status") -> int:
    """Run ``body`` with a router to ``target`` and return its exit code.

    On Ctrl-C, print that the changes already started continue in the cluster, followed by ``hint``.
    """
    try:
        return with_router(target, body)
    except KeyboardInterrupt:
        return _interrupted(hint)
    except BaseExceptionGroup as errors:
        if isinstance(most_severe(errors), KeyboardInterrupt):
            return _interrupted(hint)
        raise


def _interrupted(hint: str) -> int:
    print(f"error: interrupted; changes that have started continue ({hint})", file=sys.stderr)
    return EXIT_INTERRUPTED


async def for_each(items: Sequence[Item], work: Callable[[Item], Awaitable[None]]) -> None:
    """Run ``work`` for every item, with at most ``CONCURRENCY_MAX`` running at a time."""
    import trio

    limiter = trio.CapacityLimiter(CONCURRENCY_MAX)

    async def one(item: Item) -> None:
        async with limiter:
            await work(item)

    async with trio.open_nursery() as nursery:
        for item in items:
            nursery.start_soon(one, item)
