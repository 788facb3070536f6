"""Manages the server processes of a block: allocates ports, starts and stops processes, and reports failures."""

from __future__ import annotations

import random
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

LOOPBACK = "127.0.0.1"
PORTS = range(20_000, 32_000)
"""Below the range from which the kernel takes ports for outgoing connections."""
STOP_SECONDS_MAX = 10.0


class StartError(Exception):
    """A system failed to start or to become ready, or one of its processes exited."""


def free_ports(count: int) -> list[int]:
    """Return ``count`` distinct unused ports on the loopback interface."""
    found: list[int] = []
    while len(found) < count:
        port = random.choice(PORTS)
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((LOOPBACK, port))
            except OSError:
                continue
        if port not in found:
            found.append(port)
    return found


def find_program(name: str) -> str | None:
    """Return a program's path, or None. Searches this interpreter's directory, PATH, /usr/sbin and /sbin."""
    beside = Path(sys.executable).parent / name
    return str(beside) if beside.exists() else shutil.which(name) or shutil.which(name, path="/usr/sbin:/sbin")


def output_of(*command: str) -> str:
    """Run a short command, such as a version query, and return its stdout followed by its stderr."""
    ran = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=30, check=False)
    return ran.stdout + ran.stderr


class Processes:
    """Named server processes, each with a log file. Any that remain are killed with the block's process group."""

    def __init__(
        self, directory: Path, environment: Mapping[str, str] | None = None, wrapper: Sequence[str] = ()
    ) -> None:
        """``wrapper`` precedes each command. It must replace itself with that command, as ``env`` does."""
        self._wrapper = wrapper
        self.directory = directory
        self._environment = environment
        self._commands: dict[str, Sequence[str]] = {}
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        directory.mkdir(parents=True, exist_ok=True)

    def start(self, name: str, command: Sequence[str]) -> None:
        self._commands[name] = command
        with open(self.log_path(name), "ab") as log:
            self._running[name] = subprocess.Popen(
                [*self._wrapper, *command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.directory,
                env=self._environment,
            )

    def kill(self, name: str) -> None:
        """Kill a process with SIGKILL, to simulate a crash."""
        self._running[name].send_signal(signal.SIGKILL)
        self._running[name].wait()

    def kill_all(self) -> None:
        for name in self._running:
            self.kill(name)

    def remove(self, name: str) -> None:
        """Kill a process for good, so that ``check`` does not report it."""
        self.kill(name)
        del self._running[name]

    def start_again(self, name: str) -> None:
        self.start(name, self._commands[name])

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._running.values()]

    @property
    def pids_by_name(self) -> dict[str, int]:
        """Any thread may read this."""
        return {name: process.pid for name, process in self._running.copy().items()}

    @property
    def names(self) -> list[str]:
        return list(self._running)

    def pid_of(self, name: str) -> int:
        return self._running[name].pid

    def log_path(self, name: str) -> Path:
        return self.directory / f"{name}.log"

    def check(self) -> None:
        """Raise ``StartError`` if a process has exited. The message includes the last line of its log."""
        for name, process in self._running.items():
            if process.poll() is not None:
                words = self.log_path(name).read_text(errors="replace").strip().splitlines()
                raise StartError(f"{name} ended with code {process.returncode}: {words[-1] if words else 'no word'}")

    def stop(self) -> None:
        """Send SIGTERM to all processes, and kill any that does not exit within ``STOP_SECONDS_MAX``."""
        for process in self._running.values():
            process.terminate()
        for process in self._running.values():
            try:
                process.wait(STOP_SECONDS_MAX)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
