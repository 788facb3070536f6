"""A store for ``py-key-value``. It needs the extra ``key-value``."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from key_value.aio.stores.base import (
    BaseContextManagerStore,
    BaseDestroyCollectionStore,
    BaseDestroyStore,
    BaseEnumerateKeysStore,
    ManagedEntry,
)

from shardraft_router import TEXT, open_router
from shardraft_router.adapters.common import parse_url, segment


class ShardraftStore(BaseDestroyStore, BaseDestroyCollectionStore, BaseEnumerateKeysStore, BaseContextManagerStore):
    """``url`` is ``shardraft://HOSTS/NAMESPACE``, and ``options`` are those of ``open_router``.

    It connects on first use, so it may be a module global. ``destroy`` deletes only this namespace.
    """

    def __init__(self, url: str | None = None, *, default_collection: str | None = None, **options: Any) -> None:
        super().__init__(default_collection=default_collection, stable_api=True)
        endpoints, prefix = parse_url(url, "key-value")
        self._router = open_router(endpoints, **options)
        self._bucket = self._router.bucket(prefix, TEXT)

    async def _setup(self) -> None:
        self._exit_stack.push_async_callback(self._router.aclose)

    async def _get_managed_entry(self, *, collection: str, key: str) -> ManagedEntry | None:
        return self._load(await self._bucket.get(_name(collection, key)))

    async def _get_managed_entries(self, *, collection: str, keys: Sequence[str]) -> list[ManagedEntry | None]:
        names = [_name(collection, key) for key in keys]
        found = await self._bucket.get_many(names, whole=False)
        return [self._load(found.get(name)) for name in names]

    async def _put_managed_entry(self, *, collection: str, key: str, managed_entry: ManagedEntry) -> None:
        ttl = managed_entry.ttl
        await self._bucket.put(
            _name(collection, key),
            self._serialization_adapter.dump_json(managed_entry, key=key),
            ttl_seconds=None if ttl is None else max(ttl, 0.001),  # A very short TTL may have passed already.
        )

    async def _put_managed_entries(
        self,
        *,
        collection: str,
        keys: Sequence[str],
        managed_entries: Sequence[ManagedEntry],
        ttl: float | None,
        **_: Any,
    ) -> None:
        items = {
            _name(collection, key): self._serialization_adapter.dump_json(entry, key=key)
            for key, entry in zip(keys, managed_entries, strict=True)
        }
        await self._bucket.put_many(items, ttl_seconds=ttl)

    async def _delete_managed_entry(self, *, key: str, collection: str) -> bool:
        return await self._bucket.delete(_name(collection, key)) is not None

    async def _delete_managed_entries(self, *, keys: Sequence[str], collection: str) -> int:
        return await self._bucket.delete_many([_name(collection, key) for key in keys])

    async def _get_collection_keys(self, *, collection: str, limit: int | None = None) -> list[str]:
        # Read each original key from its value, because a long key is stored under its hash.
        entries = self._bucket.scan(prefix=_name(collection, ""), limit=limit, ordered=False, whole=False)
        return [json.loads(text)["key"] async for _, text in entries]

    async def _delete_collection(self, *, collection: str) -> bool:
        return await self._bucket.delete_prefix(_name(collection, "")) > 0

    async def _delete_store(self) -> bool:
        await self._bucket.delete_prefix("")
        return True

    def _load(self, text: str | None) -> ManagedEntry | None:
        return None if text is None else self._serialization_adapter.load_json(text)


def _name(collection: str, key: str) -> str:
    return f"{segment(collection)}/{segment(key)}"
