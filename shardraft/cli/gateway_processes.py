"""``shardraft gateway --processes``: starts the supervisor, and the server of each child."""

from __future__ import annotations

import socket
import sys
from collections.abc import Callable, Sequence
from typing import Final

from shardraft.gateway import Gateway
from shardraft.gateway.child_server import ChildServer
from shardraft.gateway.counters import CounterTable, create_counter_file
from shardraft.gateway.limits import Usage
from shardraft.server.startup.systemd import notify
from shardraft.server.telemetry import Telemetry
from shardraft.types import NO_HOST

CHILD_DRAIN_MARGIN_SECONDS: Final = 0.5
"""How much longer than its supervisor a child drains, so that it serves the last connections that it is passed."""


def supervise(
    listener: socket.socket,
    processes: int,
    arguments: Sequence[str],
    drain_seconds: float,
    skips_drain: Callable[[], bool],
) -> int:
    """Run children with the command's own ``arguments``, and return the exit code."""
    # Only the supervisor imports trio. Once it is loaded, each call of a router checks whether trio is running.
    import trio

    from shardraft.server.processes.shared_port import SharedPortService
    from shardraft.server.processes.supervisor import ChildCommand

    counters = create_counter_file(processes)

    def command_of(index: int, channel: int) -> ChildCommand:
        program = (sys.executable, "-m", "shardraft", "gateway", "--child", str(index), str(channel), str(counters))
        return ChildCommand(f"gateway process {index}", (*program, *arguments))

    clear = CounterTable(counters).clear_gauges
    service = SharedPortService(
        listener, processes, command_of, Telemetry(NO_HOST), inherited=[counters], on_exit=clear
    )
    service.drain_seconds, service.skips_drain = drain_seconds, skips_drain
    return trio.run(service.serve)


def child_server(gateway: Gateway, index: int, channel: int, counters: int) -> ChildServer:
    """Return the server for the values of ``--child``."""
    gateway.usage = Usage(gateway.limits, CounterTable(counters, index))
    return ChildServer(gateway, socket.socket(fileno=channel), lambda: notify("READY=1", Telemetry(NO_HOST)))
