"""Calls of an asyncio router from callbacks. The HTTP gateway uses them, so that a frequent request needs no task."""

from __future__ import annotations

import asyncio
import types
from collections.abc import Callable, Coroutine, Generator
from functools import partial
from typing import Any, TypeAlias, cast

from shardraft_router.core.arguments import Duration
from shardraft_router.core.calls import Call, ReadCall, detached
from shardraft_router.readings import Reading, reading_of
from shardraft_router.router import Router
from shardraft_router.runtime.dispatcher import Dispatcher
from shardraft_router.runtime.waiting import Awaited
from shardraft_router.values import ReadPolicy, consistency_of
from shardraft_router.watch import Watch

Callback: TypeAlias = Callable[[], object]
PendingRead: TypeAlias = ReadCall


class _Waiter:
    """Takes the place of the future that ``AsyncioWaiting.wake`` completes."""

    __slots__ = ("_callback", "_router")

    def __init__(self, router: CallbackRouter, callback: Callback) -> None:
        self._router = router
        self._callback = callback

    def done(self) -> bool:
        return False

    def set_result(self, _: None) -> None:
        self._router.call_soon(self._callback)


@types.coroutine
def suspend(awaited: Awaited) -> Generator[Awaited, None, None]:
    """Suspend a coroutine of ``CallbackRouter.run`` until ``wake(awaited)``."""
    yield awaited


def wake(awaited: Awaited) -> None:
    """Resume the coroutine that is suspended on ``awaited``, if there is one."""
    waiter, awaited.waiter = awaited.waiter, None
    if waiter is not None:
        waiter.set_result(None)


class _TasklessDispatcher:
    """The methods of ``Dispatcher`` that a call of ``Router`` uses, for a caller without a task."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        # A wait for a call slot needs a task, so these calls never wait for one. Their caller limits their number.
        self.begin = self.begin_without_puts = dispatcher.deadline_us
        self.registered, self.refuse_registered = dispatcher.registered, dispatcher.refuse_registered

    def begin_batch(self, operations: object, timeout_seconds: Duration | None) -> int:
        return self.begin(timeout_seconds)

    def submit(self) -> None:
        dispatcher = self._dispatcher
        dispatcher.call_slots.free -= 1
        if not dispatcher.flush_scheduled:
            dispatcher.flush_soon()

    def wait(self, call: Call) -> Generator[Awaited, None, None]:
        self.submit()
        return suspend(call)


class CallbackRouter(Router):
    """A view of ``router`` in the running asyncio loop, for coroutines that ``run`` drives without a task.

    Such a coroutine may await only ``suspend``, and this router's ``read``, ``put``, ``delete``, ``batch`` and
    ``value_bytes_max``. It cannot be cancelled, and must start only while ``is_usable``.
    """

    def __init__(self, router: Router) -> None:
        super().__init__(router._driver)
        self._taskless = _TasklessDispatcher(self._dispatcher)
        self._dispatcher = cast("Dispatcher", self._taskless)
        self._loop = asyncio.get_running_loop()
        self._ready: list[Callback] = []

    @property
    def is_usable(self) -> bool:
        """Whether the router is open and has the shard map, for which only a task can wait."""
        return self._core.shard_map is not None and not self._driver.dispatcher.closed

    @staticmethod
    def is_instrumented() -> bool:
        """Return whether OpenTelemetry records calls. Its spans need a context for each caller, and so a task."""
        return hasattr(Router.read, "__wrapped__")

    def start_read(self, key: bytes, policy: ReadPolicy, timeout: Duration | None, on_done: Callback) -> PendingRead:
        """Start ``read`` without a coroutine. ``on_done`` passes the result of this call to ``finish_read``."""
        call = self._core.read(key, consistency_of(policy), self._taskless.begin(timeout))
        call.waiter = _Waiter(self, on_done)
        self._taskless.submit()
        return call

    @staticmethod
    def finish_read(call: PendingRead, key: bytes) -> Reading:
        """Return what ``read`` would return, apart from the TTL, or raise its error."""
        if call.error is not None:
            raise detached(call.error)
        return reading_of(call, key)

    def run(self, coroutine: Coroutine[Any, None, None]) -> None:
        """Run ``coroutine`` now until it waits, and later to its end."""
        try:
            awaited: Awaited = coroutine.send(None)
            while not hasattr(awaited, "waiter"):
                awaited = coroutine.throw(RuntimeError("a coroutine without a task awaited something that needs one"))
        except StopIteration:
            return
        awaited.waiter = _Waiter(self, lambda: self.run(coroutine))

    async def relay(self, watch: Watch, take: Callable[[], bool]) -> None:
        """Call ``take`` whenever ``watch`` has changes, until it returns False or the watch has ended.

        A task awaits this, and is not woken for each change. An exception of ``take`` is raised here.
        """
        watcher, ended = watch._entered(), self._loop.create_future()

        def attempt() -> None:
            if ended.done():
                return
            try:
                if (watcher.backlog and not take()) or watcher.is_ended:
                    ended.set_result(None)
                elif watcher.backlog:
                    self.call_soon(attempt)
            except Exception as error:
                ended.set_exception(error)

        usual, watcher.on_ready = watcher.on_ready, partial(self.call_soon, attempt)
        self.call_soon(attempt)
        try:
            await ended
        finally:
            watcher.on_ready = usual

    def call_soon(self, callback: Callback) -> None:
        """Call ``callback`` in the next pass of the event loop. A batch of callbacks costs the loop as much as one."""
        if not self._ready:
            self._loop.call_soon(self._run_ready)
        self._ready.append(callback)

    def _run_ready(self) -> None:
        ready, self._ready = self._ready, []
        for callback in ready:
            try:
                callback()
            except Exception as error:  # The other callers must still be served.
                self._loop.call_exception_handler({"message": "a callback of the router failed", "exception": error})
