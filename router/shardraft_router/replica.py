"""An in-memory replica of a prefix (docs/integrations/replicas.md)."""

from __future__ import annotations

import logging
import os
import weakref
from collections.abc import Iterable
from copy import copy
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self, overload

from shardraft.errors import InvalidArgument, Unreachable
from shardraft.requests import Consistency
from shardraft_router.arguments import path_of
from shardraft_router.core.arguments import Default, Duration, plain
from shardraft_router.core.freshness import Demand, Freshness
from shardraft_router.core.keys import Key, encode_key, encode_keys, encode_range
from shardraft_router.core.limits import check_scan
from shardraft_router.core.scans.cursors import wanted_range
from shardraft_router.core.watches.local_replica import REPLICA_AGE_US_MIN, LocalReplica, ReplicaOptions
from shardraft_router.core.watches.replica_store import ReplicaStore
from shardraft_router.readings import SERVED_LOCALLY, Reading, age_since, direct_reading, direct_value, read_locally
from shardraft_router.runtime.broadcast import Broadcast, wait_deadline_us
from shardraft_router.runtime.dispatcher import now_us
from shardraft_router.runtime.process_exit import unless_finalizing
from shardraft_router.runtime.replica_cache import CachedState, CacheFile
from shardraft_router.runtime.replica_saver import ReplicaSaver
from shardraft_router.runtime.wrong_client import async_only
from shardraft_router.values import Bounded, ReadPolicy, consistency_of

if TYPE_CHECKING:
    from shardraft_router.router import Router
    from shardraft_router.runtime.driver import Driver

_YIELD_SECONDS: Final = 0.001
_YIELD_INTERVAL_US: Final = 20_000
"""How often reads of cached state let other tasks run, so that a task that reads in a loop cannot prevent loading."""
ANSWER_WAIT_US: Final = 1_000_000
"""How long a replica waits for any host to answer before it uses cached state."""


