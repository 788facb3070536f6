"""A real local cluster for tests: runs ``shardraft dev`` as a child process, and reads its ready file."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.eventually import eventually

SHARDRAFT = (sys.executable, "-m", "shardraft")
STOP_SECONDS_MAX = 30.0
HAS_PROC = os.path.exists("/proc/self")


def process_state(pid: int) -> str:
    """Return the state of a process as ``ps`` shows it, such as "T" for stopped, or "" if it does not exist."""
    if not HAS_PROC:
        command = ["ps", "-o", "stat=", "-p", str(pid)]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()[:1]
    try:
        status = Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return ""
    return status.rpartition(")")[2].split()[0]


def is_running(pid: int) -> bool:
    """Returns whether the process is running. A zombie does not count as running."""
    return process_state(pid) not in ("", "Z")


class DevCluster:
    """One run of ``shardraft dev``.

    ``ready_info`` is the parsed ready file, and ``environment`` points ``SHARDRAFT_ENDPOINT`` at the cluster.
    """

    def __init__(self, directory: Path, *arguments: str) -> None:
        self.directory = directory
        self.data_dir = directory / "data"
        self.ready_file = directory / "ready.json"
        self.output = directory / "dev.log"
        # A killed supervisor leaves its ready file behind. The new supervisor would remove that file too late for
        # ``wait_until_ready``.
        self.ready_file.unlink(missing_ok=True)
        paths = ["--data-dir", str(self.data_dir), "--ready-file", str(self.ready_file)]
        # Tests run side by side, so another one could take the preferred port between two runs of this cluster.
        command = [*SHARDRAFT, "dev", *paths, "--port=0", *arguments]
        with open(self.output, "ab") as output:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)

    def wait_until_ready(self, *, within_seconds: float = 60.0) -> None:
        """Wait until the ready file exists.

        Fails with the supervisor's output if it exits first or the wait times out.
        """

        def ready_or_dead() -> bool:
            return self.ready_file.exists() or self.process.poll() is not None

        try:
            eventually(ready_or_dead, within_seconds=within_seconds)
        except AssertionError as error:
            raise AssertionError(self.diagnostics()) from error
        assert self.process.poll() is None, self.output.read_text()

    def diagnostics(self) -> str:
        """Return the supervisor's output, the cluster's status and the end of each log, for a failure message."""
        layout = json.loads((self.data_dir / "cluster.json").read_text())
        endpoints = ",".join(host["endpoint"] for host in layout["hosts"])
        status = subprocess.run(
            [*SHARDRAFT, "status", "--endpoint", endpoints], capture_output=True, text=True, timeout=60, check=False
        )
        logs = [f"{path.name}:\n{path.read_text()[-2000:]}" for path in sorted(self.data_dir.glob("logs/*.log"))]
        return "\n".join([self.output.read_text(), status.stdout, status.stderr, *logs])

    @property
    def ready_info(self) -> dict[str, Any]:
        value: dict[str, Any] = json.loads(self.ready_file.read_text())
        return value

    @property
    def endpoints(self) -> list[str]:
        return [host["endpoint"] for host in self.ready_info["hosts"]]

    @property
    def pids(self) -> list[int]:
        return [process["pid"] for process in self.ready_info["hosts"] + self.ready_info["learners"]]

    @property
    def environment(self) -> dict[str, str]:
        return os.environ | {"SHARDRAFT_ENDPOINT": ",".join(self.endpoints)}

    def shardraft(self, *arguments: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        """Run one command against the cluster."""
        return subprocess.run(
            [*SHARDRAFT, *arguments], input=stdin, capture_output=True, env=self.environment, timeout=120, check=False
        )

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Send the supervisor a signal if it is still running, wait for it to exit, and return its exit code."""
        if self.process.poll() is None:
            self.process.send_signal(number)
        return self.process.wait(STOP_SECONDS_MAX)


@contextmanager
def dev_cluster(directory: Path, *arguments: str) -> Iterator[DevCluster]:
    """Start a cluster, wait until it is ready, and stop it on exit, even after an error."""
    cluster = DevCluster(directory, *arguments)
    try:
        cluster.wait_until_ready()
        yield cluster
    finally:
        cluster.stop()
