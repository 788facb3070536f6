"""Shows the progress of a build. Needs only the standard library.

pip advances its spinner only when the build prints a line, and shows the lines themselves with ``--verbose``.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

HEARTBEAT_SECONDS: Final = 3.0


def report(text: str) -> None:
    # One write, so that the lines of two threads do not mix. Without the flush, a pipe would hold them back.
    print(f"{text}\n", end="", flush=True)


@contextmanager
def heartbeat(period_seconds: float = HEARTBEAT_SECONDS) -> Iterator[None]:
    """Print the elapsed time periodically. mypyc prints nothing while it generates C, which can take a minute."""
    began, is_done = time.monotonic(), threading.Event()

    def beat() -> None:
        while not is_done.wait(period_seconds):
            report(f"still compiling, after {time.monotonic() - began:.0f} s")

    thread = threading.Thread(target=beat, name="heartbeat", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()
