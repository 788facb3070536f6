"""An in-memory replica of a prefix (docs/replicas.md)."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from copy import copy
from typing import TYPE_CHECKING, Final, Self

from shardraft.errors import InvalidArgument, Unreachable
from shardraft.requests import Consistency
from shardraft_router.core.freshness import Demand, Freshness
from shardraft_router.core.keys import Key, encode_key, encode_keys
from shardraft_router.core.watches.local_replica import REPLICA_AGE_US_MIN, LocalReplica, ReplicaOptions
from shardraft_router.readings import Reading, age_since, direct_reading, direct_value, read_locally
from shardraft_router.runtime.dispatcher import now_us
from shardraft_router.values import Bounded, ReadPolicy, consistency_of

if TYPE_CHECKING:
    from shardraft_router.router import Router
    from shardraft_router.runtime.driver import Driver

_YIELD_SECONDS: Final = 0.001


class Replica:
    """The keys under a prefix, kept in memory: ``async with router.open_replica("flags/") as flags``.

    Reads give the same guarantees as the router's. Those that cannot be answered from memory are sent to the cluster.
    A read from memory is not a checkpoint: it does not normally let other tasks run.
    """

    _driver: Driver

    def __init__(
        self,
        router: Router,
        prefix: Key,
        policy: ReadPolicy | None,
        age_seconds_max: float,
        bytes_max: int,
        timeout_seconds: float | None,
    ) -> None:
        self._prefix = encode_key(prefix, "prefix")
        self._policy = Bounded(age_seconds_max) if policy is None else policy
        self._age_us_max = _age_to_maintain(age_seconds_max, self._policy)
        if type(bytes_max) is not int or bytes_max < 1:
            raise InvalidArgument(f"bytes_max must be a positive int, not {bytes_max!r}")
        self._router = router
        self._bytes_max = bytes_max
        self._timeout_seconds = timeout_seconds
        self._local: LocalReplica | None = None

    def __repr__(self) -> str:
        return f"<Replica of {self._prefix!r}>"

    async def open(self) -> Self:
        """Load the keys and return this replica. ``async with`` calls this, and ``aclose`` at its end."""
        if self._local is not None and not self._local.is_closed:
            raise RuntimeError(f"{self._local.label} is already open")
        local = self._start(self._router)
        try:
            if not await self._driver.wait_until(self._changed, now_us() + local.options.open_timeout_us):
                raise _open_timeout(local) from local.load_error
            self._check_open()
        except BaseException:
            local.close()
            raise
        return self

    def _start(self, router: Router) -> LocalReplica:
        """Start loading in the background."""
        driver = router._driver
        timeout_us = max(1, driver.begin(self._timeout_seconds) - now_us())
        key_bytes_max = driver.limits.key_bytes_max
        if len(self._prefix) > key_bytes_max:
            raise InvalidArgument(f"a prefix can be at most {key_bytes_max} bytes long, not {len(self._prefix)}")
        changed, closed = driver.signal(), driver.signal()

        def on_change() -> None:
            changed.set()
            if local.is_closed:
                closed.set()
            if local.error is not None:
                driver.log(logging.ERROR, "%s has stopped: %s", local.label, local.error)

        freshness = consistency_of(self._policy, driver.core)
        options = ReplicaOptions(self._prefix, freshness, self._age_us_max, self._bytes_max, timeout_us)
        local = driver.core.open_replica(options, on_change)
        self._router, self._driver, self._changed, self._local = router, driver, changed, local
        driver.run_until(closed, 0)
        driver.dispatcher.flush_soon()
        return local

    async def aclose(self) -> None:
        """Stop following the keys and free the memory. It may be called more than once."""
        if self._local is not None:
            self._local.close()

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    @property
    def age_seconds(self) -> float | None:
        """An upper bound on the age of all keys in memory; None if there is no proof, or the replica is not open."""
        return None if self._local is None else age_since(self._local.as_of_us)

    @property
    def size_bytes(self) -> int:
        """The estimated memory use that counts towards ``bytes_max``."""
        return 0 if self._local is None else self._local.store.size_bytes

    async def get(
        self, key: Key, policy: ReadPolicy | None = None, *, timeout_seconds: float | None = None
    ) -> bytes | None:
        """The value of ``key``, or None if it is absent. ``policy`` defaults to that of the replica."""
        if type(key) is not bytes:
            key = encode_key(key)
        if policy is None and (value := direct_value(self._local, key)) is not False:
            return value
        return (await self.read(key, policy, timeout_seconds=timeout_seconds)).value

    async def read(
        self, key: Key, policy: ReadPolicy | None = None, *, timeout_seconds: float | None = None
    ) -> Reading:
        """The value of ``key`` with its revision and age. ``served_by`` is "local" if it came from memory."""
        key = encode_key(key)
        if policy is None and (reading := direct_reading(self._local, key, None)) is not None:
            return reading
        local, freshness = await self._begin(policy, timeout_seconds)
        reading = read_locally(local, key, freshness, now_us())
        if reading is None:
            reading = await self._router.read(key, policy or self._policy, timeout_seconds=timeout_seconds)
            local.host_answered(key, freshness, reading.applied_index)
        return reading

    async def get_many(
        self, keys: Iterable[Key], policy: ReadPolicy | None = None, *, timeout_seconds: float | None = None
    ) -> dict[bytes, bytes]:
        """The values of those ``keys`` that exist. They come either all from memory or all from the cluster."""
        wanted = encode_keys(keys)
        local, freshness = await self._begin(policy, timeout_seconds)
        values, now = local.store.values, now_us()
        if all(local.shard_for(key, freshness, now) for key in wanted):
            return {key: values[key] for key in wanted if key in values}
        return await self._router.get_many(wanted, policy or self._policy, timeout_seconds=timeout_seconds)

    async def get_all(
        self, policy: ReadPolicy | None = None, *, timeout_seconds: float | None = None
    ) -> dict[bytes, bytes]:
        """All keys under the prefix with their values, as a new dictionary in no particular order."""
        local, freshness = await self._begin(policy, timeout_seconds)
        now = now_us()
        if local.is_loaded and all(local.satisfies(shard, freshness, now) for shard in local.shards.values()):
            return dict(local.store.values)
        async with self._router.scan(
            prefix=self._prefix, ordered=False, policy=policy or self._policy, timeout_seconds=timeout_seconds
        ) as scan:
            return {key: value async for key, value in scan}

    async def _begin(self, policy: ReadPolicy | None, timeout_seconds: float | None) -> tuple[LocalReplica, Freshness]:
        local = self._check_open()
        self._driver.begin(timeout_seconds)
        if local.is_starved(now_us()):  # Otherwise a task that reads in a loop would never see a change.
            await self._driver.sleep(_YIELD_SECONDS)
            local = self._check_open()
        return local, consistency_of(self._policy if policy is None else policy, self._driver.core)

    def _check_open(self) -> LocalReplica:
        local = self._local
        if local is None:
            raise RuntimeError(f"the replica of {self._prefix!r} is not open: use a with statement or call open()")
        if local.error is not None:
            raise copy(local.error)  # Raising one instance again and again would grow its traceback.
        if local.is_closed:
            raise RuntimeError(f"{local.label} is closed")
        return local


def _age_to_maintain(age_seconds_max: float, policy: ReadPolicy) -> int:
    """Return the age bound that the replica must maintain, in microseconds.

    This is the lower of ``age_seconds_max`` and the default policy's bound. A lower bound makes the replica poll more
    often.
    """
    demands = [consistency_of(each) for each in (Bounded(age_seconds_max), policy)]
    age_us = min(each.age_us_max for each in demands if isinstance(each, Demand) and each.age_us_max is not None)
    if age_us < REPLICA_AGE_US_MIN:
        raise InvalidArgument(
            f"a replica's age_seconds_max must be at least {REPLICA_AGE_US_MIN / 1e6:g}, not {age_us / 1e6:g}: "
            "use router.read for fresher reads"
        )
    return age_us


def _open_timeout(local: LocalReplica) -> Unreachable:
    message = f"timed out loading {local.label}"
    if local.load_error is None:
        return Unreachable(f"{message}: raise timeout_seconds", applied="no")
    message += f": {local.load_error.__cause__ or local.load_error}"
    if local.shards and local.options.policy is not Consistency.STALE:
        message += "; pass policy=Stale() to open it without a quorum"
    return Unreachable(message, applied="no")
