"""Keeps an interruption from separating files that belong together, such as a key and its certificate."""

from __future__ import annotations

import ctypes
import os
import shutil
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from shardraft.deploy.files import TEMPORARY_PREFIX
from shardraft.platform.durable import sync_directory

_AT_FDCWD: Final = -100
_RENAME_EXCHANGE: Final = 2


@contextmanager
def deferred_signals() -> Iterator[None]:
    """Delay Ctrl-C, SIGTERM and the hangup of a connection until the end of a short block."""
    received: list[int] = []
    is_main = threading.current_thread() is threading.main_thread()
    numbers = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM) if is_main else ()
    handlers = {number: signal.signal(number, lambda caught, _: received.append(caught)) for number in numbers}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        for caught in received:
            signal.raise_signal(caught)


@contextmanager
def changed_atomically(directory: Path) -> Iterator[Path]:
    """Yield a path at which to replace files of ``directory``. All changes appear at once, even after a crash.

    A snapshot takes the directory's place meanwhile. The directory itself returns, because a container may have mounted
    it. Where the file system cannot exchange directories, the changes are protected only against signals.
    """
    directory = directory.resolve()
    aside = directory.with_name(TEMPORARY_PREFIX + directory.name)
    with deferred_signals():
        shutil.rmtree(aside, ignore_errors=True)
        try:
            shutil.copytree(directory, aside, symlinks=True, copy_function=os.link)
            os.chown(aside, directory.stat().st_uid, directory.stat().st_gid)
            sync_directory(aside)
            _exchange(directory, aside)
        except OSError:
            is_exchanged = False
        else:
            is_exchanged = True
            sync_directory(directory.parent)
        yield aside if is_exchanged else directory
        if is_exchanged:
            _exchange(directory, aside)
            sync_directory(directory.parent)
        shutil.rmtree(aside, ignore_errors=True)


def _exchange(one: Path, other: Path) -> None:
    rename = getattr(ctypes.CDLL(None, use_errno=True), "renameat2", None)
    if rename is None or rename(_AT_FDCWD, bytes(one), _AT_FDCWD, bytes(other), _RENAME_EXCHANGE):
        raise OSError(ctypes.get_errno(), f"{one} could not be exchanged with {other}")
