"""``shardraft.open_local``: a private single-host store together with its router."""

from __future__ import annotations

import os
import time
import weakref
from contextlib import AsyncExitStack
from types import TracebackType
from typing import Any, Final, Self

import attrs

import shardraft_router.blocking  # noqa: F401 - Before its modules; shardraft_router.__getattr__ says why.
from shardraft.embedding.attachment import CHECK_SECONDS, HostFailed
from shardraft.embedding.connector import Connector
from shardraft.embedding.deferred_log import deferring_warnings
from shardraft.embedding.host import EmbeddedHost, StrPath, absolute, release
from shardraft_router import Router
from shardraft_router.arguments import Duration
from shardraft_router.blocking.driver import BlockingDriver
from shardraft_router.blocking.driver_owner import DriverOwner
from shardraft_router.blocking.fast_path import FastPath
from shardraft_router.blocking.twins import BlockingRouter
from shardraft_router.runtime.driver import DEFAULT_TIMEOUT_SECONDS, Settings
from shardraft_router.runtime.wrong_client import refuse_await


def open_local(
    path: StrPath,
    *,
    shards: int = 1,
    config: StrPath | None = None,
    timeout_seconds: Duration = DEFAULT_TIMEOUT_SECONDS,
    in_flight_max: int = 4096,
    start_timeout_seconds: Duration = 60.0,
) -> LocalStore:
    """Open a durable store in the directory ``path``, which any number of processes on this machine may share.

    The result is a blocking router. It starts the host when ``with`` is entered or at its first call, so it can be a
    module-level global. With ``async with`` you get an asynchronous router instead, under trio or asyncio.

    ``shards`` is the initial number of shards. Pass the same number every time, even after splits have added shards.
    ``config`` is a host configuration file. ``timeout_seconds`` and ``in_flight_max`` are as in ``open_router``.

    Starting raises ``InvalidArgument`` for options that are invalid or differ from the directory's, and ``HostFailed``
    with the host's reason if it cannot start. A refused start changes no data. If the host fails later, the calls of a
    blocking store raise ``HostFailed`` within a second, but ``Stale()`` reads of in-memory replicas and state machines
    keep working.

    Changing the machine's clock does not affect TTLs. Only after a reboot does the store use that clock, to tell how
    much time has passed. In a restored store, each key has the TTL that it had left at the time of the backup.

    Each release of your application may have its own ``config``. A running host keeps the configuration with which
    it started, and a process whose file has other contents logs a warning. To apply new contents, close the
    store in every process. You can delete the former release's files at any time. If the host restarts later, it
    uses the ``config`` of a process that has the store open. If that process has no valid ``config``, the host keeps
    its former configuration.

    If the process closes all its file descriptors, a blocking store opens the directory again at its next call, and
    does not keep the host running until then. No other thread may use the store at that moment. Locks, registrations,
    watches, scans and state machines that began earlier fail, and such a lock stays taken until its TTL ends. The
    asynchronous router is safe only if the process forks before it closes them, which python-daemon does not do under
    systemd.

    A store that you never close keeps the host running until the process ends, even if it is garbage-collected.
    Opening the same directory repeatedly leaks no file descriptors once the earlier stores are collected.

    Opening waits until the keys that have expired meanwhile are deleted, unless deleting them stalls for 10 s, as it
    may on a full disk.

    If a web server's reload ends all old workers before a new one has opened the store, the host stops and starts
    again. With gunicorn's ``--preload`` and ``start()``, the master process keeps it running.

    If root starts the host of another account's store, it logs a warning: the owner can open the store again only after
    ``chown -R``.

    ``shardraft restore --local`` also takes the backup of a cluster. A restored store has the shards of the backup,
    whatever ``shards`` says.
    """
    refuse_await("open_local")
    options = {"kind": "local", "shards": shards, "config": absolute(config, "config")}
    host = EmbeddedHost(path, options, start_timeout_seconds)
    return LocalStore(host, Settings((), timeout_seconds, in_flight_max))


def _connected_to(host: EmbeddedHost, settings: Settings) -> Settings:
    return attrs.evolve(settings, endpoints=(host.endpoint,), local=Connector(host._attached()))


