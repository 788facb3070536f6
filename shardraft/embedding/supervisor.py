"""The process that keeps an embedded host running while any application process has its directory open.

It needs only the standard library.

Arguments: the directory, the descriptor of the held ``alive.lock``, and the host's command line.
"""

from __future__ import annotations

import fcntl
import json
import logging
import os
import re
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import IO, Final

from shardraft.embedding.directory import (
    CANNOT_START,
    CONFIG_FLAG,
    STOP_SECONDS_MAX,
    Directory,
    Status,
    inherited_port,
    is_file_at,
    open_lock,
)
from shardraft.platform.processes import strip_traceback_border

LOG_BYTES_MAX: Final = 16 << 20
"""At this size, ``host.log`` is rotated to ``host.log.1``."""
RESTART_SECONDS_MIN: Final = 0.05
RESTART_SECONDS_MAX: Final = 5.0
"""The maximum delay before a crashed host is restarted.

The delay doubles from ``RESTART_SECONDS_MIN``, and is reset once a host has run for longer than this maximum.
"""

_EXIT_USAGE: Final = 2
_EVENT: Final = re.compile(r"\S+Z (\w+) +(\S+) ?(.*)")


def log_line(level: str, text: str) -> str:
    """Format a line in the host's log format."""
    now = time.time()
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(now))}.{int(now % 1 * 1000):03}Z {level:7} {text}"


def announce(level: str, text: str) -> None:
    """Send a log line from the host process to the supervisor, before the host's logging is set up."""
    with suppress(BrokenPipeError):
        os.write(2, log_line(level, f"{text}\n").encode())


