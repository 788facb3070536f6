"""Runs a local cluster with ``shardraft dev``, for the examples that start their own cluster."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import trio

START_SECONDS_MAX = 60.0
STOP_SECONDS_MAX = 30.0


class LocalCluster:
    """A ``shardraft dev`` process with extra ``arguments``. ``stop`` ends its processes but keeps ``directory``."""

    def __init__(self, directory: Path, *arguments: str) -> None:
        self.ready_file = directory / "ready.json"
        self.log_path = directory / "dev.log"
        command = [sys.executable, "-P", "-m", "shardraft", "dev", "--data-dir", str(directory / "data"), *arguments]
        with open(self.log_path, "wb") as log:
            self.process = subprocess.Popen(
                [*command, "--port=0", "--ready-file", str(self.ready_file)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    async def ready(self) -> dict[str, Any]:
        """Wait until all shards have leaders and all learners are replicating. Returns the ready file's contents."""
        with trio.move_on_after(START_SECONDS_MAX):
            while self.process.poll() is None:
                if self.ready_file.exists():
                    layout: dict[str, Any] = json.loads(self.ready_file.read_text())
                    return layout
                await trio.sleep(0.05)
        raise SystemExit(f"error: the cluster did not start:\n{self.log_path.read_text()}")

    def stop(self) -> int:
        """Stop the cluster as Ctrl-C would, and return the exit code."""
        self.process.send_signal(signal.SIGINT)
        try:
            return self.process.wait(STOP_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            self.process.kill()
            return self.process.wait()
