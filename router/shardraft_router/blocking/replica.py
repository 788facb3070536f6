"""``Replica`` for blocking code."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, NoReturn, Self, overload

from shardraft_router import replica
from shardraft_router.blocking.resources import Entry, Resource
from shardraft_router.blocking.wrappers import enter_or_undo
from shardraft_router.core.arguments import Default, Duration
from shardraft_router.core.keys import Key, encode_key, encode_keys
from shardraft_router.readings import direct_reading, direct_value
from shardraft_router.runtime.driver import cannot_pickle
from shardraft_router.runtime.wrong_client import blocking_only, refuse_await
from shardraft_router.values import Causal, consistency_of

if TYPE_CHECKING:
    from shardraft_router import Reading, ReadPolicy, Router
    from shardraft_router.blocking.driver import BlockingDriver


@blocking_only
class Replica(Resource):
    """``with router.open_replica("{flags}/") as flags``, for any thread. See ``shardraft_router.Replica``.

    The router's background thread keeps it up to date. A forked process loads its own copy when it starts to read.
    """

    def __init__(
        self,
        inner: replica.Replica,
        current: Callable[[], tuple[BlockingDriver, Router]],
        rebind_policy: Callable[[ReadPolicy], object],
    ) -> None:
        self._inner = inner
        self._current = current
        self._rebind_policy = rebind_policy
        self._opened_with: BlockingDriver | None = None

    def __repr__(self) -> str:
        return repr(self._inner)

    def __reduce__(self) -> NoReturn:
        raise cannot_pickle("an in-memory replica")

    def open(self) -> Self:
        """Load the keys and return this replica. ``with`` calls this, and ``close`` at its end."""
        refuse_await("open")
        enter_or_undo(*self._entry(), self.close)
        return self

    def _entry(self) -> Entry:
        driver, router, inner = self._driver(), self._current()[1], self._inner

        async def load() -> None:
            before, inner._router, self._opened_with = inner._local, router, driver
            try:
                await inner.open()
            except BaseException:
                # Close the replica, unless this was a second ``open`` that failed because the replica is already open.
                if inner._local is not before or before is None:
                    self._close_soon()
                raise

        return driver, load

    def close(self) -> None:
        """Stop following the keys and free the memory. It may be called more than once."""
        try:
            if (driver := self._opened_with) is not None:
                driver.finish(lambda: None, self._inner.aclose)
        finally:
            self._close_soon()

    def _exit(self, *_: object) -> None:
        self.close()

    def _close_soon(self) -> None:
        driver, local = self._opened_with, self._inner._local
        if driver is not None and local is not None and not local.is_closed:
            driver.call_soon(local.close)
        self._opened_with = self._inner._local = None  # The replica can be opened again at once.

    def _driver(self, policy: ReadPolicy | None = None) -> BlockingDriver:
        """The router's current driver. After a fork that is a new one, and the replica is restarted on it."""
        driver, router = self._current()
        self._rebind_policy(policy or self._inner._policy)
        if self._opened_with is not driver:
            self._rebind_policy(self._inner._policy)
            driver.call(self._restart, driver, router)
        return driver

    def _restart(self, driver: BlockingDriver, router: Router) -> None:
        if self._opened_with not in (None, driver):
            self._inner._restart(router)
            self._opened_with = driver

    @property
    def age_seconds(self) -> float | None:
        """An upper bound on the age of all keys in memory; None if there is no proof, or the replica is not open."""
        return self._driver().call(lambda: self._inner.age_seconds)

    @property
    def size_bytes(self) -> int:
        """The estimated memory use that counts towards ``bytes_max``."""
        return self._inner.size_bytes

    @overload
    def get(
        self, key: Key, policy: ReadPolicy | None = ..., *, default: None = ..., timeout_seconds: Duration | None = ...
    ) -> bytes | None: ...

    @overload
    def get(
        self, key: Key, policy: ReadPolicy | None = ..., *, default: Default, timeout_seconds: Duration | None = ...
    ) -> bytes | Default: ...

    def get(
        self,
        key: Key,
        policy: ReadPolicy | None = None,
        *,
        default: object = None,
        timeout_seconds: Duration | None = None,
    ) -> object:
        """The value of ``key``, or ``default`` if it is absent. ``policy`` defaults to that of the replica."""
        if policy is not None or (value := direct_value(self._inner._local, key)) is False:
            try:
                value = self.read(key, policy, timeout_seconds=timeout_seconds).value
            except TypeError:
                replica.refuse_default_as_policy(policy)
                raise
        return default if value is None else value

    def read(self, key: Key, policy: ReadPolicy | None = None, *, timeout_seconds: Duration | None = None) -> Reading:
        """The value of ``key`` with its revision and age. ``served_by`` is "local" if it came from memory."""
        if type(key) is not bytes:
            key = encode_key(key)
        # Try to read without entering the driver, which costs far more than the read. A causal policy must enter the
        # driver, which rebinds the policy to the new core after a fork.
        if policy is None or not isinstance(policy, Causal):
            reading = direct_reading(self._inner._local, key, None if policy is None else consistency_of(policy))
            if reading is not None:
                return reading
        return self._driver(policy).run(self._inner.read, key, policy, timeout_seconds=timeout_seconds)

    def get_many(
        self, keys: Iterable[Key], policy: ReadPolicy | None = None, *, timeout_seconds: Duration | None = None
    ) -> dict[bytes, bytes]:
        """The values of those ``keys`` that exist. They come either all from memory or all from the cluster."""
        wanted = encode_keys(keys)  # A generator may use the router, so it must not run inside the driver.
        return self._driver(policy).run(self._inner.get_many, wanted, policy, timeout_seconds=timeout_seconds)

    def get_all(
        self, policy: ReadPolicy | None = None, *, timeout_seconds: Duration | None = None
    ) -> dict[bytes, bytes]:
        """All keys under the prefix with their values, as a new dictionary in no particular order."""
        return self._driver(policy).run(self._inner.get_all, policy, timeout_seconds=timeout_seconds)

    def scan(
        self,
        *,
        prefix: Key = b"",
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        reverse: bool = False,
        policy: ReadPolicy | None = None,
        timeout_seconds: Duration | None = None,
    ) -> list[tuple[bytes, bytes]]:
        """Return the keys and values of a prefix or range, in order. See ``shardraft_router.Replica.scan``."""
        return self._driver(policy).run(
            self._inner.scan, prefix=prefix, start=start, end=end, limit=limit, reverse=reverse, policy=policy,
            timeout_seconds=timeout_seconds,
        )  # fmt: skip

    @property
    def version(self) -> int:
        """A number that grows whenever the keys in memory change. Pass it to ``wait_for_change``."""
        return self._inner.version

    def wait_for_change(self, since: int | None = None, *, timeout_seconds: Duration | None = None) -> bool:
        """Wait until the keys in memory change. See ``shardraft_router.Replica.wait_for_change``."""
        refuse_await("wait_for_change")
        return self._driver().run(self._inner.wait_for_change, since, timeout_seconds=timeout_seconds)
