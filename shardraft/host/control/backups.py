"""Snapshots that a client fetches chunk by chunk: for a backup, or to bring a shard back on another host.

They are made like those for replicas that fell behind, but no log is held for them and the client sets the pace.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import attrs

from shardraft.errors import Conflict, CopyFailed, Overloaded, ShardraftError, Unavailable
from shardraft.host.events import CopyNotSpooled, CopySpooled
from shardraft.host.flushing import Flushing
from shardraft.host.outbox import Outbox
from shardraft.host.replica import Replica
from shardraft.host.turn import DropCopy, SpoolCopy
from shardraft.requests import ErrorReply
from shardraft.requests.recovery import FetchRequest, RescueReply
from shardraft.types import FEATURE_LEVEL, ShardId

FETCHES_MAX: Final = 4
"""Snapshots that clients fetch from one host at a time; one more is refused as Overloaded."""
FETCH_IDLE_US_MAX: Final = 600_000_000
"""A snapshot of which nothing was asked for so long is dropped: it takes as much room as its shard."""
APPLY_US_MAX: Final = 10_000_000
"""A replica that has not applied the index that is asked for by then answers Unavailable."""


@attrs.define(slots=True)
class _Fetch:
    """One connection's snapshot: it waits for a flush, has a ``copy_id`` while it is made, and then is ``spooled``."""

    request: FetchRequest
    asked_us: int
    copy_id: int = 0
    spooled: CopySpooled | None = None


class Backups:
    """Answers ``FetchRequest``. Its copy ids are above ``first_copy_id``, and those of all other copies below."""

    def __init__(
        self,
        first_copy_id: int,
        replicas: dict[ShardId, Replica],
        flushing: Flushing,
        outbox: Outbox,
        read_chunk: Callable[[int, int], bytes],
    ) -> None:
        self._first_copy_id = self._last_copy_id = first_copy_id
        self._replicas = replicas
        self._flushing = flushing
        self._outbox = outbox
        self._read_chunk = read_chunk
        self.fetches: dict[int, _Fetch] = {}
        """By connection; ``turn`` is needed only while there are any."""

    def fetch(self, connection: int, request: FetchRequest, now_us: int) -> None:
        """Begin a snapshot, or send a further chunk of it."""
        if request.number:
            self._send(connection, request, now_us)
            return
        self.drop(connection)
        if len(self.fetches) >= FETCHES_MAX:
            self._refuse(connection, request, Overloaded(f"this host gives {FETCHES_MAX} backups at a time"))
        else:
            self.fetches[connection] = _Fetch(request, now_us)

    def turn(self, now_us: int) -> None:
        """Have the snapshots made whose state is on disk, and drop those that nobody asks for."""
        for connection, fetch in list(self.fetches.items()):
            if not fetch.copy_id:
                self._spool_once_flushed(connection, fetch, now_us)
            elif fetch.spooled is not None and now_us - fetch.asked_us > FETCH_IDLE_US_MAX:
                self.drop(connection)

    def _spool_once_flushed(self, connection: int, fetch: _Fetch, now_us: int) -> None:
        request = fetch.request
        replica = self._replicas.get(request.shard)
        if replica is None or not replica.serving:
            self._refuse(connection, request, Unavailable("this host does not serve the shard"))
        elif replica.machine.flushed_index >= request.index_min:
            self._last_copy_id += 1
            fetch.copy_id = self._last_copy_id
            self._outbox.copies.append(SpoolCopy(request.shard, fetch.copy_id, FEATURE_LEVEL))
        elif replica.machine.last_applied >= request.index_min:
            if not self._flushing.is_flushing(replica):
                self._flushing.want()
        elif now_us - fetch.asked_us > APPLY_US_MAX:
            self._refuse(connection, request, Unavailable("this replica lags behind its leader"))

    def takes(self, event: CopySpooled | CopyNotSpooled) -> bool:
        """Whether the store speaks of a snapshot that was asked for here."""
        if event.copy_id <= self._first_copy_id:
            return False
        for connection, fetch in list(self.fetches.items()):
            if fetch.copy_id != event.copy_id:
                continue
            if isinstance(event, CopySpooled):
                fetch.spooled = event
                self._send(connection, fetch.request, event.now_us)
            else:
                self._refuse(connection, fetch.request, Overloaded(event.reason))
        return True

    def _send(self, connection: int, request: FetchRequest, now_us: int) -> None:
        fetch = self.fetches.get(connection)
        copy = None if fetch is None else fetch.spooled
        if fetch is None or copy is None or copy.shard != request.shard or request.number >= copy.chunks:
            self._refuse(connection, request, Conflict(f"this connection has no snapshot with chunk {request.number}"))
            return
        try:
            data = self._read_chunk(copy.copy_id, request.number)
        except CopyFailed as failed:
            self._refuse(connection, request, Unavailable(str(failed)))
            return
        fetch.asked_us = now_us
        self._outbox.reply(connection, RescueReply(request.request_id, (), copy.index, copy.term, copy.chunks, data))
        if request.number == copy.chunks - 1:
            self.drop(connection)

    def _refuse(self, connection: int, request: FetchRequest, error: ShardraftError) -> None:
        self._outbox.reply(connection, ErrorReply(request.request_id, error))
        self.drop(connection)

    def drop(self, connection: int) -> None:
        """The snapshot of that connection, if it has one, is not needed any more."""
        fetch = self.fetches.pop(connection, None)
        if fetch is not None and fetch.copy_id:
            self._outbox.copies.append(DropCopy(fetch.copy_id))
