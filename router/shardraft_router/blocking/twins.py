"""Blocking wrappers ("twins") of the async classes, which supply their signatures, docstrings and logic."""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from functools import wraps
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Final,
    Generic,
    Literal,
    NoReturn,
    ParamSpec,
    Self,
    TypeVar,
    overload,
)

import shardraft_router as original
from shardraft.platform.processes import after_fork_in_child
from shardraft.tunnel.headers import GivenHeaders, find_headers
from shardraft_router import environment
from shardraft_router.blocking import fast_calls, fast_transactions
from shardraft_router.blocking.bucket import (
    BlockingItems,
    Bucket,
    BucketTransaction,
    check_plain_function,
    check_plain_result,
)
from shardraft_router.blocking.driver import BlockingDriver
from shardraft_router.blocking.fast_path import FastPath
from shardraft_router.blocking.replica import Replica
from shardraft_router.blocking.signals import SIGNALS
from shardraft_router.bucket_values import JSON, BucketEncoding, Codec, Value
from shardraft_router.core.keys import Key, encode_key
from shardraft_router.core.limits import STATE_BYTES_MAX
from shardraft_router.endpoints import Certificates, find_credentials
from shardraft_router.runtime.driver import Settings
from shardraft_router.runtime.waiting import Signal
from shardraft_router.transaction import foreign_bucket, not_a_bucket
from shardraft_router.wrong_client import blocking_only, refuse_await

if TYPE_CHECKING:
    from shardraft_router.blocking.admin import BlockingAdmin
    from shardraft_router.blocking.machine import BlockingMachine
    from shardraft_router.machine import State

Inner = TypeVar("Inner")
Result = TypeVar("Result")
Arguments = ParamSpec("Arguments")

_PLAIN: Final = (bytes, str, dict, list, tuple)
_PLAIN_TYPES: Final = frozenset((*_PLAIN, int))


def open_router(
    endpoints: str | Sequence[str] | None = None,
    *,
    timeout_seconds: float = 10.0,
    in_flight_max: int = 4096,
    zone: str | None = None,
    certificates: Certificates = None,
    tunnel_headers: GivenHeaders = None,
) -> BlockingRouter:
    """Open a router for all threads of this process and its forks. Arguments as in ``shardraft_router.open_router``.

    It does not connect before the first call, so it may be a module global. It is closed by ``with``, by ``close``, or
    when the program exits.
    """
    refuse_await("open_router")
    credentials, found = find_credentials(certificates), environment.initial_endpoints(endpoints)
    headers = find_headers(tunnel_headers)
    opened = _Opened(Settings(found, timeout_seconds, in_flight_max, zone, credentials=credentials, headers=headers))
    if endpoints is None:
        environment.track(opened, certificates)
    return BlockingRouter(opened, opened.current)


