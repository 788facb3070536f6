"""The lock handlers. A lock is acquired, renewed and released by separate requests, at any gateway.

These are the same locks as those of ``Router.lock``. A holder is identified by its fencing number, and must renew the
lock itself.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from shardraft.errors import Conflict, InvalidArgument, LeaseLost, LockHeld
from shardraft.gateway.exchange import HttpRequest, HttpResponse, Problem, json_response
from shardraft.gateway.timeouts import within_timeout
from shardraft.reporting import text_field
from shardraft.requests.locks import renewal_marker_of
from shardraft_router import Delete, Keep, Put
from shardraft_router.lock import Lease, acquire_repeatably, renew_detached

_RENEW_AFTER_TTL_SHARE: Final = 0.01
"""The fraction of its TTL that acquiring a lock may take before the gateway renews the lock for the caller.

After a shorter wait, nearly the whole TTL is left, so a renewal would only cost a round trip.
"""
_NOT_HELD: Final = "the lock is not held under this fencing number: it has expired, or was released"


async def acquire_lock(request: HttpRequest) -> HttpResponse:
    """Acquire a lock. A caller that disconnects while it waits leaves the queue; with an id, after five seconds."""
    with within_timeout(request):
        return await _acquire(request)


async def _acquire(request: HttpRequest) -> HttpResponse:
    arguments, router, timeout = request.arguments, request.router, request.timeout_seconds
    ttl, wait = arguments.get("ttl", 10), arguments.get("wait", 0)
    lease = router.lock(
        request.key, name=arguments.get("holder", b""), ttl_seconds=ttl, wait_seconds=wait, timeout_seconds=timeout
    )
    if "id" in arguments:
        return json_response({"fencing": await _acquire_with_id(lease, arguments["id"]), "ttl_seconds": ttl})
    started = time.monotonic()
    try:
        key, fencing = await lease.acquire_detached()
    except LockHeld as error:
        raise Problem(409, "lock_held", str(error)) from None
    if wait and time.monotonic() - started > ttl * _RENEW_AFTER_TTL_SHARE:
        # Renew the lock so that the caller gets the full TTL: a waiter's last renewal may be a third of the TTL ago.
        return await _renew(request, key, fencing, ttl)
    return json_response({"fencing": fencing, "ttl_seconds": ttl})


async def _acquire_with_id(lease: Lease, acquisition_id: bytes) -> int:
    try:
        return await acquire_repeatably(lease, acquisition_id)
    except LockHeld as error:
        raise Problem(409, "lock_held", str(error)) from None
    except LeaseLost as error:
        raise Problem(409, "lease_lost", f"{error}; acquire the lock with a new id") from None


async def renew_lock(request: HttpRequest) -> HttpResponse:
    key = await _key_of_holder(request, request.key)
    return await _renew(request, key, request.arguments["fencing"], request.arguments["ttl"])


async def _renew(request: HttpRequest, key: bytes, fencing: int, ttl: float) -> HttpResponse:
    lease = request.router.lock(request.key, ttl_seconds=ttl, timeout_seconds=request.timeout_seconds)
    try:
        await renew_detached(lease, key, fencing)
    except Conflict:
        raise Problem(409, "lease_lost", _NOT_HELD) from None
    return json_response({"fencing": fencing, "ttl_seconds": ttl})


async def release_lock(request: HttpRequest) -> HttpResponse:
    key = await _key_of_holder(request, request.key)
    fencing, revision = request.arguments["fencing"], None
    with suppress(Conflict):  # The key has expired meanwhile.
        # With the condition, the router marks the delete as a release, which an overloaded host does not refuse.
        if (marker := renewal_marker_of(key)) is None:
            revision = await request.router.delete(key, if_revision=fencing, timeout_seconds=request.timeout_seconds)
        else:
            deletes = [Delete(key, if_revision=fencing), Delete(marker)]
            revision = (await request.router.batch(deletes, timeout_seconds=request.timeout_seconds))[0]
    return json_response({"deleted": revision is not None, "revision": revision})


async def get_lock(request: HttpRequest) -> HttpResponse:
    queue = await request.router.contenders(request.key, client_names=False, timeout_seconds=request.timeout_seconds)
    if not queue:
        raise Problem(404, "not_found", "nobody holds this lock")
    return json_response(
        {**text_field("holder", queue[0].name), "fencing": queue[0].fencing, "waiting": len(queue) - 1}
    )


async def write_guarded(request: HttpRequest, write: Put | Delete, *conditions: Keep) -> int:
    return (await apply_batch(request, [*conditions, write]))[-1]


async def apply_batch(request: HttpRequest, writes: Sequence[Put | Delete | Keep]) -> tuple[int, ...]:
    """Apply ``writes`` atomically. If the request names a lock, it must be held under the given fencing number."""
    lock, fencing = request.arguments.get("lock"), request.arguments.get("fencing")
    if lock is None and fencing is None:
        return await request.router.batch(writes, timeout_seconds=request.timeout_seconds)
    if lock is None or fencing is None:
        raise InvalidArgument("the parameters lock and fencing must be given together")
    key = await _key_of_holder(request, lock)
    try:
        guard = Keep(key, if_revision=fencing)
        return (await request.router.batch([guard, *writes], timeout_seconds=request.timeout_seconds))[1:]
    except Conflict:
        # Find out which condition failed. This raises ``lease_lost`` if the lock is no longer held. Otherwise the
        # conflict came from the condition of one of the writes.
        await _key_of_holder(request, lock)
        raise


async def _key_of_holder(request: HttpRequest, lock: bytes) -> bytes:
    lease = request.router.lock(lock, timeout_seconds=request.timeout_seconds)
    key = await lease.find_detached(request.arguments["fencing"])
    if key is None:
        raise Problem(409, "lease_lost", _NOT_HELD)
    return key
