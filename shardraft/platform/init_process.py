"""Lets any command run as process 1 of a container.

The kernel discards a signal for which process 1 has no handler, and makes that process the parent of all orphans. So
process 1 forks: the child runs the command like any other process, and the parent forwards signals and reaps orphans.
"""

import os
import signal
import sys
from typing import Final

_SI_KERNEL: Final = 0x80
"""The ``si_code`` of a signal from a terminal."""
_EXIT_SIGNALED: Final = 128
"""Process 1 cannot die of its child's signal. Like a shell, it exits with this code plus the signal's number."""


def fork_if_process_1() -> None:
    """Return in a process that is not process 1, with SIGTERM and SIGINT unblocked. Call it before starting a thread.

    The image's entry point blocks those two signals, so that the kernel keeps one that arrives while Python starts.
    """
    if sys.platform == "linux":
        if os.getpid() == 1:
            awaited = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT}
            awaited |= {signal.SIGUSR1, signal.SIGUSR2, signal.SIGCHLD}
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # If it were ignored, the child's exit code would be lost.
            signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
            if child := os.fork():
                os._exit(_supervise(child, awaited))
            signal.pthread_sigmask(signal.SIG_UNBLOCK, awaited)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM, signal.SIGINT})


if sys.platform == "linux":

    def _supervise(child: int, awaited: set[signal.Signals]) -> int:
        """Forward signals to ``child`` and reap processes until ``child`` exits. Returns its exit code."""
        early = signal.sigpending()
        while True:
            received = signal.sigwaitinfo(awaited)
            number = signal.Signals(received.si_signo)
            # A terminal sends Ctrl-C to the child too, if that exists. A second signal would cut a graceful stop short.
            is_typed = received.si_code == _SI_KERNEL and number in (signal.SIGINT, signal.SIGQUIT)
            if number != signal.SIGCHLD and (number in early or not is_typed):
                os.kill(child, number)
            early.discard(number)
            while (exited := os.waitpid(-1, os.WNOHANG))[0]:
                if exited[0] == child:
                    code = os.waitstatus_to_exitcode(exited[1])
                    return code if code >= 0 else _EXIT_SIGNALED - code
