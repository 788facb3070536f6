"""Confines a caller with key prefixes to the locks whose names have those prefixes.

A lock's claims are ordinary keys, so whoever can reach them can read or break the lock. Comparing key prefixes is not
enough. The lock ``apple`` has its claims below ``.locks/{apple}/``, and so has the lock ``{apple}/close``.
The prefix ``app`` allows only the first.

See docs/http/access-tokens.md, "Grants".
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, TypeAlias

from shardraft.access.grants import Prefixes
from shardraft.errors import PermissionDenied
from shardraft.gateway.exchange import HttpRequest
from shardraft.requests.kinds import Right
from shardraft.requests.locks import CLAIM_ID_BYTES
from shardraft.shards.internal_keys import CLAIM_KEYS
from shardraft.shards.keyspace import LOCKS, Partitioning
from shardraft_router.admin import partitioning_of

Rule: TypeAlias = Callable[[Prefixes, bytes, Partitioning], bool]

_ANY_CLAIM_ID: Final = b"0" * CLAIM_ID_BYTES
_BEFORE_CLAIM_ID: Final = {Partitioning.HASH: b"/", Partitioning.RANGE: LOCKS}


def may_read_all(request: HttpRequest) -> bool:
    """Return whether no prefix limits what the caller may read."""
    return b"" in _prefixes_of(request, Right.READ)


def check_lock_names(request: HttpRequest, right: Right, names: Iterable[bytes]) -> None:
    """Raise ``PermissionDenied`` unless each lock name, or beginning of one, has a prefix of the caller."""
    prefixes = _prefixes_of(request, right)
    if not all(name.startswith(prefixes) for name in names):
        raise PermissionDenied(f"{_caller_name(request)} may not {right.value} locks outside its prefixes")


async def check_keys(request: HttpRequest, right: Right, keys: Iterable[bytes], rule: Rule) -> None:
    """Raise ``PermissionDenied`` unless ``rule`` allows the caller each of ``keys``."""
    prefixes = _prefixes_of(request, right)
    if b"" in prefixes:
        return
    for key in keys:
        is_allowed = rule(prefixes, key, Partitioning.HASH)
        # Few keys depend on the partitioning, so most requests do not wait for the shard map here.
        if is_allowed != rule(prefixes, key, Partitioning.RANGE):
            is_allowed = rule(prefixes, key, await partitioning_of(request.router.admin, request.timeout_seconds))
        if not is_allowed:
            raise PermissionDenied(
                f"{_caller_name(request)} may not {right.value} the keys of locks outside its prefixes: "
                "use /v1/locks for a lock, or a longer prefix for other keys"
            )


def may_access(prefixes: Prefixes, key: bytes, partitioning: Partitioning) -> bool:
    """Return whether ``key`` is a claim of an allowed lock, or an ordinary key with one of ``prefixes``."""
    # Hosts take any bytes for a claim's id, so a key with a malformed id would block the lock too.
    claim = CLAIM_KEYS[partitioning].fullmatch(key[:-CLAIM_ID_BYTES] + _ANY_CLAIM_ID) if LOCKS in key else None
    return key.startswith(prefixes) if claim is None else _may_use(prefixes, claim[1])


def may_list(prefixes: Prefixes, start: bytes, partitioning: Partitioning) -> bool:
    """Return whether all keys that begin with ``start`` are allowed, whichever locks exist."""
    names = start
    if partitioning is Partitioning.HASH and LOCKS.startswith(start[: len(LOCKS)]):
        names = start[len(LOCKS) :]
    if not names.startswith(prefixes):
        return False
    # The locks whose names begin with ``names`` are allowed. But ``start`` may also end within the claims of one lock
    # with a shorter name, as ``{shop}.`` does for the claim ``{shop}.locks/ID``.
    ending = _BEFORE_CLAIM_ID[partitioning] + _ANY_CLAIM_ID
    present = len(start) - start.rfind(ending[:1])
    claim = CLAIM_KEYS[partitioning].fullmatch(start + ending[present:])
    return claim is None or _may_use(prefixes, claim[1])


def _may_use(prefixes: Prefixes, lock: bytes) -> bool:
    """``lock`` is the name in a claim's key, which has braces around a name without a tag."""
    bare = lock[1:-1]
    has_bare_name = lock == b"{" + bare + b"}" and b"{" not in bare and b"}" not in bare
    return lock.startswith(prefixes) or (has_bare_name and bare.startswith(prefixes))


def _prefixes_of(request: HttpRequest, right: Right) -> Prefixes:
    return (b"",) if request.caller is None else request.caller.prefixes[right]


def _caller_name(request: HttpRequest) -> str:
    assert request.caller is not None, "nothing is denied to an anonymous caller"
    return request.caller.label