class _Opened:
    """Owns a blocking router's driver, and replaces it after a fork or a fault, with new connections and a new session.

    If parent and child shared a session, shards would mistake one's writes for retries of the other's, and drop them.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.preferred: str | None = None
        self.is_closed = False
        self.fast_path: FastPath | None = None
        """The fast path of the latest driver. It declines all calls once that driver is closed or inherited."""
        self._pid = os.getpid()
        self._lock = threading.RLock()
        self._current: tuple[BlockingDriver, original.Router] | None = None
        _OPENED.add(self)

    def current(self) -> tuple[BlockingDriver, original.Router]:
        current = self._current
        if current is not None and self._pid == os.getpid() and not (self.is_closed or current[0].dispatcher.closed):
            return current
        self.notice_fork()  # A server that forks in C may not run Python's fork hooks.
        with self._lock:
            if self.is_closed:
                raise RuntimeError("the Router is closed")
            if self._current is None or self._current[0].dispatcher.closed:
                self.settings = environment.with_endpoints(self.settings)
                driver = BlockingDriver(self.settings)
                self._current, self.fast_path = (driver, original.Router(driver)), driver.fast_path
                if self.preferred is not None:
                    self._current[1].prefer(self.preferred)
                weakref.finalize(self, _close_if_unused, driver)
            return self._current

    def current_for_local_reads(self) -> tuple[BlockingDriver, original.Router]:
        """Like ``current``, but for reads from memory.

        The embedded store overrides this, so that such reads keep working after its host has failed.
        """
        return self.current()

    def close(self) -> None:
        self.notice_fork()
        with self._lock:
            self.is_closed = True
        if self._current is not None:
            driver = self._current[0]
            driver.run(driver.close)

    def reset(self, settings: Settings) -> None:
        self.notice_fork()
        with self._lock:
            previous, self._current, self.settings, self.preferred = self._current, None, settings, None
        if previous is not None:
            previous[0].run(previous[0].close)

    def notice_fork(self) -> None:
        if self._pid != os.getpid():
            inherited, self._current, self._lock, self._pid = self._current, None, threading.RLock(), os.getpid()
            if inherited is not None:
                inherited[0].disown()


def _close_if_unused(driver: BlockingDriver) -> None:
    if driver.pid == os.getpid() and not driver.dispatcher.closed and not driver.is_in_use:
        if SIGNALS.held_by_caller:
            # The router was garbage-collected during another router's call, where waiting is not allowed.
            driver.disown()
        else:
            driver.run(driver.close)


def _after_fork() -> None:
    for opened in list(_OPENED):
        opened.notice_fork()


_OPENED: Final[weakref.WeakSet[_Opened]] = weakref.WeakSet()
after_fork_in_child(_after_fork)


class _Twin(Generic[Inner]):
    """The base class of blocking wrappers. ``find`` returns the driver and the wrapped async object."""

    def __init__(self, opened: _Opened, find: Callable[[], tuple[BlockingDriver, Inner]]) -> None:
        self._opened = opened
        self._find = find

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of a closed router>" if self._opened.is_closed else repr(self._find()[1])

    def __reduce__(self) -> NoReturn:
        raise TypeError("a router cannot be sent to another process: make it a global of a module, or open one there")


def _blocking(
    method: Callable[Concatenate[Any, Arguments], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[Any, Arguments], Result]:
    """Return a blocking wrapper for an async method."""

    @wraps(method)
    def twin(self: _Twin[Any], /, *arguments: Any, **named: Any) -> Result:
        refuse_await(method.__name__)
        driver, inner = self._find()
        if not named and _PLAIN_TYPES.issuperset(map(type, arguments)):
            return driver.run(method, inner, *arguments)
        return driver.run(
            method, inner, *map(_evaluated, arguments), **{name: _evaluated(named[name]) for name in named}
        )

    return twin


def _evaluated(argument: Any) -> Any:
    """Evaluate a lazy iterable or mapping before the call enters the driver, and rebind a causal policy.

    A generator or a database query runs the program's code, which may use the router, so it must not run inside a call.
    """
    if isinstance(argument, _ForkingCausal):
        argument.follow()
    if isinstance(argument, _PLAIN) or not isinstance(argument, Iterable) or isinstance(argument, Sequence):
        return argument
    if isinstance(argument, Mapping):
        return dict(argument)
    return list(argument)


def _locked(method: Callable[Concatenate[Any, Arguments], Result]) -> Callable[Concatenate[Any, Arguments], Result]:
    """Return a wrapper that runs a plain method under the driver's mutex, because it uses state that threads share."""

    @wraps(method)
    def twin(self: _Twin[Any], /, *arguments: Any, **named: Any) -> Result:
        driver, inner = self._find()
        return driver.call(method, inner, *arguments, **named)

    return twin


