"""State notifications for a service manager, as described in sd_notify(3)."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from shardraft.server.telemetry import Telemetry

TO_SUPERVISOR: Final = "stdout"
"""The ``NOTIFY_SOCKET`` of a child of ``--processes``, whose supervisor reads notifications from standard output."""


def notify(state: str, telemetry: Telemetry) -> None:
    """Send ``state`` to the socket in ``NOTIFY_SOCKET``, if that is set. A failure is only logged."""
    try:
        send_notification(state)
    except OSError as error:
        telemetry.warn("notify-failed", socket=os.environ["NOTIFY_SOCKET"], reason=error.strerror or str(error))


def send_notification(state: str) -> None:
    """Like ``notify``, but raises ``OSError``."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    if address == TO_SUPERVISOR:
        with suppress(BrokenPipeError):  # The supervisor has exited, which already stops this process.
            os.write(1, f"{state}\n".encode())
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.setblocking(False)  # A stalled service manager must not stall the main loop.
        sender.sendto(state.encode(errors="replace"), "\0" + address[1:] if address.startswith("@") else address)
