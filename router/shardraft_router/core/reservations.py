"""Reservations keep a slow or distant router from losing every race for a key (docs/protocol.md, "Transactions").

A router whose transaction keeps losing writes a short-lived marker key. Routers that write the key often poll that
marker alongside their own requests, and hold their commits back while it exists. Reservations are advisory: one that
is missed, refused or lost costs only fairness.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Final, Protocol

from shardraft.kv.commands import ABSENT, DELETE, PUT_EXPIRING, with_ttl
from shardraft.requests import Consistency
from shardraft.shards.keyspace import LOCKS, RESERVATION_SUFFIX
from shardraft.types import Revision
from shardraft_router.core.calls import ReadCall, WriteCall

RECENT_KEYS_MAX: Final = 1024
"""Markers are polled for this many recently written keys, so a transaction on other keys costs nothing extra."""
_POLL_US: Final = 10_000
"""An absent marker is read at most this often."""
_REQUEST_US: Final = 1_000_000
"""The timeout of requests for markers, and how long a poll's result is trusted."""
_SLICE_US: Final = 25_000
"""For this long a reservation passes on to the router's queued transactions, which spreads its cost."""


class MarkerAccess(Protocol):
    """What reservations need of the router's core."""

    def read(self, key: bytes, consistency: Consistency, deadline_us: int) -> ReadCall: ...

    def write(self, kind: int, key: bytes, value: bytes, condition: int, deadline_us: int) -> WriteCall: ...


def marker_of(key: bytes) -> bytes:
    """The marker's key. It has the tag of ``key``, and a certificate whose prefix covers ``key`` covers it too."""
    return LOCKS + (key if b"{" in key or b"}" in key else b"{" + key + b"}") + RESERVATION_SUFFIX


class _Marker:
    """What this router knows of one marker."""

    def __init__(self) -> None:
        self.poll: ReadCall | None = None
        self.polled_us = 0
        self.foreign_until_us = 0
        self.own_revision: Revision = ABSENT

    def is_foreign(self, now_us: int) -> bool:
        poll = self.poll
        if poll is not None and poll.done:
            found = poll.error is None and poll.revisions[0] not in (ABSENT, self.own_revision)
            self.poll, self.foreign_until_us = None, self.polled_us + _REQUEST_US if found else 0
        return now_us < self.foreign_until_us


class Reservations:
    """The reservations that one router holds, and those of other routers that it has seen."""

    def __init__(self, core: MarkerAccess, key_bytes_max: int) -> None:
        self._core = core
        self._key_bytes_max = key_bytes_max
        self._recent: dict[bytes, _Marker] = {}
        self._held: dict[bytes, tuple[Revision, int, int]] = {}
        """For each reserved key: the marker's revision, the end of the slice, and the expiry."""

    def can_reserve(self, key: bytes) -> bool:
        return len(marker_of(key)) <= self._key_bytes_max

    def note_written(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            self._recent[key] = self._recent.pop(key) if key in self._recent else _Marker()
            if len(self._recent) > RECENT_KEYS_MAX:
                del self._recent[next(iter(self._recent))]

    def poll(self, keys: Iterable[bytes], now_us: int) -> bytes:
        """One of ``keys`` that another router is known to have reserved, or b"". Starts reads but waits for none."""
        reserved = b""
        for key in keys:
            marker = self._recent.get(key)
            if marker is None:
                continue
            if marker.is_foreign(now_us):
                reserved = key
            elif now_us < marker.polled_us + _POLL_US:
                continue
            if marker.poll is None and self.can_reserve(key):
                marker.polled_us = now_us
                marker.poll = self._core.read(marker_of(key), Consistency.LINEARIZABLE, now_us + _REQUEST_US)
        return reserved

    def request(self, key: bytes, duration_us: int, now_us: int, deadline_us: int) -> WriteCall:
        """Try to reserve ``key``. The write depends on no read, so a distant router's chance is as good as any."""
        value = with_ttl(duration_us // 1000)
        return self._core.write(PUT_EXPIRING, marker_of(key), value, ABSENT, min(deadline_us, now_us + _REQUEST_US))

    def granted(self, key: bytes, revision: Revision, duration_us: int, now_us: int) -> None:
        self._held[key] = (revision, now_us + _SLICE_US, now_us + duration_us)
        self.note_written([key])
        marker = self._recent[key] = _Marker()
        marker.own_revision = revision

    def holds_any(self, keys: Iterable[bytes], now_us: int) -> bool:
        return any(key in self._held and now_us < self._held[key][2] for key in keys)

    def release(self, keys: Iterable[bytes], wanted: Container[bytes], now_us: int) -> None:
        """Release the reservations of ``keys``, except those still ``wanted`` whose slice has not ended."""
        for key in keys:
            if key in self._held and (key not in wanted or now_us >= self._held[key][1]):
                self._core.write(DELETE, marker_of(key), b"", self._held.pop(key)[0], now_us + _REQUEST_US)