def _buffering(method: Callable[Concatenate[Any, Arguments], None]) -> Callable[Concatenate[Any, Arguments], None]:
    """Like ``_locked``, for a method that changes only its transaction's workspace.

    While the fast path is open, no other thread is in the driver, so the method skips the mutex, which would close it.
    """

    @wraps(method)
    def twin(self: _Twin[Any], /, *arguments: Any, **named: Any) -> None:
        driver, inner = self._find()
        if driver.fast_path.is_active:
            method(inner, *arguments, **named)
        else:
            driver.call(method, inner, *arguments, **named)

    return twin


def _wrapping_result(
    kind: Callable[[_Opened, Callable[[], tuple[BlockingDriver, Inner]]], Result],
    method: Callable[Concatenate[Any, Arguments], Inner],
) -> Callable[Concatenate[Any, Arguments], Result]:
    """Wrap a plain method that returns an async object, so that it returns the blocking wrapper ``kind``."""

    @wraps(method)
    def twin(self: _Twin[Any], /, *arguments: Any, **named: Any) -> Result:
        refuse_await(method.__name__)
        driver, inner = self._find()
        made = driver.call(method, inner, *arguments, **{name: _evaluated(named[name]) for name in named})
        return kind(self._opened, lambda: (driver, made))

    return twin


class _Stream(_Twin[Any], Generic[Result]):
    """The blocking wrapper of an async iterator that is also a context manager."""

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
        """End the iteration and drop prefetched items. It may be called more than once."""
        driver, inner = self._find()
        driver.finish(lambda: None, inner.aclose)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


@blocking_only
class BlockingScan(_Stream[tuple[bytes, bytes]]):
    """Keys and values, page by page: ``for key, value in router.scan(...)``. See ``shardraft_router.Scan``."""

    def __init__(self, opened: _Opened, find: Callable[[], tuple[BlockingDriver, original.Scan]]) -> None:
        super().__init__(opened, find)
        self._scan = find()[1]  # A call of ``find`` for each row would double its cost.

    def __next__(self) -> tuple[bytes, bytes]:
        for row in self._scan._rows:  # Neither rows that are already fetched nor the end of the scan need the driver.
            return row[0], row[1]
        if self._scan._closed:
            raise StopIteration
        return super().__next__()

    @property
    def age_seconds(self) -> float | None:
        """An upper bound on the age of everything read so far; None before the first page, or if unknown."""
        return self._scan.age_seconds

    def items(self) -> Iterator[original.ScanItem]:
        """Iterate over ``ScanItem`` objects, which also have the revision and remaining TTL."""
        driver, scan = self._find()
        items = scan.items()
        return BlockingItems(iter(_Stream[original.ScanItem](self._opened, lambda: (driver, items)).__next__, None))


@blocking_only
class BlockingWatch(_Stream[original.Change]):
    """``with router.watch(...) as changes``, then ``for change in changes``. See ``shardraft_router.Watch``.

    The router's background thread keeps it up to date. Any thread may close it, which ends the loop.
    """

    _ended: Signal | None = None

    next = _blocking(original.Watch.next)
    take = _locked(original.Watch.take)

    @property
    def token(self) -> str:
        """A token that resumes the watch after the last change that was yielded or taken."""
        driver, watch = self._find()
        return driver.call(lambda: str(watch.token))

    def __enter__(self) -> Self:
        driver, watch = self._find()

        async def enter() -> None:
            await watch.__aenter__()
            self._ended = driver.signal()
            driver.run_until(self._ended, 0)

        _enter(driver, enter, self.close)
        return self

    def close(self) -> None:
        driver, watch = self._find()

        def close() -> None:
            watch._close()
            if self._ended is not None:
                self._ended.set()

        async def close_now() -> None:
            close()

        driver.finish(lambda: None if watch._is_closed else driver.call_soon(close), close_now)


