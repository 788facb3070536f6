"""Error handling for a closed standard output, and for tasks that fail concurrently."""

from __future__ import annotations

import os
from typing import Final

from shardraft.errors import ShardraftError
from shardraft.reporting import (
    EXIT_REFUSED,
    exit_code_of,
)

_STDOUT: Final = 1


def discard_output() -> None:
    """Redirect standard output to the null device after a write error, so that the flush at exit does not fail too."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), _STDOUT)


def most_severe(errors: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the error to report from a possibly nested exception group.

    An interrupt has priority, then an unexpected error (a bug), then the expected error with the highest exit code.
    """
    leaves: list[BaseException] = []
    waiting: list[BaseException] = [errors]
    while waiting:
        error = waiting.pop()
        if isinstance(error, BaseExceptionGroup):
            waiting.extend(error.exceptions)
        else:
            leaves.append(error)
    leaves.sort(key=_severity, reverse=True)
    return leaves[0]


def _severity(error: BaseException) -> int:
    if isinstance(error, KeyboardInterrupt):
        return 7
    if not isinstance(error, ShardraftError | OSError):
        return 6
    return exit_code_of(error) if isinstance(error, ShardraftError) else EXIT_REFUSED