@async_only
class Replica:
    """The keys under a prefix, kept in memory: ``async with router.open_replica("{flags}/") as flags``.

    Reads give the same guarantees as the router's. Those that cannot be answered from memory are sent to the cluster.
    A read from memory is not a checkpoint: it does not normally let other tasks run. The data in memory never returns
    to an older state. The replica answers from memory:

    - with ``Stale()``, always, except just after a fork;
    - with ``Bounded(seconds)``, if its ``age_seconds`` is at most ``seconds``;
    - with ``router.causal()`` or ``AtLeast(token)``, once it has received the writes that the token stands for. The
      former also accounts for earlier reads from the router's in-memory replicas;
    - with ``Linearizable()`` or ``Bounded(0)``, never.

    Unless it was opened with ``whole=False``, no state in memory has half of a transaction. While a transaction stays
    half written, the replica keeps its last whole state, whose age grows.

    In a healthy cluster, the age stays below ``age_seconds_max``, which must be at least 0.1. For that, an idle replica
    receives three to six small messages per ``age_seconds_max``, and at least one per second, from the nearest learners
    or voters. It sends a request for each message only if those hosts are distant, or for ten seconds after a causal
    read could not be answered from memory. Each further shard that it follows also causes messages between the hosts.

    An empty prefix means all keys. If they outgrow ``bytes_max``, the replica logs an error and frees its memory. While
    it reloads its keys, it can briefly need twice ``bytes_max``. It closes when its router is closed, or when it is
    garbage-collected.

    If the router's certificate is reissued without a grant for the prefix, reads raise ``PermissionDenied``. The
    replica loads its keys again when the grant is back.

    After a fork, the child's blocking replica reads from the cluster until it has loaded its own copy. If no host
    answers within a second, a ``Stale()`` replica serves the data that it inherited, as it would that of a cache file.
    """

    _driver: Driver
    _local: LocalReplica | None = None

    def __init__(
        self,
        router: Router,
        prefix: Key,
        policy: ReadPolicy | None,
        age_seconds_max: Duration,
        bytes_max: int,
        timeout_seconds: Duration | None,
        cache_file: str | os.PathLike[str] | None = None,
        *,
        is_whole: bool = True,
    ) -> None:
        self._is_whole = is_whole
        self._prefix = encode_key(prefix, "prefix")
        self._policy = Bounded(age_seconds_max) if policy is None else policy
        self._age_us_max = _age_to_maintain(age_seconds_max, self._policy)
        bytes_max = plain(bytes_max)
        if type(bytes_max) is not int or bytes_max < 1:
            raise InvalidArgument(f"bytes_max must be a positive int, not {bytes_max!r}")
        self._router = router
        self._bytes_max = bytes_max
        self._timeout_seconds = timeout_seconds
        self._cache_path = None if cache_file is None else Path(path_of(cache_file, "cache_file")).absolute()
        self._local = None
        self._saver: ReplicaSaver | None = None
        self._cached: CachedState | None = None
        """The state for ``Stale()`` reads until ``_local`` is loaded: from the file, or from before a fork."""
        self._inherited: CachedState | None = None
        """The state from before a fork. It becomes ``_cached`` if no host answers by ``_answer_due_us``."""
        self._answer_due_us = self._yield_due_us = self._version = 0

    @unless_finalizing
    def __del__(self) -> None:
        if self._local is not None and not self._local.is_closed:
            self._driver.call_soon(self._local.close)

    def __repr__(self) -> str:
        return f"<Replica of {self._prefix!r}>"

    async def open(self) -> Self:
        """Load the keys and return this replica. ``async with`` calls this, and ``aclose`` at its end.

        It raises ``DeadlineExceeded`` after ``timeout_seconds``. In an outage, a ``Stale()`` replica waits for a quorum
        for half a second, and then loads from any host or learner. A replica with ``Bounded(300)`` waits for the
        leaders for two seconds, or half of a shorter ``timeout_seconds``. It then loads from a host that can prove that
        its data is at most 300 s old. A host renews its proof only while it serves reads or watches, so one that was
        unused before the outage may be unable to prove that bound.

        With the data of ``cache_file``, the replica answers only ``Stale()`` reads, its ``age_seconds`` is None, and
        its reads do not advance a causal token. It discards that data if the hosts belong to another cluster. It saves
        the file when it opens and closes, when the process exits, and at most once per second after changes. The file
        is replaced atomically and has mode 0600. Several processes of the same user can share it. The replica warns:

        - and continues, if the file cannot be saved;
        - and ignores the file, if it is damaged, belongs to another user, is writable by others, exceeds ``bytes_max``,
          or is for another prefix or other endpoints;
        - and runs without a cache file, if the file is neither empty nor a cache. Such a file is never changed.
        """
        if self._local is not None and not self._local.is_closed:
            raise RuntimeError(f"{self._local.label} is already open")
        cached = await self._read_cache_file(self._router._driver)
        if self._local is not None and not self._local.is_closed:
            raise RuntimeError(f"{self._local.label} was opened by another caller")
        local = self._start(self._router)
        try:
            await self._load(local, cached)
            if self._saver is not None and local.is_loaded:
                await self._saver.save()
            self._check_open()
        except BaseException:
            local.close()
            raise
        return self

    async def _load(self, local: LocalReplica, cached: CachedState | None) -> None:
        """Wait for the first load, or fall back on the cache file."""
        driver, deadline_us = self._driver, now_us() + local.options.open_timeout_us
        if cached is not None and local.options.policy is Consistency.STALE:
            answer_due_us = min(deadline_us, self._answer_due_us)
            if await driver.wait_until(self._changed, answer_due_us):
                return
            if local.shards and await driver.wait_until(self._changed, deadline_us):
                return
            if local.is_loaded or local.is_closed:
                return
            self._cached, local.is_opening = cached, False
            self._drop_foreign_state()
            if self._cached is not None:
                driver.log(logging.WARNING, "%s serves its cache file until it can load from a host", local.label)
                return
        if not await driver.wait_until(self._changed, deadline_us):
            raise _open_timeout(local, has_cache=cached is not None) from local.load_error

    async def _read_cache_file(self, driver: Driver) -> CachedState | None:
        if self._cache_path is None:
            return None
        file = CacheFile(self._cache_path, self._prefix, driver.endpoints)
        try:
            cached = await driver.run_blocking(partial(file.load, self._bytes_max))
        except (OSError, ValueError) as error:
            driver.warn(f"the replica of {self._prefix!r} ignores its cache file {str(file.path)!r}: {error}")
            return None
        return cached if isinstance(cached, CachedState) else None

    def _restart(self, router: Router) -> None:
        """Start again on a new driver, as after a fork. The previous state is kept in case no host answers."""
        local, state = self._local, self._cached or self._inherited
        # An odd version means that another thread was changing the state at the fork.
        if local is not None and local.is_loaded and not local.version & 1:
            store = local.store
            state = CachedState.copy_of(self._driver.core, store.values, local.shards.values(), store.size_bytes)
        if self._start(router).options.policy is Consistency.STALE:
            self._inherited = state

    def _updated(self, local: LocalReplica) -> None:
        if self._local in (local, None):
            self._inherited = None
            self._drop_foreign_state()
            if local.is_loaded or local.is_closed:
                self._cached = None
            self._version += local.is_loaded

    def _drop_foreign_state(self) -> None:
        if self._cached is not None and self._cached.is_foreign_to(self._driver.core):
            self._cached = None
            self._driver.warn(f"the replica of {self._prefix!r} dropped its cached state, which is of another cluster")
            if self._saver is not None:
                self._saver.discard()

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
                until = "" if local.is_closed else " until the router has another certificate"
                driver.log(logging.ERROR, "%s has stopped%s: %s", local.label, until, local.error)

        freshness = consistency_of(self._policy, driver.core)
        options = ReplicaOptions(self._prefix, freshness, self._age_us_max, self._bytes_max, timeout_us, self._is_whole)
        local = driver.core.open_replica(options, on_change)
        self._router, self._driver, self._changed, self._local = router, driver, changed, local
        self._cached = self._inherited = self._saver = None
        self._answer_due_us, self._updates = now_us() + ANSWER_WAIT_US, Broadcast(driver)
        if self._cache_path is not None:
            self._saver = ReplicaSaver(driver, local, CacheFile(self._cache_path, self._prefix, driver.endpoints))
        local.on_update = partial(_handle_update, weakref.ref(self), local, self._saver, self._updates)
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
        local, cached = self._local, self._cached
        return 0 if local is None else (cached or local.store).size_bytes

    @property
    def version(self) -> int:
        """A number that grows whenever the keys in memory change. Pass it to ``wait_for_change``."""
        return self._version

    async def wait_for_change(self, since: int | None = None, *, timeout_seconds: Duration | None = None) -> bool:
        """Wait until the keys in memory change. Returns False after ``timeout_seconds``; None waits without a limit.

        With ``since``, an earlier ``version``, it returns at once if they have changed since then. It also returns
        False if the replica is closed meanwhile, and raises ``RuntimeError`` if it is closed already. A ``since`` above
        the current version raises ``InvalidArgument``.
        """
        since = plain(since)
        if since is not None and type(since) is not int:
            raise TypeError(f"since must be a replica's version, not {since!r}: pass a timeout as timeout_seconds")
        local, deadline_us = self._check_open(), wait_deadline_us(timeout_seconds)
        if since is not None and since > self._version:
            raise InvalidArgument(
                f"since is above the replica's version, {self._version}: pass a timeout as timeout_seconds"
            )
        seen, updates = self._version if since is None else since, self._updates
        while self._version == seen and not local.is_closed and local.error is None:
            await updates.wait(deadline_us)
            if now_us() >= deadline_us:
                break
        if local.error is not None:
            raise copy(local.error)
        return self._version != seen

    @overload
    async def get(
        self, key: Key, policy: ReadPolicy | None = ..., *, default: None = ..., timeout_seconds: Duration | None = ...
    ) -> bytes | None: ...

    @overload
    async def get(
        self, key: Key, policy: ReadPolicy | None = ..., *, default: Default, timeout_seconds: Duration | None = ...
    ) -> bytes | Default: ...

    async def get(
        self,
        key: Key,
        policy: ReadPolicy | None = None,
        *,
        default: object = None,
        timeout_seconds: Duration | None = None,
    ) -> object:
        """The value of ``key``, or ``default`` if it is absent. ``policy`` defaults to that of the replica.

        The second argument is the policy, unlike in a dictionary. The call is fastest without a policy.
        """
        if policy is not None or (value := direct_value(self._local, key)) is False:
            try:
                value = (await self.read(key, policy, timeout_seconds=timeout_seconds)).value
            except TypeError:
                refuse_default_as_policy(policy)
                raise
        return default if value is None else value

    async def read(
        self, key: Key, policy: ReadPolicy | None = None, *, timeout_seconds: Duration | None = None
    ) -> Reading:
        """The value of ``key`` with its revision and age. ``served_by`` is "local" if it came from memory.

        Such a reading has no TTL. To get the remaining TTL, use ``Router.read``.
        """
        key = encode_key(key)
        if policy is None and (reading := direct_reading(self._local, key, None)) is not None:
            return reading
        local, freshness = await self._begin(policy, timeout_seconds)
        if (cached := self._cached_for(local, freshness, [key])) is not None:
            return Reading(cached.values.get(key), cached.revisions.get(key), 0, None, SERVED_LOCALLY, 0, None, key)
        reading = read_locally(local, key, freshness, now_us())
        if reading is None:
            reading = await self._router.read(key, policy or self._policy, timeout_seconds=timeout_seconds)
            local.host_answered(key, freshness, reading.applied_index)
        return reading

    async def get_many(
        self, keys: Iterable[Key], policy: ReadPolicy | None = None, *, timeout_seconds: Duration | None = None
    ) -> dict[bytes, bytes]:
        """The values of those ``keys`` that exist. They come either all from memory or all from the cluster."""
        wanted = encode_keys(keys)
        local, freshness = await self._begin(policy, timeout_seconds)
        cached = self._cached_for(local, freshness, wanted)
        values, now = (cached or local.store).values, now_us()
        if cached is not None or all(local.shard_for(key, freshness, now) for key in wanted):
            return {key: values[key] for key in wanted if key in values}
        return await self._router.get_many(
            wanted, policy or self._policy, whole=self._is_whole, timeout_seconds=timeout_seconds
        )

    async def get_all(
        self, policy: ReadPolicy | None = None, *, timeout_seconds: Duration | None = None
    ) -> dict[bytes, bytes]:
        """All keys under the prefix with their values, as a new dictionary in no particular order."""
        if (state := await self._state_for(policy, timeout_seconds)) is not None:
            return dict(state.values)
        async with self._router.scan(
            prefix=self._prefix,
            ordered=False,
            policy=policy or self._policy,
            whole=self._is_whole,
            timeout_seconds=timeout_seconds,
        ) as scan:
            return {key: value async for key, value in scan}

    async def scan(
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
        """Return up to ``limit`` keys that begin with ``prefix`` and are in [``start``, ``end``), with their values.

        The list is sorted by key. An empty ``prefix`` stands for that of the replica; for any other prefix outside it,
        the cluster is asked. The first scan sorts the replica's keys. Later scans cost only as much as their results,
        unless more than 4,096 keys have appeared or disappeared since the previous one.
        """
        prefix, start, end = encode_range(prefix, start, end)
        prefix, limit = prefix or self._prefix, check_scan(prefix, start, end, limit)
        state = await self._state_for(policy, timeout_seconds)
        if state is not None and prefix.startswith(self._prefix):
            keys = state.order.select(state.values, wanted_range(prefix, start, end), limit, bool(reverse))
            return [(key, state.values[key]) for key in keys]
        async with self._router.scan(
            prefix=prefix, start=start, end=end, limit=limit, reverse=reverse, policy=policy or self._policy,
            whole=self._is_whole, timeout_seconds=timeout_seconds,
        ) as scan:  # fmt: skip
            return [pair async for pair in scan]

    async def _state_for(
        self, policy: ReadPolicy | None, timeout_seconds: Duration | None
    ) -> ReplicaStore | CachedState | None:
        """Return the state in memory if all of its keys satisfy ``policy``."""
        local, freshness = await self._begin(policy, timeout_seconds)
        if (cached := self._cached_for(local, freshness, [])) is not None:
            return cached
        now = now_us()
        is_usable = local.is_loaded and all(local.satisfies(shard, freshness, now) for shard in local.shards.values())
        return local.store if is_usable else None

    async def _begin(
        self, policy: ReadPolicy | None, timeout_seconds: Duration | None
    ) -> tuple[LocalReplica, Freshness]:
        local = self._check_open()
        deadline_us = self._driver.begin(timeout_seconds)
        if local.is_starved(now_us()):  # Otherwise a task that reads in a loop would never see a change.
            self._driver.dispatcher.flush_soon()  # While polls stand, no timer flushes the core.
            await self._driver.sleep(_YIELD_SECONDS)
            local = self._check_open()
        freshness = consistency_of(self._policy if policy is None else policy, self._driver.core)
        if freshness is Consistency.STALE and not local.is_loaded:
            await self._prepare_cached_read(deadline_us)
            local = self._check_open()
        return local, freshness

    async def _prepare_cached_read(self, deadline_us: int) -> None:
        while self._inherited is not None:
            if now_us() >= (due_us := min(deadline_us, self._answer_due_us)):
                self._cached, self._inherited = self._inherited, None
            else:
                await self._updates.wait(due_us)
        if self._cached is not None and now_us() >= self._yield_due_us:
            self._yield_due_us = now_us() + _YIELD_INTERVAL_US
            await self._driver.sleep(_YIELD_SECONDS)
        self._drop_foreign_state()

    def _cached_for(self, local: LocalReplica, freshness: Freshness, keys: list[bytes]) -> CachedState | None:
        """Return the cached state if it may answer a read of ``keys``."""
        is_usable = self._cached is not None and freshness is Consistency.STALE and all(map(local.covers, keys))
        return self._cached if is_usable else None

    def _check_open(self) -> LocalReplica:
        local = self._local
        if local is None:
            raise RuntimeError(f"the replica of {self._prefix!r} is not open: use a with statement or call open()")
        if local.error is not None:
            raise copy(local.error)  # Raising one instance again and again would grow its traceback.
        if local.is_closed:
            raise RuntimeError(f"{local.label} is closed")
        return local


def _handle_update(
    reference: weakref.ref[Replica], local: LocalReplica, saver: ReplicaSaver | None, updates: Broadcast
) -> None:
    """Handle a change of ``local``. The reference is weak, so that a dropped replica is garbage-collected."""
    if (replica := reference()) is not None:
        replica._updated(local)
    if saver is not None and local.is_loaded:
        saver.changed()
    elif saver is not None and local.is_closed:
        saver.close()
    updates.notify()


def refuse_default_as_policy(policy: object) -> None:
    """Name the remedy if ``get`` was called like that of a dictionary, with a default as its second argument."""
    if policy is not None and not isinstance(policy, ReadPolicy):
        raise TypeError(
            f"a read policy is the second argument of get, not {type(policy).__name__}: pass a default as default=..."
        ) from None


def _age_to_maintain(age_seconds_max: Duration, policy: ReadPolicy) -> int:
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


def _open_timeout(local: LocalReplica, *, has_cache: bool) -> Unreachable:
    error = local.load_error
    message = f"timed out loading {local.label}: "
    message += "raise timeout_seconds" if error is None else str(error.__cause__ or error)
    if local.options.policy is not Consistency.STALE:
        if has_cache:
            message += "; pass policy=Stale() to open it from its cache_file"
        elif error is not None and local.shards:
            message += "; pass policy=Stale() to open it without a quorum"
    return Unreachable(message, applied="no")
