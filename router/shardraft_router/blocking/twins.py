"""The classes of ``shardraft_router`` without ``await``. Signatures, docstrings and all logic are the originals'."""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from functools import wraps
from typing import Any, Concatenate, Final, Generic, NoReturn, ParamSpec, Self, TypeVar

import shardraft_router as original
from shardraft_router.blocking.driver import BlockingDriver
from shardraft_router.driver import Settings
from shardraft_router.endpoints import find_endpoints

__all__ = ["open_router", "Router", "Admin", "Scan"]

Inner = TypeVar("Inner")
Result = TypeVar("Result")
Arguments = ParamSpec("Arguments")

_PLAIN: Final = (bytes, str, dict, list, tuple)


def open_router(
    endpoints: str | Sequence[str] | None = None,
    *,
    timeout_seconds: float = 10.0,
    in_flight_max: int = 4096,
    zone: str | None = None,
) -> BlockingRouter:
    """A router for all threads of this process and of its forks; arguments as ``shardraft_router.open_router``.

    Nothing is connected before the first call, so it may be a module's global. ``with`` or ``close`` closes it, and so
    does the end of the program.
    """
    opened = _Opened(Settings(find_endpoints(endpoints), timeout_seconds, in_flight_max, zone))
    return BlockingRouter(opened, opened.current)


class _Opened:
    """A router across forks and faults: after either it begins anew, with other connections and another session.

    With the old session, shards would take the writes of one process for repetitions of the other's, and drop them.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._closed = False
        self._pid = os.getpid()
        self._lock = threading.RLock()
        self._current: tuple[BlockingDriver, original.Router] | None = None
        _OPENED.add(self)

    def current(self) -> tuple[BlockingDriver, original.Router]:
        self.notice_fork()  # A server that forks in C may not tell Python.
        with self._lock:
            if self._closed:
                raise RuntimeError("the Router is closed")
            if self._current is None or self._current[0].dispatcher.closed:
                driver = BlockingDriver(self.settings)
                self._current = driver, original.Router(driver)
                weakref.finalize(self, _close_if_unused, driver)
            return self._current

    def close(self) -> None:
        self.notice_fork()
        with self._lock:
            self._closed = True
        if self._current is not None:
            driver = self._current[0]
            driver.run(driver.close)

    def notice_fork(self) -> None:
        if self._pid != os.getpid():
            inherited, self._current, self._lock, self._pid = self._current, None, threading.RLock(), os.getpid()
            if inherited is not None:
                inherited[0].disown()


def _close_if_unused(driver: BlockingDriver) -> None:
    if driver.pid == os.getpid() and not driver.dispatcher.closed and not driver.is_in_use:
        driver.run(driver.close)


def _after_fork() -> None:
    for opened in list(_OPENED):
        opened.notice_fork()


_OPENED: Final[weakref.WeakSet[_Opened]] = weakref.WeakSet()
os.register_at_fork(after_in_child=_after_fork)


class _Twin(Generic[Inner]):
    """Stands for an asynchronous object, which ``find`` gives together with its driver."""

    def __init__(self, opened: _Opened, find: Callable[[], tuple[BlockingDriver, Inner]]) -> None:
        self._opened = opened
        self._find = find

    def __reduce__(self) -> NoReturn:
        raise TypeError("a router cannot be sent to another process: make it a global of a module, or open one there")


def _blocking(
    method: Callable[Concatenate[Any, Arguments], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[Any, Arguments], Result]:
    """The twin of an asynchronous method."""

    @wraps(method)
    def twin(self: _Twin[Any], /, *arguments: Any, **named: Any) -> Result:
        driver, inner = self._find()
        return driver.run(method, inner, *map(_drawn, arguments), **{name: _drawn(named[name]) for name in named})

    return twin


def _drawn(argument: Any) -> Any:
    """A generator or a query is the program's code, and may use the router: it must not run inside a call."""
    if isinstance(argument, _PLAIN) or not isinstance(argument, Iterable) or isinstance(argument, Sequence):
        return argument
    if isinstance(argument, Mapping):
        return dict(argument)
    return list(argument)


def _making(
    kind: Callable[[_Opened, Callable[[], tuple[BlockingDriver, Inner]]], Result],
    method: Callable[Concatenate[Any, Arguments], Inner],
) -> Callable[Concatenate[Any, Arguments], Result]:
    """The twin of a plain method that returns something asynchronous."""

    @wraps(method)
    def twin(self: _Twin[Any], /, *arguments: Any, **named: Any) -> Result:
        driver, inner = self._find()
        made = driver.call(method, inner, *arguments, **named)
        return kind(self._opened, lambda: (driver, made))

    return twin


class _Stream(_Twin[Any], Generic[Result]):
    """The twin of an asynchronous iterator that is its own context."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Result:
        driver, inner = self._find()
        try:
            item: Result = driver.run(inner.__anext__)
        except StopAsyncIteration:
            raise StopIteration from None
        return item

    def close(self) -> None:
        """End it; what was read ahead is dropped. It may be called more than once."""
        driver, inner = self._find()
        if driver.pid == os.getpid():
            driver.run(inner.aclose)

    def __enter__(self) -> Self:
        driver, inner = self._find()
        driver.run(inner.__aenter__)
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class BlockingScan(_Stream[tuple[bytes, bytes]]):
    """Keys and values, page by page: ``for key, value in router.scan(...)``. See ``shardraft_router.Scan``."""

    def __next__(self) -> tuple[bytes, bytes]:
        entry: tuple[bytes, bytes] | None = next(self._find()[1]._entries, None)  # What was read needs no driver.
        return entry or super().__next__()


class BlockingAdmin(_Twin[original.Admin]):
    """Changes to a running cluster. See ``shardraft_router.Admin``."""

    transfer = _blocking(original.Admin.transfer)
    snapshot = _blocking(original.Admin.snapshot)
    change_members = _blocking(original.Admin.change_members)
    shard_of = _blocking(original.Admin.shard_of)
    places = _blocking(original.Admin.places)
    place = _blocking(original.Admin.place)
    hold_level = _blocking(original.Admin.hold_level)


class BlockingRouter(_Twin[original.Router]):
    """A cluster's keys and values, for any thread and after any fork. See ``shardraft_router.Router``.

    An exception that strikes a call (Ctrl-C, a time limit) cancels that call alone.
    """

    get = _blocking(original.Router.get)
    read = _blocking(original.Router.read)
    put = _blocking(original.Router.put)
    delete = _blocking(original.Router.delete)
    keep = _blocking(original.Router.keep)
    get_many = _blocking(original.Router.get_many)
    put_many = _blocking(original.Router.put_many)
    batch = _blocking(original.Router.batch)
    scan = _making(BlockingScan, original.Router.scan)
    status = _blocking(original.Router.status)
    value_bytes_max = _blocking(original.Router.value_bytes_max)
    learners = _blocking(original.Router.learners)

    @property
    def admin(self) -> BlockingAdmin:
        """What an operator may ask of the cluster."""

        def find() -> tuple[BlockingDriver, original.Admin]:
            driver, router = self._find()
            return driver, router.admin

        return BlockingAdmin(self._opened, find)

    @property
    def writes_retried(self) -> int:
        """How many operations this router had to send again so far, in this process."""
        return self._find()[1].writes_retried

    def close(self) -> None:
        """Close the connections of this process; calls under way fail, and so do further ones."""
        self._opened.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<blocking Router for {','.join(self._opened.settings.endpoints)}>"


Router = BlockingRouter
Admin = BlockingAdmin
Scan = BlockingScan
