"""Grants, and the one check of rights and keys that certificates and access tokens share (docs/deploy/tls.md)."""

from __future__ import annotations

import shlex
import unicodedata
from collections.abc import Collection, Iterable, Sequence
from functools import cached_property
from typing import Final, TypeAlias

import attrs

from shardraft.errors import InvalidArgument, PermissionDenied
from shardraft.reporting import shown
from shardraft.requests.kinds import Right
from shardraft.shards.keyspace import LOCKS, KeyRange, lock_key_heads, prefix_range

RIGHTS: Final = {
    "host": (Right.MAP, Right.PLAN, Right.VOTE),
    "learner": (Right.MAP, Right.FOLLOW),
    "read": (Right.MAP, Right.READ),
    "write": (Right.MAP, Right.READ, Right.WRITE),
    "admin": (Right.MAP, Right.READ, Right.WRITE, Right.PLAN, Right.ADMINISTER, Right.COPY),
}
CLIENT_ROLES: Final = ("read", "write", "admin")
"""Each includes the rights of those before it."""
GRANTS_MAX: Final = 32
"""The most grants of one certificate or access token. Each key of a batch may be compared with all of them."""
_LISTED_CHARS_MAX: Final = 300
"""The length at which a message abbreviates a list of grants. A host truncates an error at 1,024 characters."""
_KEY_CHARS_MAX: Final = 150
"""The same for a key."""

Keys: TypeAlias = bytes | KeyRange
"""One user key, or a range of user keys."""
Prefixes: TypeAlias = tuple[bytes, ...]


@attrs.frozen(slots=True)
class Grant:
    """A role, which is a key of ``RIGHTS``, on the keys and locks with ``prefix``. Only clients have a prefix."""

    role: str
    prefix: bytes = b""

    def __attrs_post_init__(self) -> None:
        if self.prefix and LOCKS.startswith(self.prefix):
            raise InvalidArgument(f"the prefix {self.prefix!r} would include the locks of all clients")

    @classmethod
    def parse(cls, text: str) -> Grant:
        """Parse a client's grant, ``ROLE`` or ``ROLE:PREFIX``. Raises ``InvalidArgument``."""
        role, colon, prefix = text.partition(":")
        if role not in CLIENT_ROLES:
            raise InvalidArgument("a grant must be read, write or admin, with an optional prefix, as in write:shop/")
        if colon and not prefix:  # An unset shell variable must not grant all keys.
            raise InvalidArgument(f"the grant {text} has an empty prefix; leave out the colon to allow all keys")
        return cls(role, prefix.encode(errors="surrogateescape"))

    @property
    def prefix_text(self) -> str:
        return self.prefix.decode(errors="surrogateescape")

    def __str__(self) -> str:
        return f"{self.role}:{self.prefix_text}" if self.prefix else self.role

    def printable(self) -> str:
        """Return the grant for a message or a terminal. A prefix may have any bytes."""
        return f"{self.role}:{shown(self.prefix)}" if self.prefix else self.role

    def includes(self, other: Grant) -> bool:
        return other.prefix.startswith(self.prefix) and set(RIGHTS[other.role]) <= set(RIGHTS[self.role])

    def check_excludes_other_locks(self) -> None:
        """Refuse a prefix that ends at the brace in which all locks' names are stored. A certificate may have one."""
        if self.prefix in (b"{", LOCKS + b"{"):
            raise InvalidArgument(f"the grant {self} would include the locks of all clients; use another prefix")


class Grantee:
    """The rights of a certificate or an access token."""

    grants: tuple[Grant, ...]

    @property
    def label(self) -> str:
        """How a denial names the certificate or access token."""
        raise NotImplementedError

    @property
    def role(self) -> str:
        """The highest role. It says nothing about keys, because each grant has its own prefix."""
        return highest_role(self.grants)

    @cached_property
    def prefixes(self) -> dict[Right, Prefixes]:
        """For each right, the prefixes of the grants that have it. The empty prefix stands for all keys."""
        found = {right: tuple([each.prefix for each in self.grants if right in RIGHTS[each.role]]) for right in Right}
        # A copy of a shard has the keys of all prefixes.
        return found | {Right.COPY: (b"",) if b"" in found[Right.COPY] else ()}

    def check(self, right: Right, keys: Iterable[Keys] = ()) -> None:
        """Raise ``PermissionDenied`` unless some grant has ``right``, and each of ``keys`` lies within one such grant.

        Hosts and gateways both authorize through this method.
        """
        prefixes = self.prefixes[right]
        if not prefixes:
            raise PermissionDenied(f"the role of {self.label} may not {right.value}{_needed_role(right)}")
        if b"" not in prefixes:
            for each in keys:
                if not is_covered(each, prefixes):
                    listed = [grant.printable() for grant in self.grants if right in RIGHTS[grant.role]]
                    noun = "prefixes" if len(listed) > 1 else "prefix"
                    raise PermissionDenied(
                        f"{self.label} may not {right.value} outside its {noun} ({abbreviated(listed, ', ')}), "
                        f"but the call needs {_described(each)}"
                    )


