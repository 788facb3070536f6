"""Lets other threads run while a long message is encoded or decoded. This module must never be compiled."""

from __future__ import annotations


def allow_thread_switch() -> None:
    """Let a thread that waits for the GIL run.

    The interpreter hands over the GIL on entering a Python function, and compiled code never does. So a long compiled
    loop on another thread would stop the main loop, and its heartbeats, until the loop ends.
    """
