"""Runs one block in its own process: starts the system, runs the rows, and prints each outcome as a line of JSON.

The process leads a process group that contains all servers and clients. It kills that group when its standard
input is closed, which happens when the parent has finished or was killed.

    python -m bench.harness.block DIRECTORY < block.json
"""

from __future__ import annotations

import gc
import json
import os
import signal
import sys
import threading
from pathlib import Path

import anyio

from bench.harness.launching import StartError
from bench.harness.ports import Servers, System
from bench.harness.rows import Block, Measurement, Outcome, Row
from bench.harness.stage import Stage
from bench.harness.workloads import run_row
from bench.systems import find_system

CONNECT_SECONDS_MAX = 60.0
ROW_SECONDS_EXTRA = 60.0
"""Time allowed beyond a row's timed part, for reading back. It is granted once per repetition (``Row.times``).

Loading the records has a separate allowance.
"""


def main() -> int:
    block = Block.from_json(json.loads(sys.stdin.readline()))
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    system = find_system(block.system)
    runner = BlockRunner(block, system)
    try:
        servers = system.start(Path(sys.argv[1]), block.cluster)
    except (StartError, OSError) as error:
        runner.fail_remaining(f"it did not start: {error}")
        return 0
    try:
        anyio.run(runner.run, servers, backend=system.loop)
    finally:
        servers.stop()
    return 0


def _exit_with_parent() -> None:
    sys.stdin.read()
    os.killpg(0, signal.SIGKILL)


class BlockRunner:
    """Runs the rows of a block in order. If a row fails, the remaining rows still run on the same cluster."""

    def __init__(self, block: Block, system: System) -> None:
        self._block = block
        self._system = system
        self._version = system.version()
        self._remaining = list(block.rows)

    async def run(self, servers: Servers) -> None:
        try:
            with anyio.fail_after(CONNECT_SECONDS_MAX):
                client = await self._system.connect(servers)
        except (Exception, TimeoutError) as error:
            self.fail_remaining(f"it did not come to work: {describe(error)}")
            return
        stage = Stage(self._system, servers, client)
        gc.collect()
        while self._remaining:
            row = self._remaining[0]
            self.report(await self._try(stage, row))
            self._remaining.pop(0)
        await client.close()

    async def _try(self, stage: Stage, row: Row) -> Outcome:
        seconds_max = row.seconds + row.warm_up_seconds + ROW_SECONDS_EXTRA * max(1, row.times) + row.records / 1_000
        try:
            with anyio.fail_after(seconds_max):
                found = await run_row(stage, row)
        except Exception as error:
            return self._outcome(row, failure=describe(error))
        if found.wrong:
            return self._outcome(row, failure=f"read back something else: {found.wrong:,} of {found.read_back:,} wrong")
        return self._outcome(row, measurement=found)

    def fail_remaining(self, failure: str) -> None:
        for row in self._remaining:
            self.report(self._outcome(row, failure=failure))
        self._remaining.clear()

    def _outcome(self, row: Row, *, measurement: Measurement | None = None, failure: str = "") -> Outcome:
        return Outcome(
            key=row.key,
            system=self._system.name,
            workload=f"{row.workload}; {self._system.subject(self._block.cluster)}",
            unit=row.unit,
            version=self._version,
            promise=self._system.promise,
            measurement=measurement,
            failure=failure,
        )

    @staticmethod
    def report(outcome: Outcome) -> None:
        print(json.dumps(outcome.to_json()), flush=True)


def describe(error: BaseException) -> str:
    """Format an error as one line, with its type. For an exception group, use the first leaf exception."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if isinstance(error, TimeoutError) and not str(error):
        return "it took too long"
    text = " ".join(str(error).split())
    return f"{type(error).__name__}: {text}"[:300] if text else type(error).__name__


if __name__ == "__main__":
    sys.exit(main())