def _enter(driver: BlockingDriver, enter: Callable[[], Coroutine[Any, Any, object]], undo: Callable[[], None]) -> None:
    """Run ``enter``, and call ``undo`` if it succeeded but the call still raises.

    A deferred signal handler may raise as the call leaves the driver, and Python then does not call ``__exit__``.
    """
    entered = []

    async def enter_and_record() -> None:
        entered.append(await enter())

    try:
        driver.run(enter_and_record)
    except BaseException:
        if entered:
            undo()
        raise


class BlockingTransaction(_Twin[original.Transaction]):
    """One attempt of ``transact``. See ``shardraft_router.Transaction``."""

    @fast_calls.twin_of(original.Transaction.get)
    def get(self, key: Key) -> bytes | None:
        return self.get_many((key,)).get(encode_key(key))

    @fast_calls.twin_of(original.Transaction.get_many)
    def get_many(self, keys: Iterable[Key]) -> dict[bytes, bytes]:
        return fast_transactions.get_many(*self._find(), keys)

    put = _buffering(original.Transaction.put)
    delete = _buffering(original.Transaction.delete)

    def scan(
        self,
        *,
        prefix: Key = b"",
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> list[tuple[bytes, bytes]]:
        """Return the keys and values of a range as a list. See ``shardraft_router.Transaction.scan``."""
        driver, inner = self._find()

        async def read() -> list[tuple[bytes, bytes]]:
            return await inner.scan(prefix=prefix, start=start, end=end, limit=limit, reverse=reverse)

        return driver.run(read)

    def bucket(self, other: Bucket[Value]) -> BucketTransaction[Value]:
        """Return this transaction with the keys and values of ``other``, a bucket of the same router."""
        given: object = other
        if not isinstance(given, Bucket):
            raise not_a_bucket(other)
        self._find()[1]._check_open()
        if other._router._opened is not self._opened:
            raise foreign_bucket(other)
        return BucketTransaction(self, other._encoding)


def _transact(
    twin: _Twin[Any], function: Callable[[BlockingTransaction], Result], timeout_seconds: float | None
) -> Result:
    check_plain_function(function)
    driver, inner = twin._find()

    def call(transaction: original.Transaction) -> Result:
        return check_plain_result(function(BlockingTransaction(twin._opened, lambda: (driver, transaction))))

    if isinstance(inner, original.Router) and driver.fast_path.is_open():
        return fast_transactions.transact(driver, call, timeout_seconds)

    async def attempt(transaction: original.Transaction) -> Result:
        return driver.outside(call, transaction)

    result: Result = driver.run(inner.transact, attempt, timeout_seconds=timeout_seconds)
    return result


@blocking_only
class BlockingLease(_Twin[original.Lease]):
    """A lock, held with ``with router.lock(...) as lease``. See ``shardraft_router.Lease``.

    A background thread renews it. If the lease is lost, the body is not interrupted, but ``check``, every call of the
    router and leaving the body raise ``LeaseLost``. A forked child does not hold the lock, and leaving the body there
    releases nothing.
    """

    put = _blocking(original.Lease.put)
    batch = _blocking(original.Lease.batch)
    acquire_detached = _blocking(original.Lease.acquire_detached)
    find_detached = _blocking(original.Lease.find_detached)

    @property
    def fencing(self) -> int:
        """A number that grows with each holder of this lock."""
        return self._find()[1].fencing

    @property
    def key(self) -> bytes:
        """The key that represents this holder in the lock's queue."""
        return self._find()[1].key

    @property
    def seconds_left(self) -> float:
        """How long the lock is guaranteed to stay held even if no renewal succeeds; 0 once it is lost."""
        return self._find()[1].seconds_left

    def check(self) -> None:
        """Raise ``LeaseLost`` unless the lock is held now. This sends no request."""
        self._find()[1].check()

    def transact(
        self, function: Callable[[BlockingTransaction], Result], *, timeout_seconds: float | None = None
    ) -> Result:
        """Like ``Router.transact``, but raises ``LeaseLost`` instead of committing once another client has the lock."""
        refuse_await("transact")
        return _transact(self, function, timeout_seconds)

    def acquire(self) -> Self:
        """Wait for the lock, and return this lease. See ``shardraft_router.Lease.acquire``."""
        refuse_await("acquire")
        driver, lease = self._find()
        _enter(driver, lease.acquire, self.release)
        return self

    def release(self) -> None:
        """Release the lock, from any thread. Raises ``LeaseLost`` if it was lost before. A second call does nothing."""
        refuse_await("release")
        driver, lease = self._find()
        driver.finish(lease._release_soon, lease.release)

    def __enter__(self) -> Self:
        driver, lease = self._find()
        _enter(driver, lease.__aenter__, lambda: self.__exit__(None, None, None))
        return self

    def __exit__(self, kind: Any, error: Any, trace: Any) -> None:
        driver, lease = self._find()
        driver.finish(lease._release_soon, lease.__aexit__, kind, error, trace)


@blocking_only
class BlockingRegistration(_Twin[original.Registration]):
    """A self-renewing key: ``with router.register(key, value)``. See ``shardraft_router.Registration``."""

    @property
    def is_registered(self) -> bool:
        """Whether the last renewal found the key, and its TTL has not run out since. This sends no request."""
        return self._find()[1].is_registered

    def start(self) -> Self:
        """Write the key, replacing any value, and return this registration.

        The key is renewed until the registration or the router is closed.
        """
        refuse_await("start")
        driver, registration = self._find()
        _enter(driver, registration.start, self.close)
        return self

    def close(self) -> None:
        """Stop renewing and delete the key. In an outage it is left to expire. It may be called more than once."""
        driver, registration = self._find()
        driver.finish(registration._close_soon, registration.aclose)

    __enter__ = start

    def __exit__(self, *_: object) -> None:
        self.close()


class _ForkingCausal(original.Causal):
    """A causal policy that switches to the router's new core after a fork or an internal error.

    It carries over its causal token, so reads still see everything that it had seen.
    """

    def __init__(self, opened: _Opened, token: str | bytes | None) -> None:
        super().__init__(opened.current()[0].core, token)
        self._opened, self._settings = opened, opened.settings

    def follow(self) -> None:
        if not self._opened.is_closed and (core := self._opened.current()[0].core) is not self._core:
            # Drop the token if the pytest fixture has reset the router, because the token belongs to the old cluster.
            moved = original.Causal(core, super().token if self._settings is self._opened.settings else None)
            self._demand, self._core, self._settings = moved._demand, core, self._opened.settings

    @property
    def token(self) -> str:
        self.follow()
        return super().token

    def token_for(self, *keys: Key) -> str:
        self.follow()
        return super().token_for(*keys)


def _replica_twin(opened: _Opened, find: Callable[[], tuple[BlockingDriver, original.Replica]]) -> Replica:
    return Replica(find()[1], opened.current_for_local_reads, _evaluated)


@blocking_only
class BlockingRouter(_Twin[original.Router]):
    """A blocking client that any thread may use, also after a fork. See ``shardraft_router.Router``.

    An exception that interrupts a call (Ctrl-C, a time limit) cancels only that call.
    """

    get = fast_calls.get
    read = fast_calls.read
    put = fast_calls.put
    delete = fast_calls.delete
    keep = _blocking(original.Router.keep)
    put_many = _blocking(original.Router.put_many)
    batch = _blocking(original.Router.batch)
    scan = _wrapping_result(BlockingScan, original.Router.scan)
    scan_page = _blocking(original.Router.scan_page)
    count = _blocking(original.Router.count)
    delete_prefix = _blocking(original.Router.delete_prefix)
    delete_many = _blocking(original.Router.delete_many)
    add = fast_calls.add
    watch = _wrapping_result(BlockingWatch, original.Router.watch)
    follow = _wrapping_result(BlockingWatch, original.Router.follow)
    open_replica = _wrapping_result(_replica_twin, original.Router.open_replica)
    lock = _wrapping_result(BlockingLease, original.Router.lock)
    election = _wrapping_result(BlockingLease, original.Router.election)
    register = _wrapping_result(BlockingRegistration, original.Router.register)
    contenders = _blocking(original.Router.contenders)
    status_of = _blocking(original.Router.status_of)
    status = _blocking(original.Router.status)
    value_bytes_max = _blocking(original.Router.value_bytes_max)
    learners = _blocking(original.Router.learners)

    if TYPE_CHECKING:  # Repeat the overloads here, because a decorator does not preserve them.

        @overload
        def get_many(
            self,
            keys: Iterable[Key],
            policy: original.ReadPolicy = ...,
            *,
            revisions: Literal[False] = ...,
            timeout_seconds: float | None = ...,
        ) -> dict[bytes, bytes]: ...

        @overload
        def get_many(
            self,
            keys: Iterable[Key],
            policy: original.ReadPolicy = ...,
            *,
            revisions: Literal[True],
            timeout_seconds: float | None = ...,
        ) -> dict[bytes, original.Item]: ...

        def get_many(self, *arguments: Any, **named: Any) -> Any: ...

    else:
        get_many = _blocking(original.Router.get_many)

    @overload
    def bucket(self, prefix: Key) -> Bucket[Any]: ...

    @overload
    def bucket(self, prefix: Key, codec: Codec[Value]) -> Bucket[Value]: ...

    def bucket(self, prefix: Key, codec: Codec[Any] = JSON) -> Bucket[Any]:
        """A view of the keys under ``prefix``, with text keys and values that ``codec`` encodes. Nothing is sent."""
        return Bucket(self, BucketEncoding(prefix, codec))

    def transact(
        self, function: Callable[[BlockingTransaction], Result], *, timeout_seconds: float | None = None
    ) -> Result:
        """Run ``function(transaction)``, again on each conflict. See ``shardraft_router.Router.transact``."""
        refuse_await("transact")
        return _transact(self, function, timeout_seconds)

    def machine(
        self,
        name: str | bytes,
        cls: type[State],
        *,
        state_bytes_max: int = STATE_BYTES_MAX,
        repair: bool = False,
        timeout_seconds: float | None = None,
    ) -> BlockingMachine[State]:
        """Replicate an instance of ``cls``. See ``shardraft_router.Router.machine``."""
        from shardraft_router.blocking.machine import BlockingMachine

        driver = self._find()[0]
        machine = driver.call(lambda: original.Machine(driver, name, cls, state_bytes_max, repair, timeout_seconds))
        return BlockingMachine(self._opened, lambda: (driver, machine))

    def causal(self, token: str | bytes | None = None) -> original.Causal:
        """A read policy that sees this router's own writes. See ``shardraft_router.Router.causal``."""
        return _ForkingCausal(self._opened, token)

    def prefer(self, endpoint: str | None) -> None:
        """Send reads that need no leader to the learner or host at "HOST:PORT", and to others only if it fails."""
        driver, router = self._find()
        driver.call(router.prefer, endpoint)
        self._opened.preferred = endpoint

    @property
    def admin(self) -> BlockingAdmin:
        """Administrative operations on the cluster."""
        from shardraft_router.blocking.admin import BlockingAdmin

        def find() -> tuple[BlockingDriver, original.Admin]:
            driver, router = self._find()
            return driver, router.admin

        return BlockingAdmin(self._opened, find)

    @property
    def writes_retried(self) -> int:
        """The number of times that this router has resent a write operation, in this process."""
        return self._find()[1].writes_retried

    def close(self) -> None:
        """Close the connections of this process. Calls in flight fail, and so do later ones."""
        refuse_await("close")
        self._opened.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        closed = ", closed" if self._opened.is_closed else ""
        return f"<blocking Router for {','.join(self._opened.settings.endpoints)}{closed}>"