class Supervisor:
    def __init__(self, directory: Directory, alive: int, command: list[str]) -> None:
        self._directory = directory
        self._command = command
        self._alive = alive
        self._port = inherited_port()
        self._users = open_lock(directory.users_lock)
        self._start = open_lock(directory.start_lock)
        self._log = RotatingFileHandler(directory.log, maxBytes=LOG_BYTES_MAX, backupCount=1, encoding="utf-8")
        self._unused = threading.Event()
        self._spawning = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._status = Status("starting")
        self._served_version: str | None = None
        """The version of the last host that served, or None if none has."""
        self._failure = ""
        self._last_line = ""

    def run(self) -> None:
        threading.Thread(target=self._stop_when_unused, daemon=True).start()
        try:
            outcome = self._keep_running()
        except OSError as error:
            outcome = self._cannot_start(str(error))
        if self._has_directory():
            self._directory.remove_socket()  # A killed host has not removed it.
        if self._port is not None:
            os.close(self._port)  # The next user must find the port free.
        # Take ``start.lock``, so that application processes see the final status and the release of ``alive.lock`` and
        # ``users.lock`` as one atomic step.
        fcntl.flock(self._start, fcntl.LOCK_EX)
        self._publish(outcome)
        fcntl.flock(self._alive, fcntl.LOCK_UN)
        fcntl.flock(self._users, fcntl.LOCK_UN)

    def _keep_running(self) -> Status:
        delay = 0.0
        while not self._unused.wait(delay) and self._has_directory():
            if reason := self._directory.why_replaced():
                return Status("failed", reason=reason)
            began = time.monotonic()
            code = self._run_host()
            ending = f"killed by signal {-code}" if code < 0 else f"exit code {code}"
            if code > 0 and self._status.state != "running":
                is_other_version = self._served_version not in (None, self._status.version)
                has_lost_config = self._served_version is not None and CONFIG_FLAG in self._failure
                if not self._failure or is_other_version or has_lost_config:
                    return self._cannot_start(f"{ending}: {self._last_line}")
            # A host that reports a failure reason, such as a failed disk, has a problem that a restart would hide or
            # repeat.
            if self._failure:
                return Status("invalid" if code == _EXIT_USAGE else "failed", reason=self._failure)
            if not self._unused.is_set():
                self._publish(Status("starting", None, os.getpid(), reason=ending))
                self._write_log(log_line("warning", f'restarting reason="{ending}"'))
            was_steady = time.monotonic() - began > RESTART_SECONDS_MAX
            delay = RESTART_SECONDS_MIN if was_steady or not delay else min(2 * delay, RESTART_SECONDS_MAX)
        return Status("stopped")

    def _cannot_start(self, reason: str) -> Status:
        """Return the final status if the host's program does not run.

        If it did before, its release was removed or changed. A user then starts a supervisor from its own release.
        """
        if self._served_version is None:
            return Status("failed", reason=f"{CANNOT_START}: {reason}")
        self._write_log(log_line("warning", f"release-unusable reason={json.dumps(reason)}"))
        return Status("stopped")

    def _run_host(self) -> int:
        with self._spawning:
            if self._unused.is_set():
                return 0
            process = self._process = subprocess.Popen(
                self._command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                pass_fds=[self._alive] if self._port is None else [self._alive, self._port],
            )
        self._publish(Status("starting", process.pid, os.getpid(), reason=self._status.reason))
        with process:
            assert process.stdout is not None
            self._read_output(process.stdout)
            return process.wait()

    def _read_output(self, output: IO[bytes]) -> None:
        for raw in output:
            line = raw.decode(errors="replace").rstrip()
            self._last_line = strip_traceback_border(line) or self._last_line
            self._write_log(line)
            level, event, fields = match.groups() if (match := _EVENT.fullmatch(line)) else ("", "", "")
            if event == "starting":
                self._status = self._status._replace(version=fields.removeprefix("version="))
            elif event == "socket-created":
                self._status = self._status._replace(has_socket=True)
            elif event == "started":
                self._served_version = self._status.version
                self._directory.remember_data()
                self._publish(self._status._replace(state="running", reason=""))
            elif event == "failed" and not self._failure:
                self._failure = fields.partition("reason=")[2]
                with suppress(ValueError):
                    self._failure = str(json.loads(self._failure))
            elif self._status.state == "starting":
                if line.startswith("error: "):  # The command line was rejected before logging was set up.
                    self._failure = line.removeprefix("error: ")
                elif level:
                    self._publish(self._status._replace(reason=f"{event} {fields}"))

    def _stop_when_unused(self) -> None:
        fcntl.flock(self._users, fcntl.LOCK_EX)
        with self._spawning:
            self._unused.set()
        if self._process is not None:
            self._process.terminate()
            time.sleep(STOP_SECONDS_MAX)
            self._process.kill()

    def _has_directory(self) -> bool:
        """Returns whether the paths still lead to this supervisor's files, and not to those of another store."""
        return is_file_at(self._alive, self._directory.alive_lock)

    def _publish(self, status: Status) -> None:
        self._status = status
        with suppress(OSError):  # Keep supervising on a full disk: the host still serves reads and deletes.
            if self._has_directory():
                self._directory.write_status(status)

    def _write_log(self, line: str) -> None:
        with suppress(OSError):
            if self._has_directory():  # A rotation renames files by path.
                self._log.handle(logging.makeLogRecord({"msg": line}))


def main() -> None:
    # Reset SIGCHLD and the signal mask, because ignored and blocked signals are inherited from the application.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        # Ignore these signals: a service manager signals all processes at once, but the host must keep running until
        # the application has finished.
        signal.signal(number, lambda *_: None)
    command = [sys.executable, "-m", "shardraft.embedding.host_process", *sys.argv[1:]]
    alive = int(sys.argv[2])
    supervisor = Supervisor(Directory.open_locked(Path(sys.argv[1]), alive), alive, command)
    if os.fork():  # Detach, so that the application has no child to reap, unless it is PID 1 (``reaping``).
        os._exit(0)
    with open(os.devnull, "wb") as nowhere:
        os.dup2(nowhere.fileno(), 1)
        os.dup2(nowhere.fileno(), 2)
    supervisor.run()


if __name__ == "__main__":
    main()
