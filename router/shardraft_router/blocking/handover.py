"""Hands the core and the connections from the driver to the fast path, and back.

Every method except ``forget_descriptors`` and ``disown`` needs the driver's mutex.
"""

from __future__ import annotations

import threading
import time
from types import FunctionType
from typing import TYPE_CHECKING, Final

from shardraft.platform.at_once import wait_readable
from shardraft.platform.polling import Waker, is_poll_native, unpatched
from shardraft.types import NEVER_US
from shardraft_router.blocking.fast_path import TLS_FAILED, Channel, FastPath, Flight, Transfer
from shardraft_router.runtime.dispatcher import Dispatcher, now_us

if TYPE_CHECKING:
    from shardraft_router.blocking.connection import PolledConnection

IS_ATOMIC = not isinstance(FastPath.close, FunctionType)
"""Whether the fast path is compiled. Otherwise it must stay closed."""
TLS_WAIT_US_MAX: Final = 100_000
"""How long a takeover waits for another thread's TLS step. A signal handler may have suspended that thread."""
_TLS_POLL_SECONDS: Final = 0.00005


class Handover:
    """Opens and closes ``fast_path``. ``connections`` is the driver's own dictionary.

    ``no_sleeper`` is the waiter of a call that was taken over, until its caller has entered the driver.
    """

    def __init__(
        self, fast_path: FastPath, dispatcher: Dispatcher, connections: dict[str, PolledConnection], no_sleeper: object
    ) -> None:
        self._fast_path = fast_path
        self._dispatcher = dispatcher
        self._connections = connections
        self._no_sleeper = no_sleeper
        self._channels: list[Channel] | None = None
        self._waker: Waker | None = None
        """Ends the fast path's poll. Another thread could clear the driver's waker before that poll has returned."""
        self._is_woken = False

    def open(self, polled_us: int) -> None:
        """Open the fast path, unless a connection needs the driver."""
        fast_path = self._fast_path
        fast_path.openings -= 1
        # Under gevent, other greenlets run during nearly every poll.
        if not IS_ATOMIC or fast_path.is_busy or not is_poll_native():
            return
        channels, due_us = [], NEVER_US
        for connection in self._connections.values():
            if (channel := connection.idle_channel()) is not None:
                channels.append(channel)
            elif connection.socket is None:
                due_us = min(due_us, connection.due_us)
            else:
                return
        if self._waker is None:
            try:
                self._waker = Waker()
            except OSError:  # The process has run out of descriptors. The ordinary path needs no further one.
                return
        elif self._is_woken:
            self._waker.clear()
        self._is_woken = False
        if channels != self._channels:
            fast_path.use(channels, self._waker.descriptor, wait_readable)
            self._channels = channels
        fast_path.open(polled_us, due_us)

    def close(self) -> None:
        """Close the fast path, take over its call if it has one, and cancel the calls that their callers have left."""
        fast_path, dispatcher = self._fast_path, self._dispatcher
        flight = fast_path.close()
        if fast_path.is_busy and self._waker is not None:
            self._is_woken = True
            self._waker.wake()
        if flight is not None:
            flight.call = flight.speculation.replay()
            flight.call.waiter = self._no_sleeper
            dispatcher.call_slots.free -= 1
            dispatcher.flush_soon()
        while (abandoned := fast_path.take_abandoned()) is not None:
            if abandoned.call is not None and abandoned.call.waiter is not None:
                abandoned.call.waiter = None
                dispatcher.abandon(abandoned.call)
        if flight is not None:
            self._continue_transfers(flight)

    def _continue_transfers(self, flight: Flight) -> None:
        continued = []
        for transfer in flight.transfers:
            connection = self._connections[transfer.channel.endpoint]
            if _await_tls(transfer):
                connection.continue_sending(transfer, flight.speculation.sent_us)
                continued.append((connection, transfer))
            else:
                connection.reconnect("its TLS session was interrupted")
        # A reply can make the core send on any connection, so all of them had to get their unsent bytes first.
        for connection, transfer in continued:
            connection.continue_receiving(transfer)

    def forget_descriptors(self) -> None:
        if self._waker is not None:
            self._waker.forget_descriptors()

    def disown(self) -> None:
        """Close the fast path permanently, without a takeover."""
        self._fast_path.close()
        if self._waker is not None:
            self._waker.close()


def _await_tls(transfer: Transfer) -> bool:
    """Wait until no thread uses the TLS session of ``transfer``. Returns False if the session's state is unknown."""
    end_us = now_us() + TLS_WAIT_US_MAX
    while thread := transfer.tls_thread:
        if thread in (TLS_FAILED, threading.get_ident()) or now_us() >= end_us:
            return False
        unpatched(time, "sleep")(_TLS_POLL_SECONDS)
    return True
