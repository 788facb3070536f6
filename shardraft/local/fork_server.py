"""Starts the processes of a local cluster by forking a server process that has already imported the host's modules.

Imports take nearly all of a host's startup time. The caller cannot fork itself, because it has threads or an event
loop. The fork server of ``multiprocessing`` is unsuitable, because it belongs to the application and re-runs its main
module. So a small server receives command lines and file descriptors over a socket, and exits when that socket closes.
"""

from __future__ import annotations

import atexit
import gc
import json
import os
import runpy
import select
import signal
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module
from typing import Final, NoReturn

from shardraft.platform.polling import READABLE, new_poll
from shardraft.platform.processes import child_environment

SHARDRAFT: Final = (sys.executable, "-m", "shardraft")
"""A command with this prefix runs directly in the forked process. Any other command is started with exec."""
_PRELOADED: Final = ("shardraft.cli.main", "shardraft.cli.serve", "shardraft.server.app")
_NOT_INHERITED: Final = ("PYTHONOPTIMIZE", "NOTIFY_SOCKET", "SHARDRAFT_HOST_", "SHARDRAFT_LEARNER_")
"""Environment variables to remove: local hosts need assertions, and must not use a real deployment's settings."""
_NUMBER: Final = struct.Struct("i")
_DESCRIPTORS_MAX: Final = 8


class Fork:
    """A process started by the fork server. Its standard input ends on ``close``, or when the calling process exits."""

    def __init__(self, pid: int, stdin: int, status: int) -> None:
        self.pid = pid
        self.status = status
        """A pipe that becomes readable when the process has exited."""
        self._stdin = stdin
        self._returncode: int | None = None

    @property
    def returncode(self) -> int | None:
        return self.wait(0)

    def wait(self, seconds: float | None = None) -> int | None:
        """Wait up to ``seconds`` for the exit code, which is negative for a signal. Returns None on timeout."""
        if self._returncode is None:
            poller = new_poll()
            poller.register(self.status, READABLE)
            if poller.poll(None if seconds is None else seconds * 1000):
                data = os.read(self.status, _NUMBER.size)
                # End of file means that the server died, so the real exit code is unknown.
                self._returncode = _NUMBER.unpack(data)[0] if data else 1
        return self._returncode

    def send_signal(self, number: int) -> None:
        if self.returncode is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def close(self) -> None:
        """Kill the process if it is still running, wait for it to exit, and close its pipes."""
        self.send_signal(signal.SIGKILL)
        self.wait()
        os.close(self._stdin)
        os.close(self.status)


class ForkServer:
    """The client of the fork server, which it starts on first use and restarts if it has exited. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._running: tuple[subprocess.Popen[bytes], socket.socket] | None = None

    def start(self, command: Sequence[str], output: int, *inherited: int) -> Fork:
        """Run ``command`` in its own process group, with stdout and stderr redirected to ``output``."""
        (their_stdin, stdin), (status, their_status) = os.pipe(), os.pipe()
        try:
            try:
                with self._lock:
                    descriptors = [their_status, their_stdin, output, *inherited]
                    request, requests = json.dumps(list(command)).encode(), self._socket()
                    message = _NUMBER.pack(len(request)) + request
                    if rest := message[socket.send_fds(requests, [message], descriptors) :]:
                        requests.sendall(rest)
            finally:
                os.close(their_stdin)
                os.close(their_status)
            pid = os.read(status, _NUMBER.size)
            if not pid:
                raise ChildProcessError("the process that starts hosts has ended; standard error says why")
        except BaseException:
            os.close(stdin)
            os.close(status)
            raise
        return Fork(_NUMBER.unpack(pid)[0], stdin, status)

    def close(self) -> None:
        """Stop the server. The processes that it started keep running."""
        if self._running is not None:
            (process, requests), self._running = self._running, None
            requests.close()
            process.kill()
            process.wait()

    def _socket(self) -> socket.socket:
        # In a forked child of this process, ``poll`` reports the server as exited because it is not that process's
        # child. The forked child therefore starts its own server.
        if self._running is None or self._running[0].poll() is not None:
            self.close()
            ours, theirs = socket.socketpair()
            environment = {
                name: value for name, value in child_environment().items() if not name.startswith(_NOT_INHERITED)
            }
            command = [sys.executable, "-m", "shardraft.local.fork_server"]
            with theirs:
                process = subprocess.Popen(
                    command, stdin=theirs.fileno(), stdout=subprocess.DEVNULL, env=environment, process_group=0
                )
            self._running = process, ours
        return self._running[1]


FORK_SERVER: Final = ForkServer()
atexit.register(FORK_SERVER.close)


def _serve() -> list[str]:
    """Fork for each request, and write the child's pid, and later its exit code, to the request's status pipe.

    Returns only in a forked child, with the command line to run.
    """
    requests = socket.socket(fileno=os.dup(0))
    statuses: dict[int, int] = {}
    woken, wake = os.pipe()
    os.set_blocking(wake, False)
    signal.set_wakeup_fd(wake)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    while True:
        if woken in select.select([requests.fileno(), woken], [], [])[0]:
            os.read(woken, 4096)
            while statuses and (ended := os.waitpid(-1, os.WNOHANG))[0]:
                _send_number(statuses[ended[0]], os.waitstatus_to_exitcode(ended[1]))
                os.close(statuses.pop(ended[0]))
            continue
        command, descriptors = _receive(requests)
        if _is_ours(command):
            _preload()
        status, stdin, output, *inherited = descriptors
        pid = os.fork()
        if pid == 0:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            os.setpgid(0, 0)
            for number, descriptor in enumerate((stdin, output, output)):
                os.dup2(descriptor, number)
            # The child keeps its own status pipe open, so that the pipe does not reach end of file before the child
            # exits, even if the server is killed.
            for descriptor in (requests.detach(), woken, wake, stdin, output, *statuses.values()):
                os.close(descriptor)
            return command
        statuses[pid] = status
        for descriptor in (stdin, output, *inherited):
            os.close(descriptor)
        _send_number(status, pid)


def _receive(requests: socket.socket) -> tuple[list[str], list[int]]:
    """Read one request, and return its command line and descriptors. Exit if the client has closed the socket.

    Requests have a length prefix, because macOS has no SOCK_SEQPACKET.
    """
    header, descriptors, _, _ = socket.recv_fds(requests, _NUMBER.size, _DESCRIPTORS_MAX)
    if not header:
        sys.exit()
    request = b""
    while missing := _NUMBER.unpack(header)[0] - len(request):
        request += requests.recv(missing) or sys.exit()
    return json.loads(request), descriptors


def _is_ours(command: Sequence[str]) -> bool:
    return tuple(command[: len(SHARDRAFT)]) == SHARDRAFT


def _preload() -> None:
    gc.disable()
    for name in _PRELOADED:
        import_module(name)
    gc.freeze()  # Otherwise a garbage collection in a fork would trigger copy-on-write for every page it visits.
    gc.enable()


def _send_number(status: int, number: int) -> None:
    with suppress(BrokenPipeError):
        os.write(status, _NUMBER.pack(number))


def _run_in_child(command: list[str]) -> NoReturn:
    if not _is_ours(command):
        os.execvp(command[0], command)
    # Reopen the streams, because the inherited objects have cached the file type of the server's descriptors.
    sys.stdout, sys.stderr = (os.fdopen(number, "w", buffering=1, closefd=False) for number in (1, 2))
    sys.argv[1:] = command[len(SHARDRAFT) :]
    runpy.run_module("shardraft", run_name="__main__")
    sys.exit()


if __name__ == "__main__":
    _run_in_child(_serve())
