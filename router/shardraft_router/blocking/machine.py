"""``Machine`` for blocking code. It is a module of its own so that other programs need not import ``core.machines``."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, Concatenate, Self, overload

import shardraft_router as original
from shardraft_router.blocking.resources import Entry, Resource
from shardraft_router.blocking.wrappers import Arguments, Result, Twin, blocking, enter_or_undo, evaluated
from shardraft_router.core.arguments import Duration
from shardraft_router.machine import CommandArguments, State
from shardraft_router.runtime.wrong_client import blocking_only, refuse_await
from shardraft_router.values import LINEARIZABLE


@blocking_only
class BlockingMachine(Resource, Twin[original.Machine[State]]):
    """``with router.machine("stock", Stock) as stock``, for any thread. See ``shardraft_router.Machine``.

    Commands and queries run inside the driver: one at a time, and never interrupted by a signal handler.
    """

    @overload
    def do(
        self,
        command: Callable[[State, *CommandArguments], Result],
        /,
        *arguments: *CommandArguments,
        call_id: str | None = None,
        timeout_seconds: Duration | None = None,
    ) -> Result: ...

    @overload
    def do(
        self, command: Callable[..., Result], /, *arguments: object, call_id: str | None, **keywords: object
    ) -> Result: ...

    @overload
    def do(
        self,
        command: Callable[..., Result],
        /,
        *arguments: object,
        timeout_seconds: Duration | None,
        **keywords: object,
    ) -> Result: ...

    @overload
    def do(
        self,
        command: Callable[Concatenate[State, Arguments], Result],
        /,
        *arguments: Arguments.args,
        **keywords: Arguments.kwargs,
    ) -> Result: ...

    def do(  # type: ignore[misc]  # No single signature expresses all of the overloads.
        self,
        command: Callable[..., Any],
        /,
        *arguments: Any,
        call_id: str | None = None,
        timeout_seconds: Duration | None = None,
        **keywords: Any,
    ) -> Any:
        """Apply a ``@command`` method in every local copy, and return its result or raise its exception."""
        refuse_await("do")
        self._opened.current()  # For an embedded store, this checks that its host is still running.
        driver, machine = self._find()
        return driver.run(machine.do, command, *arguments, call_id=call_id, timeout_seconds=timeout_seconds, **keywords)

    def query(
        self,
        function: Callable[[State], Result],
        policy: original.ReadPolicy = LINEARIZABLE,
        *,
        timeout_seconds: Duration | None = None,
    ) -> Result:
        """Return a copy of ``function(state)``, on a state as fresh as ``policy`` requires.

        ``function`` must not modify the state.
        """
        refuse_await("query")
        self._opened.current_for_local_reads()
        driver, machine = self._find()
        policy = evaluated(policy)
        return driver.run(lambda: machine.query(function, policy, timeout_seconds=timeout_seconds))

    def wait_for(
        self,
        predicate: Callable[[State], Result],
        policy: original.ReadPolicy = LINEARIZABLE,
        *,
        timeout_seconds: Duration | None = None,
    ) -> Result:
        """Wait until ``predicate(state)`` is true, and return a copy of that result. None waits without a limit."""
        refuse_await("wait_for")
        self._opened.current_for_local_reads()
        driver, machine = self._find()
        policy = evaluated(policy)
        return driver.run(lambda: machine.wait_for(predicate, policy, timeout_seconds=timeout_seconds))

    snapshot = blocking(original.Machine.snapshot)

    def close(self) -> None:
        """Close this process's local copy of the machine. The stored machine is not affected."""
        driver, machine = self._find()
        if driver.pid == os.getpid():
            driver.run(machine.aclose)

    def open(self) -> Self:
        """Load the state and return this machine. ``with`` calls this, and ``close`` at its end."""
        refuse_await("open")
        driver, machine = self._find()
        enter_or_undo(driver, machine.open, self.close)
        return self

    def _entry(self) -> Entry:
        driver, machine = self._find()
        return driver, machine.open

    def _exit(self, *_: object) -> None:
        self.close()

    def _close_soon(self) -> None:
        self._find()[1]._close_soon()
