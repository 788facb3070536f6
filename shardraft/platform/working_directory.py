"""Calling a library that needs a working directory, when the process's own is deleted or inaccessible."""

from __future__ import annotations

import ctypes
import os
import sys
from collections.abc import Callable
from concurrent.futures import Future
from threading import Thread
from typing import Final

_CLONE_FS: Final = 0x200


def call_with_working_directory(function: Callable[[], object]) -> None:
    """Call ``function`` with a usable working directory, then restore the original one and ``$PWD``.

    Raises ``OSError`` if no usable directory can be provided.
    """
    # Cap'n Proto prints a warning when $PWD is out of date, as it is after any os.chdir().
    pwd = os.environ.get("PWD")
    os.unsetenv("PWD")
    try:
        _call(function)
    finally:
        if pwd is not None:
            os.putenv("PWD", pwd)


def _call(function: Callable[[], object]) -> None:
    if sys.platform == "win32":  # A working directory cannot be deleted there.
        function()
    else:
        try:
            original = os.open(".", os.O_RDONLY)
        except OSError:
            # The working directory cannot be opened, so a chdir() away from it could not be undone.
            _call_in_thread(function)
            return
        try:
            try:
                os.getcwd()
            except OSError:
                os.chdir("/")
            function()
        finally:
            os.fchdir(original)
            os.close(original)


def _call_in_thread(function: Callable[[], object]) -> None:
    """Call ``function`` in a new thread whose own working directory is "/". Only Linux supports that."""
    outcome: Future[object] = Future()

    def run() -> None:
        try:
            if sys.platform != "linux" or ctypes.CDLL(None).unshare(_CLONE_FS) != 0:
                raise OSError("the working directory cannot be read; start the program in another one, such as /")
            os.chdir("/")
            outcome.set_result(function())
        except BaseException as error:
            outcome.set_exception(error)

    thread = Thread(target=run)
    thread.start()
    thread.join()
    outcome.result()
