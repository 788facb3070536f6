"""Recognizes the keys in which routers store locks and state machines.

Their meaning depends on their revisions, so a command that copies keys must skip them: a copied claim blocks a lock
that nobody holds, and a copied log entry makes a machine diverge.
"""

from __future__ import annotations

import re
from typing import Final

from shardraft.shards.keyspace import LOCKS, RENEWAL_MARKER_SUFFIX, Partitioning

_LOCK_NAME: Final = rb"([^{}]*\{[^}]+\}.*)"
_CLAIM_ID: Final = rb"[0-9a-f]{32}"
CLAIM_KEYS: Final = {
    Partitioning.HASH: re.compile(re.escape(LOCKS) + _LOCK_NAME + b"/" + _CLAIM_ID, re.DOTALL),
    Partitioning.RANGE: re.compile(_LOCK_NAME + re.escape(LOCKS) + _CLAIM_ID, re.DOTALL),
}
"""The pattern of a claim's whole key. Its group is the lock's name, with its tag."""
MACHINE_NAME_BYTES_MAX: Final = 200
"""The longest name of a machine. Each key contains the name twice, and must fit in the key size limit."""
MACHINE_FOLDER: Final = b"/.machine"
MACHINE_MANIFEST: Final = b"manifest"
MACHINE_HEAD: Final = b"head"
_MACHINE_PREFIX: Final = re.compile(rb"([^{}]{1,%d})/\.machine\{\1\}/" % MACHINE_NAME_BYTES_MAX)


def lock_of(key: bytes) -> bytes | None:
    """Return the name of the lock that has ``key`` as a claim or a renewal marker, or None.

    The forms of both partitionings count, because a file may carry a key from one kind of cluster to the other.
    """
    if LOCKS in key:
        for pattern in CLAIM_KEYS.values():
            match = pattern.fullmatch(key.removesuffix(RENEWAL_MARKER_SUFFIX))
            if match is not None:
                return match[1]
    return None


def machine_prefix(name: bytes) -> bytes:
    """Return the prefix of all keys of the state machine ``name``."""
    return name + MACHINE_FOLDER + b"{" + name + b"}/"


def machine_of(key: bytes) -> bytes | None:
    """Return the name of the state machine to which ``key`` belongs, or None."""
    match = _MACHINE_PREFIX.match(key) if b"/.machine{" in key else None
    return None if match is None else match[1]