class _OwnerWithHost(DriverOwner):
    """Starts the host before the first connection, because its port is unknown until then."""

    def __init__(self, host: EmbeddedHost, settings: Settings) -> None:
        super().__init__(settings)
        self._host = host
        self._check_due = 0.0
        self._at_exit: weakref.finalize[..., _OwnerWithHost] | None = None
        self.is_async = False

    @property
    def fast_path(self) -> FastPath | None:
        current = self._current
        return None if current is None or current[0].has_lost_descriptors() else self._fast_path

    @fast_path.setter
    def fast_path(self, fast_path: FastPath | None) -> None:
        self._fast_path = fast_path

    def current(self) -> tuple[BlockingDriver, Router]:
        current = self._current
        if current is not None and current[0].has_lost_descriptors() and self._pid == os.getpid():
            self._check_due = 0.0
            current[0].call(lambda: None)  # Entering the driver ends it, so that a new one replaces it.
        if time.monotonic() >= self._check_due:
            self.notice_fork()
            with deferring_warnings(), self._lock:
                if not self.is_closed:
                    self._start_or_check()
        return super().current()

    def current_for_local_reads(self) -> tuple[BlockingDriver, Router]:
        try:
            return self.current()
        except HostFailed:
            return super().current()

    def notice_fork(self) -> None:
        if self._pid != os.getpid():
            self._check_due = 0.0  # The child may close its descriptors before its first call.
        super().notice_fork()

    def _start_or_check(self) -> None:
        if self.is_async:
            raise RuntimeError("this store was opened with `async with`: use the router that it returned")
        if self._at_exit is None:
            # Reset the handle, because an exception or a fork may have interrupted an earlier attempt to start it.
            self._host.close()
            # Avoid ``start``, which would check the host from a background thread. Router calls check the host instead,
            # so that a forking server has no extra thread.
            self._host._attach(is_checked=False).release_at_exit(release)
            self.settings = _connected_to(self._host, self.settings)
            # Close the host at exit. Unlike an atexit handler, this finalizer is sure to run after the router's own
            # finalizer, which needs the host.
            # It refers to this owner weakly, so that a dropped store releases its session and connection. Python 3.15
            # clears a weak reference without a callback only after the finalizers of a cycle.
            self._at_exit = weakref.finalize(self, _close_host_at_exit, weakref.ref(self, lambda _: None))
        else:
            self._host.check()
            if self.settings.endpoints != (self._host.endpoint,):  # The host has restarted while it had no users.
                self.settings = _connected_to(self._host, self.settings)
        self._check_due = time.monotonic() + CHECK_SECONDS

    def close(self) -> None:
        try:
            super().close()
        finally:
            self._close_host()

    def _close_host(self) -> None:
        at_exit, self._at_exit, self._check_due = self._at_exit, None, 0.0
        if at_exit is not None:
            at_exit.detach()
        self._host.close()


def _close_host_at_exit(reference: weakref.ref[_OwnerWithHost]) -> None:
    if (owner := reference()) is not None:  # A dropped store keeps its host running.
        owner._close_host()


class LocalStore(BlockingRouter):
    """The result of ``open_local``: a blocking router. ``async with`` on it returns an asynchronous router."""

    _opened: _OwnerWithHost

    def __init__(self, host: EmbeddedHost, settings: Settings) -> None:
        opened = _OwnerWithHost(host, settings)
        super().__init__(opened, opened.current)
        self.host: Final = host
        self._exit_stack = AsyncExitStack()

    def start(self) -> Self:
        """Start the host now instead of at the first call, so that errors appear when the application starts."""
        refuse_await("start")
        self._opened.current()
        return self

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *exception: Any) -> None:
        self.host._explain(exception[1])
        self.close()

    async def __aenter__(self) -> Router:
        from shardraft_router.shared_router import LoopDrivers, SharedRouter  # A blocking program never needs anyio.

        settings = self._opened.settings
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(self.host)
            self._opened.is_async = True
            opening = SharedRouter(LoopDrivers(_connected_to(self.host, settings)))
            router = await stack.enter_async_context(opening)
            self._exit_stack = stack.pop_all()
        return router

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._exit_stack.__aexit__(kind, error, trace)

    def __repr__(self) -> str:
        return f"<LocalStore in {self.host.path}{', closed' if self._opened.is_closed else ''}>"
