"""The list of held locks in the status page's JSON."""

from __future__ import annotations

from typing import Any, Final

from shardraft.reporting import text_field
from shardraft_router import Router
from shardraft_router.held_locks import HeldLock, held_locks

SCANNED_CLAIMS_MAX: Final = 4096
"""The maximum number of claims that one scan for locks reads.

With range partitioning, claims are stored among ordinary keys. Those do not count, or they would hide the locks.
"""
LOCKS_MAX: Final = 200
_TIMEOUT_SECONDS: Final = 4.0


async def list_locks(router: Router, prefix: bytes) -> dict[str, Any]:
    """The locks whose names begin with ``prefix``. ``is_complete`` is false if there may be more."""
    locks, is_complete = await held_locks(router, prefix, LOCKS_MAX, SCANNED_CLAIMS_MAX, _TIMEOUT_SECONDS)
    return {"locks": [_as_value(lock) for lock in locks], "is_complete": is_complete}


def _as_value(lock: HeldLock) -> dict[str, Any]:
    return {
        **text_field("name", lock.name),
        **text_field("holder", lock.holder.name),
        "client_name": lock.holder.client_name or None,
        "fencing": lock.holder.fencing,
        "ttl_seconds": lock.ttl_seconds,
        "waiting": lock.waiting,
    }
