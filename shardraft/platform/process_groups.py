"""A command that can be stopped together with all processes that it starts."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

from shardraft.platform import windows_jobs

_FORWARDED: Final = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGWINCH")
_WATCHDOG: Final = 'read group && { read finished || kill -s KILL -- "-$group"; }'
"""A shell script that reads a process group id, and kills that group if its input ends before a second line.

That happens when this process is killed, because it holds the other end of the pipe.
"""


class ProcessGroup:
    """A running command and its descendants. On Windows, the methods reach only the command itself."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process

    def wait(self, seconds: float) -> int | None:
        """Wait for the command. Returns its exit code as a shell reports it, or None if it outlasts ``seconds``."""
        try:
            code = self._process.wait(seconds)
        except subprocess.TimeoutExpired:
            return None
        return code if code >= 0 else 128 - code

    def is_running(self) -> bool:
        """Returns whether any process of the group still exists."""
        return self._process.poll() is None or (sys.platform != "win32" and self.send(0))

    def send(self, number: int) -> bool:
        """Send a signal to all processes of the group. Returns False if no process could receive it."""
        try:
            if sys.platform == "win32":
                self._process.terminate()
            else:
                os.killpg(self._process.pid, number)
        except (ProcessLookupError, PermissionError):
            return False
        return True

    def kill(self) -> None:
        if self.send(getattr(signal, "SIGKILL", signal.SIGTERM)):
            self._process.wait()


@contextmanager
def run_group(command: Sequence[str], environment: Mapping[str, str]) -> Iterator[ProcessGroup]:
    """Start ``command`` in its own session, and forward this process's signals to it.

    The command's process group, or on Windows its job, is killed if the ``with`` block raises or this process dies.
    """
    group: ProcessGroup | None = None
    early_signals: list[int] = []
    with ExitStack() as stack:
        if sys.platform == "win32":
            job = stack.enter_context(windows_jobs.open_job())
            announce, flags = None, windows_jobs.CREATE_SUSPENDED
        else:
            # Set up signal forwarding and the watchdog first: the command is running before ``Popen`` returns, and must
            # never be orphaned.
            _forward_signals(lambda number: group.send(number) if group else early_signals.append(number), stack)
            announce, flags = stack.enter_context(_watchdog()), 0
        process = subprocess.Popen(
            command,
            env=environment,
            start_new_session=True,
            close_fds=False,
            creationflags=flags,
            preexec_fn=announce,  # The function takes no lock, so it is safe although other threads exist.
        )
        group = ProcessGroup(process)
        try:
            if sys.platform == "win32":
                job.add_and_resume(process.pid)
            for number in early_signals:
                group.send(number)
            yield group
        except BaseException:
            group.kill()
            raise


@contextmanager
def _watchdog() -> Iterator[Callable[[], object]]:
    """Start a watchdog that kills a process group if this process dies inside the ``with`` block.

    Yields the function that the group's leader calls to register itself.
    """
    script, silent = ["/bin/sh", "-c", _WATCHDOG], subprocess.DEVNULL
    with subprocess.Popen(script, stdin=subprocess.PIPE, stdout=silent, stderr=silent, start_new_session=True) as shell:
        assert shell.stdin is not None
        pipe = shell.stdin.fileno()
        try:
            yield lambda: os.write(pipe, b"%d\n" % os.getpid())
        finally:
            with suppress(BrokenPipeError):  # A service manager may have stopped the watchdog.
                # Send the line that lets the watchdog exit without killing the group. If no command started, the
                # watchdog still expects the line with the group id, so send two lines.
                os.write(pipe, b"\n\n")


def _forward_signals(forward: Callable[[int], object], stack: ExitStack) -> None:
    handlers = dict.fromkeys(_FORWARDED, lambda number, _: forward(number))
    handlers["SIGTSTP"] = lambda *_: None  # Ctrl-Z would suspend only this process, and leave the command unsupervised.
    for name, handler in handlers.items():
        number = getattr(signal, name)
        if signal.getsignal(number) != signal.SIG_IGN:  # An ignored signal stays ignored, as under nohup.
            stack.callback(signal.signal, number, signal.signal(number, handler))
