"""Runs a real ``shardraft host`` or ``shardraft learner`` process, sends it signals, and collects its log events."""

from __future__ import annotations

import atexit
import json
import os
import signal
import subprocess
import sys
import threading
import weakref
from pathlib import Path
from typing import Any, TypeAlias

from shardraft.local.fork_server import ForkServer
from shardraft.types import Endpoint, HostId

Event: TypeAlias = dict[str, Any]
"""One line of the process's log: time, level, event and its fields."""
WAIT_SECONDS_MAX = 90.0

# The shared fork server would keep the environment of whichever test uses it first.
_FORK_SERVER = ForkServer()
atexit.register(_FORK_SERVER.close)


def python_of(source_tree: Path | None) -> list[str]:
    """Return the interpreter command for a source tree; use it with ``environment_of``. None means this checkout."""
    return [sys.executable] if source_tree is None else [sys.executable, "-P"]


def environment_of(source_tree: Path | None) -> dict[str, str] | None:
    """Return an environment that puts a source tree first on the import path, or None for this checkout."""
    if source_tree is None:
        return None
    return {**os.environ, "PYTHONPATH": os.pathsep.join([str(source_tree), str(source_tree / "router")])}


def _server_variables() -> dict[str, str]:
    """Return the environment, without the variables that pytest and tests/conftest.py change for every test."""
    ignored = ("PYTEST_", "XDG_DATA_HOME", "SHARDRAFT_ENDPOINT", "SHARDRAFT_CERTIFICATES")
    return {name: value for name, value in os.environ.items() if not name.startswith(ignored)}


_INITIAL_VARIABLES = _server_variables()


class _ForkedProcess:
    """A child of the fork server, with the part of ``Popen``'s interface that ``ServerProcess`` uses."""

    def __init__(self, command: list[str]) -> None:
        reader, writer = os.pipe()
        self.stderr = os.fdopen(reader, "rb")
        try:
            self._fork = _FORK_SERVER.start(command, writer)
        finally:
            os.close(writer)
        self.pid = self._fork.pid
        self._lock = threading.Lock()  # Only one thread may read the exit code from the pipe.
        # Also kills the process at exit: it has its own process group, so Ctrl-C does not reach it.
        self._close = weakref.finalize(self, self._fork.close)

    def poll(self, seconds: float | None = 0) -> int | None:
        with self._lock:
            if (code := self._fork.wait(seconds)) is not None:
                self._close()
        return code

    def wait(self, seconds: float | None = None) -> int:
        if (code := self.poll(seconds)) is None:
            raise subprocess.TimeoutExpired(f"process {self.pid}", seconds)
        return code

    def kill(self) -> None:
        with self._lock:
            self._fork.send_signal(signal.SIGKILL)


class ServerProcess:
    """A server of ``kind`` "host" or "learner". Each ``start`` creates a new process on the same data directory.

    Every line of the server's log must be one JSON object.
    """

    def __init__(self, kind: str, host: HostId, endpoint: Endpoint, data_dir: Path, *arguments: str) -> None:
        self.host = host
        self.endpoint = endpoint
        self.data_dir = data_dir
        self.events: list[Event] = []
        """The log events since the last ``start``."""
        self.source_tree: Path | None = None
        """The source tree that the next ``start`` runs; None means this checkout."""
        self.more_arguments: tuple[str, ...] = ()
        """Additional command-line arguments for the next ``start``."""
        self.wrapper: tuple[str, ...] = ()
        """A command that runs the server at the next ``start``. It requires ``forks`` to be false."""
        self.forks = True
        """Whether to save the time of the imports by forking, unless the test has changed the environment.

        A fork does not inherit the test's namespaces, resource limits or working directory.
        """
        self._command = ["-m", "shardraft", kind, "--id", str(host), "--listen", str(endpoint)]
        self._command += ["--data-dir", str(data_dir), "--log-format", "json", *arguments]
        self._log_changed = threading.Condition()
        self._process: subprocess.Popen[bytes] | _ForkedProcess | None = None
        self._log_reader: threading.Thread | None = None
        self._log_ended = False

    @property
    def runs(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def start(self) -> None:
        assert not self.runs, "it runs already"
        self.events, self._log_ended = [], False
        command = [*self.wrapper, *python_of(self.source_tree), *self._command, *self.more_arguments]
        if self.forks and self.source_tree is None and _server_variables() == _INITIAL_VARIABLES:
            self._process = _ForkedProcess(command)
        else:
            self._process = subprocess.Popen(
                command, env=environment_of(self.source_tree), stdin=subprocess.DEVNULL, stderr=subprocess.PIPE
            )
        self._log_reader = threading.Thread(target=self._read_log, args=(self._process,), daemon=True)
        self._log_reader.start()

    def _read_log(self, process: subprocess.Popen[bytes] | _ForkedProcess) -> None:
        assert process.stderr is not None
        with process.stderr:
            for line in process.stderr:
                with self._log_changed:
                    self.events.append(_parsed(line))
                    self._log_changed.notify_all()
        with self._log_changed:
            self._log_ended = True
            self._log_changed.notify_all()

    def wait_for_event(self, name: str, **fields: object) -> Event:
        """Wait for a log event with this name and these fields since the last ``start``, and return it.

        String fields match by substring. Fails if the process exits first, or after ``WAIT_SECONDS_MAX``.
        """
        with self._log_changed:
            self._log_changed.wait_for(lambda: self._log_ended or self._find(name, fields), WAIT_SECONDS_MAX)
            event = self._find(name, fields)
        assert event is not None, f"never heard {name} {fields} in {self.events}"
        return event

    def _find(self, name: str, fields: Event) -> Event | None:
        return next((each for each in self.events if each["event"] == name and _matches(each, fields)), None)

    def send_signal(self, number: signal.Signals) -> None:
        os.kill(self.pid, number)

    def kill(self) -> None:
        """Send SIGKILL, and wait until the process has exited."""
        self.send_signal(signal.SIGKILL)
        assert self.exit_code() == -signal.SIGKILL

    def stop(self) -> int:
        """Send SIGTERM, wait until the process has exited, and return its exit code."""
        self.send_signal(signal.SIGTERM)
        return self.exit_code()

    def exit_code(self, within_seconds: float = WAIT_SECONDS_MAX) -> int:
        """Wait until the process has exited, assert that its entire log was JSON, and return its exit code."""
        assert self._process is not None
        assert self._log_reader is not None
        code = self._process.wait(within_seconds)
        self._log_reader.join(within_seconds)
        assert [event for event in self.events if event["event"] == "not-json"] == []
        return code

    def destroy(self) -> None:
        """Kill the process, whatever its state, to clean up after a test."""
        if self._process is None or self._log_reader is None:
            return
        self._process.kill()  # SIGKILL also ends a process that is paused by SIGSTOP.
        self._process.wait()
        self._log_reader.join()


def _matches(event: Event, fields: Event) -> bool:
    return all(
        wanted in event.get(name, "") if isinstance(wanted, str) else event.get(name) == wanted
        for name, wanted in fields.items()
    )


def _parsed(line: bytes) -> Event:
    try:
        event: Event = json.loads(line)
    except ValueError:
        return {"event": "not-json", "line": line.decode("utf-8", "replace")}
    return event
