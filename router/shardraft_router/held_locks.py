"""Lists the locks that are held, by scanning for the keys of their claims (docs/protocol/locks.md)."""

from __future__ import annotations

import re
from collections import Counter
from typing import Final

import attrs

from shardraft.errors import PermissionDenied
from shardraft.requests.locks import CLAIM_ID_BYTES, HOLDER_NAME_BYTES_MAX
from shardraft.shards.internal_keys import CLAIM_KEYS
from shardraft.shards.keyspace import LOCKS, Partitioning
from shardraft_router.core.locks.queries import Contender
from shardraft_router.core.scans.cursors import ScanItem
from shardraft_router.router import Router
from shardraft_router.runtime.claim_clients import with_client_names

_ONLY_A_TAG: Final = re.compile(rb"\A\{([^{}]+)\}\Z")


@attrs.frozen(slots=True)
class HeldLock:
    """A lock with its holder, the remaining TTL of the holder's claim, and the number of waiters."""

    name: bytes
    holder: Contender
    ttl_seconds: float | None
    waiting: int


async def held_locks(
    router: Router, prefix: bytes, locks_max: int, claims_max: int | None = None, timeout_seconds: float | None = None
) -> tuple[list[HeldLock], bool]:
    """Return the locks whose names begin with ``prefix``, sorted by name, and whether the list is complete.

    Each scan ends after ``claims_max`` claims. With range partitioning, it also passes all ordinary keys before them.
    """
    locks, is_complete = await _scan(router, prefix, claims_max, timeout_seconds)
    if prefix or not is_complete:
        try:
            # A name without a tag is stored in braces.
            untagged, has_all = await _scan(router, b"{" + prefix, claims_max, timeout_seconds)
        except PermissionDenied:  # The certificate is limited to a key prefix that excludes the names in braces.
            untagged, has_all = {}, False
        locks |= untagged
        is_complete &= has_all
    names = sorted(name for name in locks if name.startswith(prefix))
    listed, driver = [locks[name] for name in names[:locks_max]], router._driver
    holders = await with_client_names(driver, [each.holder for each in listed], driver.begin(timeout_seconds))
    listed = [attrs.evolve(lock, holder=holder) for lock, holder in zip(listed, holders, strict=True)]
    return listed, is_complete and len(names) <= locks_max


async def _scan(
    router: Router, prefix: bytes, claims_max: int | None, timeout_seconds: float | None
) -> tuple[dict[bytes, HeldLock], bool]:
    driver = router._driver
    await driver.await_map(driver.begin(timeout_seconds))
    assert driver.core.shard_map is not None
    partitioning = driver.core.shard_map.partitioning
    is_hashed = partitioning is Partitioning.HASH
    holders: dict[bytes, ScanItem] = {}
    claims: Counter[bytes] = Counter()
    count, is_complete = 0, True
    # With range partitioning the scan passes ordinary keys, whose values may be large.
    async with router.scan(
        prefix=LOCKS + prefix if is_hashed else prefix,
        keys_only=not is_hashed,
        whole=False,
        timeout_seconds=timeout_seconds,
    ) as scan:
        async for item in scan.items():
            match = CLAIM_KEYS[partitioning].fullmatch(item.key)
            if match is None:
                continue
            if count == claims_max:
                # Omit a lock whose queue may continue. Otherwise a waiter could be shown as its holder.
                holders = {
                    name: each for name, each in holders.items() if not item.key.startswith(each.key[:-CLAIM_ID_BYTES])
                }
                is_complete = False
                break
            name = _ONLY_A_TAG.sub(rb"\1", match[1])
            claims[name] += 1
            if name not in holders or item.revision < holders[name].revision:
                holders[name] = attrs.evolve(item, value=item.value[:HOLDER_NAME_BYTES_MAX])
            count += 1
    unread = [] if is_hashed else [each.key for each in holders.values()]
    values = await router.get_many(unread, whole=False, timeout_seconds=timeout_seconds)
    locks = {}
    for name, claim in holders.items():
        holder = Contender(values.get(claim.key, claim.value)[:HOLDER_NAME_BYTES_MAX], claim.revision, claim.key)
        locks[name] = HeldLock(name, holder, claim.ttl_seconds, claims[name] - 1)
    return locks, is_complete
