"""Stops a host whose supervisor has exited."""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
from typing import Final

STOP_SECONDS_MAX: Final = 15.0
"""The time that a process has to stop gracefully once its supervisor has exited. After that, it exits immediately."""


def stop_with_supervisor(drain_seconds: float = 0.0) -> None:
    """Start a thread that stops this process when its supervisor exits. Its gateway may drain first."""
    threading.Thread(target=stop_when_input_ends, args=[drain_seconds], name="exit-with-parent", daemon=True).start()


def stop_when_input_ends(drain_seconds: float = 0.0) -> None:
    """Stop gracefully when standard input ends, which happens when the supervisor exits for any reason.

    A parent-death signal would not work, because it is tied to the thread that started this process.
    """
    while os.read(sys.stdin.fileno(), 4096):
        pass
    logging.getLogger("shardraft.cli").warning("the supervisor is gone; stopping")
    os.kill(os.getpid(), signal.SIGTERM)
    threading.Event().wait(drain_seconds + STOP_SECONDS_MAX)
    os._exit(1)
