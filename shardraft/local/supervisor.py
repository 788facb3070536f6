"""Starts child processes, restarts them when they exit, and collects their logs. No child is left running.

Each child has its own process group, so Ctrl-C in the terminal reaches only the supervisor, which then stops the
children. A child runs with ``--exit-with-parent`` and a pipe as its standard input: however the supervisor exits, the
pipe closes and the child stops. Children also inherit the data directory's lock, so the next supervisor waits until all
of them have exited.
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import IO, Final

import attrs
import trio

from shardraft.local.fork_server import FORK_SERVER, Fork
from shardraft.platform.processes import process_exists
from shardraft.platform.tcp import is_listening
from shardraft.types import Endpoint

STOP_SECONDS_MAX: Final = 10.0
"""A child that has not stopped this long after SIGTERM is killed."""
BACK_OFF_SECONDS: Final = 0.1
BACK_OFF_SECONDS_MAX: Final = 5.0
"""The maximum delay before a restart. The delay doubles each time a child exits within ``STEADY_SECONDS``."""
STEADY_SECONDS: Final = 10.0
"""How long a child must run for its restart delay to be reset. An exit before that counts as an early exit."""
EARLY_EXITS_MAX: Final = 4
"""A child with more consecutive early exits counts as unable to start."""
AFTER_SECONDS_MAX: Final = 5.0
"""The maximum time that a child's start waits for one of its ``ChildCommand.after`` endpoints."""
LOG_BYTES_MAX: Final = 16 << 20
"""A larger log file is rotated to ``*.log.1`` when its child starts."""
LINE_BYTES_MAX: Final = 64 << 10
"""The limit on buffering an unterminated log line. A longer line is processed in pieces."""
LEVELS: Final = ("debug", "info", "warning", "error", "critical")


@attrs.frozen(slots=True)
class ChildCommand:
    """One process to run: its name in messages, its command line and its log file."""

    name: str
    command: tuple[str, ...]
    log_path: Path | None = None
    """None for a child of a service, which logs to the inherited standard error."""
    after: tuple[Endpoint, ...] = ()
    """The first start waits until one of these endpoints is listening, for at most ``AFTER_SECONDS_MAX``."""


class Child:
    """One supervised process. ``pid`` is 0 while it is not running."""

    def __init__(self, command: ChildCommand) -> None:
        self.command = command
        self.pid = 0
        self.last_line = ""
        self.early_exits = 0
        """The number of consecutive runs that ended within ``STEADY_SECONDS``."""
        self.process: Fork | trio.Process | None = None
        self.ended = trio.Event()

    @property
    def name(self) -> str:
        return self.command.name

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal to the process if it is running."""
        if self.process is not None:
            self.process.send_signal(number)

    @property
    def runs(self) -> bool:
        return self.process is not None and self.process.returncode is None


class BaseSupervisor(ABC):
    """Runs, restarts and stops children. A subclass decides how a process starts, and where its output goes."""

    def __init__(self, commands: Sequence[ChildCommand], *, restart: bool, print_line: Callable[[str], None]) -> None:
        self.children = {command.name: Child(command) for command in commands}
        self._restart = restart
        self._print_line = print_line
        self._stopping = False

    async def run(self) -> None:
        """Run all children until ``stop`` is called. Cancelling this call kills them."""
        async with trio.open_nursery() as nursery:
            for child in self.children.values():
                nursery.start_soon(self._keep_running, child)

    def find_failed_child(self) -> Child | None:
        """Return a child that cannot start, or None.

        Such a child has exited within ``STEADY_SECONDS`` five times in a row, or once if restarts are disabled.
        """
        allowed = EARLY_EXITS_MAX if self._restart else 0
        return next((child for child in self.children.values() if child.early_exits > allowed), None)

    async def stop(self, grace_seconds: float = 0.0) -> bool:
        """Send SIGTERM to all children, and kill any that have not exited in time. Returns whether none was killed."""
        self._stopping = True
        seconds = STOP_SECONDS_MAX + grace_seconds
        for child in self.children.values():
            child.send_signal(signal.SIGTERM)
        with trio.move_on_after(seconds):
            for child in self.children.values():
                if child.process is not None:
                    await child.ended.wait()
        slow = [child for child in self.children.values() if child.runs]
        for child in slow:
            self._print_line(f"{child.name} (pid {child.pid}) did not stop within {seconds:.0f} s; killing it")
            child.send_signal(signal.SIGKILL)
        return not slow

    async def _keep_running(self, child: Child) -> None:
        if child.command.after:
            await wait_for_listener(child.command.after)
        back_off = BACK_OFF_SECONDS
        while not self._stopping:
            started = time.monotonic()
            code = await self._run_once(child)
            if self._stopping:
                return
            steady = time.monotonic() - started >= STEADY_SECONDS
            child.early_exits = 0 if steady else child.early_exits + 1
            back_off = BACK_OFF_SECONDS if steady else min(2 * back_off, BACK_OFF_SECONDS_MAX)
            what_next = f"starting it again in {back_off:.1f} s" if self._restart else "not restarting it"
            self._print_line(f"{child.name} (pid {child.pid}) {describe_exit(code)}; {what_next}")
            child.pid = 0
            if not self._restart:
                return
            await trio.sleep(back_off)

    @abstractmethod
    async def _run_once(self, child: Child) -> int:
        """Start the child's process and return its exit code. Cancelling this call kills the process."""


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
        child.last_line = line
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


def describe_exit(code: int) -> str:
    """Describe an exit code in words. A negative code is a signal."""
    if code >= 0:
        return f"ended with exit code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"


def open_log(path: Path) -> IO[bytes]:
    """Open a log file for unbuffered appending, after rotating it if it exceeds ``LOG_BYTES_MAX``."""
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.exists() and path.stat().st_size > LOG_BYTES_MAX:
        path.replace(path.with_name(f"{path.name}.1"))
    return open(path, "ab", buffering=0)


async def wait_for_listener(endpoints: Sequence[Endpoint]) -> None:
    """Wait until one of these local endpoints is listening, for at most ``AFTER_SECONDS_MAX``."""
    ports = {endpoint.port for endpoint in endpoints}
    with trio.move_on_after(AFTER_SECONDS_MAX):
        while not any(map(is_listening, ports)):
            await trio.sleep(0.05)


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
