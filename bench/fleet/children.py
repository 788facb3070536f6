"""Child processes that answer each line of JSON on their standard input with one line."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final

_ROOT: Final = Path(__file__).resolve().parents[2]
_EXIT_SECONDS_MAX: Final = 30


class Child:
    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self.pid = process.pid

    async def ask(self, *command: object) -> Any:
        assert self._process.stdin is not None, "the child has a pipe for commands"
        assert self._process.stdout is not None, "the child has a pipe for answers"
        self._process.stdin.write(json.dumps(command).encode() + b"\n")
        line = await self._process.stdout.readline()
        if not line:
            raise RuntimeError(f"a child process exited during the command {command[0]!r}")
        return json.loads(line)


@asynccontextmanager
async def child(python: str, module: str) -> AsyncIterator[Child]:
    """Run ``main`` of ``bench.fleet.<module>`` with the shardraft that is installed for ``python``."""
    # The checkout goes last on the path, so that it provides only ``bench``.
    program = f"import sys; sys.path.append({str(_ROOT)!r}); from bench.fleet.{module} import main; main()"
    environment = {
        name: value for name, value in os.environ.items() if name != "PYTHONPATH" or python == sys.executable
    }
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        python, "-P", "-c", program, stdin=pipe, stdout=pipe, env=environment
    )
    try:
        yield Child(process)
    finally:
        assert process.stdin is not None, "the child has a pipe for commands"
        process.stdin.close()
        with suppress(TimeoutError):
            await asyncio.wait_for(process.wait(), _EXIT_SECONDS_MAX)
        if process.returncode is None:
            process.kill()


def next_command() -> list[Any]:
    """In a child, wait for the next command. Returns an empty list once the parent has finished."""
    command: list[Any] = json.loads(sys.stdin.readline() or "[]")
    return command


def answer(result: object) -> None:
    print(json.dumps(result), flush=True)
