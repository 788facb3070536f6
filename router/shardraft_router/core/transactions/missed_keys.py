"""Predicts where the next attempt of a read-only transaction reads, if each attempt reads other keys.

A function may scan a busy range, and then get the keys that its rows refer to. A snapshot of the previous attempt's
keys then never serves the next attempt. So the snapshot also covers the prefixes that those keys have in common.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from shardraft.shards.keyspace import KeyRange, prefix_range
from shardraft_router.core.transactions.ranges import ALL_KEYS
from shardraft_router.core.transactions.workspace import Workspace

PREFIXES_MAX: Final = 8
"""The most prefixes that a snapshot covers. If there are more, they are shortened until enough of them coincide."""


class MissedKeys:
    """The prefixes of the keys and scans that the snapshots of one transaction have missed."""

    def __init__(self) -> None:
        self.prefixes: list[bytes] = []
        """Ascending. None is a prefix of another."""
        self._earlier: list[bytes] = []
        """The single keys of the previous attempt, and the starts of its scans."""

    def add_attempt(self, workspace: Workspace) -> None:
        """Widen ``prefixes`` to cover what an attempt has read outside its snapshot."""
        keys, earlier = workspace.single_keys(), set(self._earlier)
        missed = [key for key in keys if key not in workspace.snapshot] + workspace.missed_scans
        known = sorted(self._earlier + self.prefixes)
        self._earlier = keys + [scan.wanted.start for scan in workspace.scans]
        if not known:
            return
        covered = tuple(self.prefixes)
        added = [_shared_prefix(key, known) for key in missed if key not in earlier and not key.startswith(covered)]
        prefixes = _outermost(self.prefixes + added)
        while len(prefixes) > PREFIXES_MAX:
            length = max([len(prefix) for prefix in prefixes]) - 1
            prefixes = _outermost([prefix[:length] for prefix in prefixes])
        self.prefixes = prefixes

    def ranges(self) -> list[KeyRange]:
        return [prefix_range(prefix).overlap(ALL_KEYS) for prefix in self.prefixes]


def _shared_prefix(key: bytes, known: list[bytes]) -> bytes:
    """Return the longest prefix that ``key`` shares with one of the ascending keys ``known``."""
    position = bisect_left(known, key)
    first, length = max(0, position - 1), 0
    for other in known[first : position + 1]:
        while length < len(key) and other.startswith(key[: length + 1]):
            length += 1
    return key[:length]


def _outermost(prefixes: list[bytes]) -> list[bytes]:
    """Return ``prefixes`` in ascending order, without those that begin with another."""
    kept: list[bytes] = []
    for prefix in sorted(prefixes):
        if not kept or not prefix.startswith(kept[-1]):
            kept.append(prefix)
    return kept
