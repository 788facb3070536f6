"""The supervisor of ``shardraft dev``: forks its children, and collects their logs.

Children inherit the data directory's lock, so the next supervisor waits until all of them have exited.
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import IO, Final

import trio

from shardraft.local.fork_server import FORK_SERVER
from shardraft.platform.processes import process_exists, strip_traceback_border
from shardraft.server.processes.supervisor import STOP_SECONDS_MAX, BaseSupervisor, Child, ChildCommand

LOG_BYTES_MAX: Final = 16 << 20
"""A larger log file is rotated to ``*.log.1`` when its child starts."""
LINE_BYTES_MAX: Final = 64 << 10
"""The limit on buffering an unterminated log line. A longer line is processed in pieces."""
LEVELS: Final = ("debug", "info", "warning", "error", "critical")


class Supervisor(BaseSupervisor):
    """The supervisor of ``shardraft dev``: forks its children and writes their log files.

    ``print_line`` shows a message, and ``changed`` is called when a child starts.
    """

    def __init__(
        self,
        commands: Sequence[ChildCommand],
        *,
        lock: int,
        restart: bool,
        print_line: Callable[[str], None],
        changed: Callable[[], None],
    ) -> None:
        super().__init__(commands, restart=restart, print_line=print_line)
        self._lock = lock
        self._changed = changed
        self.echoed_levels: tuple[str, ...] = LEVELS[3:]
        """The log levels whose lines are also passed to ``print_line``.

        Every line is written to the child's log file.
        """

    async def stop(self, grace_seconds: float = 0.0) -> bool:
        # Hide warnings: children are expected to lose their connections as their peers stop.
        self.echoed_levels = LEVELS[3:]
        return await super().stop(grace_seconds)

    async def _run_once(self, child: Child) -> int:
        reading, writing = os.pipe()
        with closing(trio.lowlevel.FdStream(reading)) as output:
            try:
                process = await trio.to_thread.run_sync(FORK_SERVER.start, child.command.command, writing, self._lock)
            finally:
                os.close(writing)
            child.process, child.pid, child.ended = process, process.pid, trio.Event()
            try:
                if self._stopping:
                    process.send_signal(signal.SIGTERM)
                self._changed()
                await self._collect_log(child, output)
                while (code := process.returncode) is None:
                    await trio.lowlevel.wait_readable(process.status)
                return code
            finally:
                process.close()
                child.ended.set()

    async def _collect_log(self, child: Child, output: trio.abc.ReceiveStream) -> None:
        assert child.command.log_path is not None
        with open_log(child.command.log_path) as log:
            rest = b""
            async for data in output:
                log.write(data)
                *lines, rest = (rest + data).split(b"\n")
                if len(rest) > LINE_BYTES_MAX:
                    lines, rest = [*lines, rest], b""
                for line in lines:
                    self._handle_line(child, line.decode("utf-8", "replace").rstrip())
            if rest:
                self._handle_line(child, rest.decode("utf-8", "replace"))

    def _handle_line(self, child: Child, line: str) -> None:
        if not line:
            return
        child.last_line = strip_traceback_border(line) or child.last_line
        level = level_of(line)
        if level in self.echoed_levels:
            self._print_line(f"{child.name}: {line}")


def level_of(line: str) -> str:
    """Return the level of a text or JSON log line, or of an error printed before logging began. "" if it has none."""
    if line.startswith("{"):
        try:
            value = json.loads(line)
        except ValueError:
            return ""
        return str(value.get("level", "")).lower() if isinstance(value, dict) else ""
    words = line.lower().split(maxsplit=3)[:3]
    return next((word.strip(":") for word in words if word.strip(":") in LEVELS), "")


def open_log(path: Path) -> IO[bytes]:
    """Open a log file for unbuffered appending, after rotating it if it exceeds ``LOG_BYTES_MAX``."""
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.exists() and path.stat().st_size > LOG_BYTES_MAX:
        path.replace(path.with_name(f"{path.name}.1"))
    return open(path, "ab", buffering=0)


async def take_lock(path: Path) -> int:
    """Lock a data directory and return the lock's descriptor, which children inherit.

    The lock is released once a supervisor and all its children have exited. If only children still hold it, they are
    about to stop, so this waits for them. Raises ``BlockingIOError`` if the directory remains in use.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        for waited in range(10 * int(STOP_SECONDS_MAX + 5)):
            if _try_lock(descriptor):
                os.ftruncate(descriptor, 0)
                os.pwrite(descriptor, str(os.getpid()).encode(), 0)
                return descriptor
            if waited > 5 and _holder_runs(descriptor):
                break
            await trio.sleep(0.1)
        holder = os.pread(descriptor, 20, 0).decode("ascii", "replace")
        raise BlockingIOError(f"{path.parent} is in use by another shardraft dev (pid {holder or 'unknown'})")
    except BaseException:
        os.close(descriptor)
        raise


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _holder_runs(descriptor: int) -> bool:
    holder = os.pread(descriptor, 20, 0)
    return holder.isdigit() and process_exists(int(holder))
