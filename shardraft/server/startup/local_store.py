"""What only the host of a local store does: it serves a Unix socket, and counts the time while it was closed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

from shardraft.host.host import Host
from shardraft.host.local_time import LocalTime
from shardraft.server.loop.driver import Driver
from shardraft.server.options import ServerOptions
from shardraft.server.startup.clock_record import ClockRecord
from shardraft.server.telemetry import Telemetry
from shardraft.storage.log.clock import now_us
from shardraft.transport.local_listeners import OwnerListener, RetryingListener, listener_on
from shardraft.transport.log_events import Record
from shardraft.types import Identity

STALL_SECONDS_MAX: Final = 10.0
"""If the expiry of overdue keys applies no entry for this long, as on a full disk, the host serves without it."""


class LocalStoreService:
    """The parts of a running host that exist only with ``ServerOptions.local``."""

    def __init__(self, options: ServerOptions, identity: Identity, telemetry: Telemetry) -> None:
        assert options.local is not None
        self._sockets = options.local
        self._listen = options.listen
        self._telemetry = telemetry
        self._record = ClockRecord(options.data_dir, identity)
        self._has_warned = False
        self.time = LocalTime(self._record.read_offsets(), now_us())

    def record_clocks(self) -> None:
        """Keep the clock record up to date. Called at the start, about once a second, and at the stop."""
        try:
            self._record.update(self.time.offsets_us)
        except OSError as error:
            # Keep serving, because a store on a full disk must still accept deletes.
            if not self._has_warned:
                self._has_warned = True
                reason = f"{error.strerror}: TTLs will not count while the store is closed"
                self._telemetry.warn("clock-not-recorded", reason=reason)

    async def expire_overdue_keys(self, host: Host, driver: Driver, is_stopping: Callable[[], bool]) -> None:
        """Run the host until the keys that fell due while the store was closed are gone."""

        def is_done() -> bool:
            return is_stopping() or not self.time.has_overdue_keys(host.voters.values())

        def applied() -> int:
            return sum(voter.machine.last_applied for voter in host.voters.values())

        while not is_done():
            before = applied()
            with trio.move_on_after(STALL_SECONDS_MAX):
                await driver.run(until=is_done)
            if is_done():
                return
            if applied() == before:
                self._telemetry.warn("expiry-stalled", reason="expired keys stay visible until the log can be written")
                return
            # An application whose start times out is shown the last log line.
            self._telemetry.log("expiring-keys", reason="many keys fell due while the store was closed")

    def listeners(self, record: Record) -> list[trio.abc.Listener[trio.abc.Stream]]:
        unix, port = self._sockets.unix, self._sockets.port
        for_tls = RetryingListener(self._listen) if port is None else listener_on(port)
        return [for_tls] if unix is None else [for_tls, OwnerListener(unix, record)]
