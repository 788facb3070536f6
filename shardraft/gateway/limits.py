"""The limits of a gateway, and the usage that counts against them (docs/http/http.md, "Limits")."""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

import attrs

from shardraft.config import check_numbers
from shardraft.errors import Overloaded
from shardraft.gateway.counters import (
    CLIENT_ERRORS,
    DURATION_BOUNDS_SECONDS,
    DURATIONS,
    HELD_BYTES,
    REQUEST_SECONDS,
    REQUESTS,
    SERVER_ERRORS,
    STREAMS,
    CounterTable,
)

PIECE_BYTES: Final = 16 << 10
"""The size of one write to a caller.

Bodies up to this size do not count against ``held_bytes_max``, so large values never crowd out small values.
"""
ESSENTIAL_FACTOR: Final = 2.0
BESIDE_REFUSED_PUTS_FACTOR: Final = 1.5
"""Multiples of ``requests_max``. They differ, so that reads and deletes never crowd out renewals."""


@attrs.frozen(slots=True, kw_only=True)
class GatewayLimits:
    """The limits of a gateway.

    ``connections_max`` and the fields after it apply only in the gateway's own server, and not when the gateway is
    mounted in another ASGI application.
    """

    requests_max: int = 1024
    """The limit on requests in flight, not counting health probes and metrics; further requests get 503.

    Renewals, releases, lock queries and ``/v1/health`` are accepted up to twice this number. While the cluster
    refuses puts for lack of space, reads and deletes are accepted up to one and a half times this number.
    """
    streams_max: int = 4096
    """The limit on open watches plus requests that wait for a lock; further ones get 503."""
    tunnels_max: int = 2048
    """The limit on tunnel connections; further ones get 503. A client needs one per host or learner that it uses."""
    held_bytes_max: int = 64 << 20
    """The total size of the large bodies that are being received or sent; a request that would exceed it gets 503."""
    body_silence_ms_max: int = 5_000
    """A request gets 408 if no part of its body arrives for this long."""
    body_ms_max: int = 60_000
    """A body that takes longer than this in total gets 408."""
    listings_max: int = 16
    """The limit on concurrent requests that list keys; further ones wait, and get 503 when their timeout passes."""
    lag_ms_max: int = 1_000
    """A watch whose client has not read for this long is paused until it does."""
    heartbeat_ms: int = 25_000
    """An idle watch sends its resume token this often, which also keeps proxies from closing it."""

    connections_max: int = 8192
    """The limit on open connections; a further one replaces the connection that has been idle longest."""
    head_bytes_max: int = 64 << 10
    """The size of the request line and headers; a larger request gets 431."""
    head_ms_max: int = 5_000
    """The time from the first byte of a request to the end of its headers; a slower request gets 408."""
    idle_ms_max: int = 120_000
    """An idle connection is closed after this long. The default exceeds the idle timeout of most proxies."""
    unread_ms_max: int = 30_000
    """A client that stops reading for this long is disconnected."""
    pipelined_max: int = 16
    """Pipelined requests queued on one connection. If more arrive, the connection closes after the queued requests."""

    def __attrs_post_init__(self) -> None:
        check_numbers(self)


class _Column:
    """An attribute of ``Usage`` that is stored in the process's row of counters."""

    def __init__(self, column: int) -> None:
        self._column = column

    def __get__(self, usage: Usage | None, owner: object = None) -> int:
        return 0 if usage is None else int(usage.table.own[self._column])

    def __set__(self, usage: Usage, value: int) -> None:
        usage.table.own[self._column] = value


class Usage:
    """This process's current resource usage, and its cumulative error and latency counters."""

    requests = _Column(REQUESTS)
    streams = _Column(STREAMS)
    held_bytes = _Column(HELD_BYTES)
    client_errors = _Column(CLIENT_ERRORS)
    server_errors = _Column(SERVER_ERRORS)

    def __init__(self, limits: GatewayLimits, table: CounterTable | None = None) -> None:
        self._limits = limits
        self.table = table or CounterTable()
        self._row = self.table.own
        self.durations = self._row[DURATIONS.start : DURATIONS.stop]

    def enter(self, *, is_stream: bool, factor: float = 1.0) -> None:
        """Count a request that starts. Raises ``Overloaded`` if the limit of requests or streams is reached."""
        if is_stream:
            if self.streams >= self._limits.streams_max:
                raise Overloaded(f"this gateway has {self.streams} watches and waiters, which is its limit")
            self.streams += 1
        else:
            if self._row[REQUESTS] >= self._limits.requests_max * factor:
                raise self.refusal()
            self._row[REQUESTS] += 1

    def requests_left(self) -> float:
        """Return the distance to ``requests_max``. It is negative if requests were admitted beyond that."""
        return self._limits.requests_max - self._row[REQUESTS]

    def refusal(self) -> Overloaded:
        return Overloaded(f"this gateway has {self.requests} requests in flight, which is its limit")

    def leave(self, seconds: float, *, is_stream: bool) -> None:
        if is_stream:
            self.streams -= 1
        else:
            self._row[REQUESTS] -= 1
            self._row[REQUEST_SECONDS] += seconds
            self.durations[bisect_left(DURATION_BOUNDS_SECONDS, seconds)] += 1

    def hold(self, more_bytes: int) -> None:
        """Add ``more_bytes``, which may be negative, to the total size of the large bodies in memory.

        Raises ``Overloaded`` if the total would exceed ``held_bytes_max``.
        """
        if self.held_bytes + more_bytes > self._limits.held_bytes_max:
            raise Overloaded("this gateway has reached its memory limit for large values (held_bytes_max): try again")
        self.held_bytes += more_bytes