def _described(keys: Keys) -> str:
    """Name the keys of a denial. They come from the caller's own request, so this reveals nothing that is stored."""
    if isinstance(keys, bytes):
        return f"the key {_shortened(keys)}"
    if keys.end == keys.start + b"\0":
        return _described(keys.start)
    if keys == prefix_range(keys.start):
        return f"the prefix {_shortened(keys.start)}" if keys.start else "all keys"
    return f"the keys from {_shortened(keys.start) or 'the start'} to {_shortened(keys.end) or 'the end'}"


def _shortened(key: bytes) -> str:
    text = shown(key[: _KEY_CHARS_MAX + 1])
    return text if max(len(key), len(text)) <= _KEY_CHARS_MAX else f"{text[:_KEY_CHARS_MAX]}..."


def _needed_role(right: Right) -> str:
    for role in CLIENT_ROLES:
        if right in RIGHTS[role]:
            return f": that needs the role {role}{' without a prefix' if right is Right.COPY else ''}"
    return ""


def is_covered(keys: Keys, prefixes: Prefixes) -> bool:
    """Returns whether one of ``prefixes`` begins all of ``keys``, or the names or tags of the locks that they store.

    A router scans a lock's queue as a key range, which includes the locks with longer names. So this must allow more
    than the locks' names do (SECURITY.md). Gateways add an exact check (``gateway.lock_access``).
    """
    if isinstance(keys, bytes):
        if keys.startswith(prefixes):
            return True
        keys = KeyRange(keys, keys + b"\0")
    first = keys.start
    heads = [*prefixes, *lock_key_heads(first, prefixes)]
    return any(keys.overlap(prefix_range(head)) == keys for head in heads if first.startswith(head))


def abbreviated(texts: Sequence[str], separator: str) -> str:
    """Join the texts of grants. A long list is shortened, so that the rest of its message is not cut off."""
    joined = separator.join(texts)
    if len(joined) <= _LISTED_CHARS_MAX:
        return joined
    first = texts[0] if len(texts[0]) <= _LISTED_CHARS_MAX else f"{texts[0][:_LISTED_CHARS_MAX]}..."
    return f"{first}{separator}{len(texts) - 1} more" if texts[1:] else first


def highest_role(grants: Iterable[Grant]) -> str:
    return max([grant.role for grant in grants], key=list(RIGHTS).index)


def check_grant_count(holder: str, grants: Collection[Grant]) -> None:
    if not 1 <= len(grants) <= GRANTS_MAX:
        raise InvalidArgument(f"{holder} must have 1 to {GRANTS_MAX} grants, not {len(grants)}")


def check_new_grants(grants: Iterable[Grant], existing: Collection[Grant], confirmed: Collection[str]) -> None:
    """Raise ``InvalidArgument`` for a grant that probably reaches more keys than its author expects.

    A renewal repeats the ``existing`` grants. ``confirmed`` are the prefixes that may end in a letter or digit.
    """
    for grant in grants:
        if grant.prefix and grant not in existing:
            grant.check_excludes_other_locks()
            prefix = grant.prefix_text
            # A mark, such as a combining accent, is part of the letter before it.
            if unicodedata.category(prefix[-1])[0] in "LMN" and prefix not in confirmed:
                raise InvalidArgument(
                    f"the prefix {prefix} ends in a letter or digit, so it also allows keys such as {prefix}2/x: "
                    f"use {prefix}/ instead. For a single key or ids of a fixed width, "
                    f"add --confirm-prefix {shlex.quote(prefix)}"
                )
