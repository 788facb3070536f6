"""How a command ends when its output is closed, or when several of its tasks fail at once."""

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
    """Standard output cannot be written: what is still buffered for it must not fail once more, at exit."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), _STDOUT)


def leaf_of(errors: BaseExceptionGroup[BaseException]) -> BaseException:
    """The one error to report of several that tasks raised together: an interrupt, else what is no expected error."""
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
