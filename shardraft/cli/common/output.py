"""Printing a command's results."""

from __future__ import annotations

import errno
import json
import sys
from typing import BinaryIO

from shardraft.cli.common.failures import discard_output


def standard_output() -> BinaryIO:
    """Flush pending text and return the binary standard output. Raises ``OSError`` if standard output is closed."""
    if sys.stdout is None:
        raise OSError(errno.EBADF, "standard output is closed")
    sys.stdout.flush()
    return sys.stdout.buffer


def print_done(line: str) -> None:
    """Print the result of an operation that has succeeded.

    A failure to print is not raised, because the exit code must still show that the operation succeeded.
    """
    try:
        print(line, flush=True)
    except OSError as error:
        discard_output()
        if not isinstance(error, BrokenPipeError):
            print(
                f"the operation succeeded, but writing to standard output failed ({error.strerror}): {line}",
                file=sys.stderr,
            )


def json_of(value: object) -> str:
    """Return ``value`` as one line of JSON. Non-ASCII characters are escaped unless standard output is Unicode."""
    encoding = getattr(sys.stdout, "encoding", None) or ""
    return json.dumps(value, ensure_ascii=not encoding.lower().startswith("utf"))


def print_json(value: object) -> None:
    print(json_of(value))
