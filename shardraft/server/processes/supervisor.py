"""Starts child processes, and restarts them when they exit. No child is left running.

Each child has its own process group, so Ctrl-C in the terminal reaches only the supervisor, which then stops the
children. A child has a pipe as its standard input: however the supervisor exits, the pipe closes and the child stops.
"""

from __future__ import annotations

import signal
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final, Protocol

import attrs
import trio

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


class RunningProcess(Protocol):
    """The part of ``trio.Process`` that a supervisor uses."""

    @property
    def returncode(self) -> int | None: ...

    def send_signal(self, number: signal.Signals, /) -> None: ...


@attrs.frozen(slots=True)
class ChildCommand:
    """One process to run: its name in messages, its command line and its log file."""

    name: str
    command: tuple[str, ...]
    log_path: Path | None = None
    """None for a child that logs to the inherited standard error."""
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
        self.process: RunningProcess | None = None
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
            restarts = self._should_restart(child)
            what_next = f"starting it again in {back_off:.1f} s" if restarts else "not restarting it"
            self._print_line(f"{child.name} (pid {child.pid}) {describe_exit(code)}; {what_next}")
            child.pid = 0
            if not restarts:
                return
            await trio.sleep(back_off)

    @abstractmethod
    async def _run_once(self, child: Child) -> int:
        """Start the child's process and return its exit code. Cancelling this call kills the process."""

    def _should_restart(self, child: Child) -> bool:
        return self._restart

    @asynccontextmanager
    async def _execute(
        self, child: Child, *, stdout: int, inherited: Sequence[int], environment: Mapping[str, str]
    ) -> AsyncIterator[trio.Process]:
        """Start the child's command, and kill it if it outlives the block. Raises ``OSError`` if it cannot start."""
        process = await trio.lowlevel.open_process(
            child.command.command,
            stdin=subprocess.PIPE,
            stdout=stdout,
            pass_fds=inherited,
            start_new_session=True,  # Otherwise Ctrl-C would reach a child twice, and cut its stop short.
            env=environment,
        )
        child.process, child.pid, child.ended = process, process.pid, trio.Event()
        try:
            if self._stopping:
                process.terminate()
            yield process
        finally:
            with trio.CancelScope(shield=True):
                process.kill()
                await process.wait()
                for pipe in (process.stdin, process.stdout):
                    if pipe is not None:
                        await pipe.aclose()
            child.ended.set()


def describe_exit(code: int) -> str:
    """Describe an exit code in words. A negative code is a signal."""
    if code >= 0:
        return f"ended with exit code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"


async def wait_for_listener(endpoints: Sequence[Endpoint]) -> None:
    """Wait until one of these local endpoints is listening, for at most ``AFTER_SECONDS_MAX``."""
    ports = {endpoint.port for endpoint in endpoints}
    with trio.move_on_after(AFTER_SECONDS_MAX):
        while not any(map(is_listening, ports)):
            await trio.sleep(0.05)
