"""Checks the paths that programs pass, and offers the checks of ``core.arguments`` to other packages."""

from __future__ import annotations

import os
from contextlib import suppress

import shardraft_router.core  # noqa: F401 - Before its modules; shardraft_router.__getattr__ says why.
from shardraft.errors import InvalidArgument
from shardraft_router.core.arguments import Duration, iterator_of, plain, seconds_of, text_of

__all__ = ["Duration", "iterator_of", "path_of", "plain", "seconds_of", "text_of"]


def path_of(given: object, name: str) -> str:
    """Return the argument ``name`` as a path, with a leading ``~`` expanded as in a shell."""
    text = plain(os.fspath(given) if isinstance(given, os.PathLike) else given)
    if not isinstance(text, str):
        raise TypeError(f"{name} must be a path, as a str or a pathlib.Path, not {type(given).__name__}")
    with suppress(UnicodeEncodeError):
        if b"\0" not in os.fsencode(text):
            return os.path.expanduser(text)
    raise InvalidArgument(f"{name} contains a character that is not valid in a path")
