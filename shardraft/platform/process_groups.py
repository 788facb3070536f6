"""A command that can be stopped together with all processes that it starts."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

_FORWARDED: Final = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGWINCH")
_WATCHDOG: Final = 'read group && { read finished || kill -s KILL -- "-$group"; }'
"""A shell script that kills the group if its input ends early, as it does when this process is killed."""


class ProcessGroup:
    """A running command and its descendants. On Windows, only the command itself."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process

    def wait(self, seconds: float) -> int | None:
        """The command's exit code as a shell reports it, or None if it still runs after ``seconds``."""
        try:
            code = self._process.wait(seconds)
        except subprocess.TimeoutExpired:
            return None
        return code if code >= 0 else 128 - code

    def is_running(self) -> bool:
        """Whether any of its processes is left."""
        return self._process.poll() is None or (sys.platform != "win32" and self.send(0))

    def send(self, number: int) -> bool:
        """Send a signal to all its processes. False if there was none to receive it."""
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

    It is killed if the block raises or this process dies.
    """
    with ExitStack() as stack:
        lifeline = None
        if sys.platform != "win32":
            watchdog = subprocess.Popen(
                ["/bin/sh", "-c", _WATCHDOG],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
            lifeline = stack.enter_context(watchdog).stdin
        process = subprocess.Popen(command, env=environment, start_new_session=True, close_fds=False)
        group = ProcessGroup(process)
        try:
            if lifeline is not None:
                lifeline.write(b"%d\n" % process.pid)
                _forward_signals(group, stack)
            yield group
        except BaseException:
            group.kill()
            raise
        finally:
            if lifeline is not None:
                with suppress(BrokenPipeError):  # A service manager may have stopped the watchdog.
                    lifeline.write(b"\n")


def _forward_signals(group: ProcessGroup, stack: ExitStack) -> None:
    for name in (*_FORWARDED, "SIGTSTP"):
        number = getattr(signal, name)
        # Ctrl-Z would suspend only this process, and leave the command running unsupervised.
        is_ignored = name == "SIGTSTP" or signal.getsignal(number) == signal.SIG_IGN
        previous = signal.signal(number, signal.SIG_IGN if is_ignored else lambda received, _: group.send(received))
        stack.callback(signal.signal, number, previous)
