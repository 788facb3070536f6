"""``Router.children``: one level of keys, from short scans that each start behind the last subtree."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from shardraft.errors import InvalidArgument
from shardraft.shards.keyspace import prefix_range
from shardraft_router.core.arguments import Duration
from shardraft_router.core.watches.positions import seal, unseal
from shardraft_router.values import LINEARIZABLE_BY_KEY, Linearizable, ReadPolicy

if TYPE_CHECKING:
    from shardraft_router.router import Router

KEYS_PER_CHILD: Final = 32
"""A scan reads this many keys for each child that the previous scan found.

Reading a smaller subtree is cheaper than the round trip that would skip it. So scans grow quickly in a flat directory,
and stay short among large subtrees.
"""
SCAN_KEYS_MAX: Final = 4096
"""The most keys of one scan, and so the most that are read of any subtree."""
_CURSOR: Final = b"l"


async def list_children(
    router: Router,
    prefix: bytes,
    separator: bytes,
    after: bytes | None,
    limit: int | None,
    policy: ReadPolicy,
    timeout_seconds: Duration | None,
) -> list[bytes]:
    """See ``Router.children``."""
    if not separator:
        raise InvalidArgument("the separator must not be empty")
    # A directory is not its own child, or a program that walks the tree would never end.
    own_key = prefix if prefix.endswith(separator) else None
    start = prefix if after is None else _start_after(after, prefix, separator)
    children: list[bytes] = []
    expected = 1
    policy = LINEARIZABLE_BY_KEY if isinstance(policy, Linearizable) else policy
    while start is not None:
        listed, keys_read = len(children), 0
        keys_max = min(SCAN_KEYS_MAX, KEYS_PER_CHILD * (expected if limit is None else min(expected, limit - listed)))
        async with router.scan(
            prefix=prefix, start=start, limit=keys_max, keys_only=True, policy=policy, timeout_seconds=timeout_seconds
        ) as scan:
            scan._continues = after is not None or bool(children)
            async for key, _ in scan:
                keys_read += 1
                child = _subtree_of(key, prefix, separator) or key
                if child != own_key and (not children or child != children[-1]):
                    children.append(child)
                    if len(children) == limit:
                        return children
        if keys_read < keys_max or limit == 0:
            break
        start, expected = _start_after(children[-1], prefix, separator), len(children) - listed
    return children


def _subtree_of(key: bytes, prefix: bytes, separator: bytes) -> bytes | None:
    """Return ``key`` up to and including the first separator after ``prefix``, or None if there is none."""
    at = key.find(separator, len(prefix))
    return None if at < 0 else key[: at + len(separator)]


def _start_after(key: bytes, prefix: bytes, separator: bytes) -> bytes | None:
    """Return the lowest key whose child sorts after ``key``, or None if there can be no such key."""
    subtree = _subtree_of(key, prefix, separator) if key.startswith(prefix) else None
    return key + b"\0" if subtree is None else prefix_range(subtree).end or None


def cursor_after_child(child: bytes) -> str:
    """Return a cursor that is safe in URLs, for the page that follows ``child``."""
    return seal(_CURSOR, child)


def child_of_cursor(cursor: str, prefix: bytes) -> bytes:
    """Decode the result of ``cursor_after_child``. Raises ``InvalidArgument``."""
    child = unseal(_CURSOR, cursor, "the cursor of a list of children")
    if not child.startswith(prefix):
        raise InvalidArgument("the cursor is from a list of other keys")
    return child
