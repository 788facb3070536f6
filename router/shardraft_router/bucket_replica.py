"""An in-memory replica with a bucket's keys and values."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Generic, Self, overload

from shardraft_router.bucket_values import BucketEncoding, BucketReading, Value
from shardraft_router.core.arguments import Default, Duration
from shardraft_router.replica import Replica
from shardraft_router.runtime.wrong_client import async_only
from shardraft_router.values import ReadPolicy


@async_only
class BucketReplica(Generic[Value]):
    """A ``Replica`` with a bucket's keys and values. Each read decodes its values, so callers may modify them."""

    def __init__(self, raw: Replica, encoding: BucketEncoding[Value]) -> None:
        self._raw = raw
        self._encoding = encoding

    def __repr__(self) -> str:
        return repr(self._raw)

    async def open(self) -> Self:
        """Load the keys and return this replica. ``async with`` calls this, and ``aclose`` at its end."""
        await self._raw.open()
        return self

    async def aclose(self) -> None:
        """Stop following the keys and free the memory. It may be called more than once."""
        await self._raw.aclose()

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    @property
    def age_seconds(self) -> float | None:
        """See ``Replica.age_seconds``."""
        return self._raw.age_seconds

    @property
    def size_bytes(self) -> int:
        """See ``Replica.size_bytes``."""
        return self._raw.size_bytes

    @property
    def version(self) -> int:
        """See ``Replica.version``."""
        return self._raw.version

    async def wait_for_change(self, since: int | None = None, *, timeout_seconds: Duration | None = None) -> bool:
        """See ``Replica.wait_for_change``."""
        return await self._raw.wait_for_change(since, timeout_seconds=timeout_seconds)

    @overload
    async def get(
        self, key: str, policy: ReadPolicy | None = ..., *, default: None = ..., timeout_seconds: Duration | None = ...
    ) -> Value | None: ...

    @overload
    async def get(
        self, key: str, policy: ReadPolicy | None = ..., *, default: Default, timeout_seconds: Duration | None = ...
    ) -> Value | Default: ...

    async def get(
        self,
        key: str,
        policy: ReadPolicy | None = None,
        *,
        default: object = None,
        timeout_seconds: Duration | None = None,
    ) -> object:
        """The value of ``key``, or ``default`` if it is absent. ``policy`` defaults to that of the replica."""
        raw_key = self._encoding.raw_key(key)
        raw = await self._raw.get(raw_key, policy, timeout_seconds=timeout_seconds)
        return default if raw is None else self._encoding.decode(raw_key, raw)

    async def read(
        self, key: str, policy: ReadPolicy | None = None, *, timeout_seconds: Duration | None = None
    ) -> BucketReading[Value]:
        """The value of ``key`` with its revision."""
        raw_key = self._encoding.raw_key(key)
        raw = await self._raw.read(raw_key, policy, timeout_seconds=timeout_seconds)
        return self._encoding.reading(raw_key, raw)

    async def get_many(
        self, keys: Iterable[str], policy: ReadPolicy | None = None, *, timeout_seconds: Duration | None = None
    ) -> dict[str, Value]:
        """The values of those ``keys`` that exist."""
        found = await self._raw.get_many(self._encoding.raw_keys(keys), policy, timeout_seconds=timeout_seconds)
        return self._encoding.decode_many(found)

    async def get_all(
        self, policy: ReadPolicy | None = None, *, timeout_seconds: Duration | None = None
    ) -> dict[str, Value]:
        """All keys of the replica with their values, in no particular order."""
        return self._encoding.decode_many(await self._raw.get_all(policy, timeout_seconds=timeout_seconds))

    async def scan(
        self,
        *,
        prefix: str = "",
        start: str | None = None,
        end: str | None = None,
        limit: int | None = None,
        reverse: bool = False,
        policy: ReadPolicy | None = None,
        timeout_seconds: Duration | None = None,
    ) -> list[tuple[str, Value]]:
        """Return ``(key, value)`` pairs in order. ``prefix`` defaults to that of the replica. See ``Replica.scan``."""
        keys = self._encoding.replica_selection(prefix, start, end)
        found = await self._raw.scan(
            **keys, limit=limit, reverse=reverse, policy=policy, timeout_seconds=timeout_seconds
        )
        return list(map(self._encoding.pair, found))
