"""Lets a cache skip the cluster during an outage, so that each request does not wait for a timeout."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable
from typing import Final

from shardraft_router import DeadlineExceeded, PartialWrite, ShardraftError, Unavailable
from shardraft_router.core.paused_puts import may_lack_space

LOGGER: Final = logging.getLogger("shardraft_router")
PROBE_PAUSE_SECONDS: Final = 0.25


def is_outage(error: BaseException | None) -> bool:
    """Returns whether ``error`` means that the cluster did not answer, as opposed to a mistake of the caller."""
    return isinstance(error.__cause__ if isinstance(error, PartialWrite) else error, Unavailable | DeadlineExceeded)


def is_full(error: BaseException | None) -> bool:
    """Returns whether ``error`` is the timeout of a write that the cluster has refused for lack of space."""
    return error is not None and (may_lack_space(error) or is_full(error.__cause__))


class Outage:
    """Whether a router's cluster is down, or full. A thread probes it meanwhile, so that no caller has to."""

    def __init__(self, effect: str = "misses and drops writes until its cluster answers again") -> None:
        self._effect = effect
        self._prober: threading.Thread | None = None
        self._locks: dict[int, threading.Lock] = {}
        """The lock of each process, by pid. An inherited one could be held by a thread that no longer exists."""
        self._failed_call: str | None = None
        """The method whose failure was logged. Nothing more is logged until it succeeds: reads can outlast writes."""

    @property
    def is_active(self) -> bool:
        """False in a forked child, which has no prober and so must find out for itself."""
        return self._prober is not None and self._prober.is_alive()

    def failed(self, call: str, error: ShardraftError, probe: Callable[[], object]) -> None:
        """Begin an outage, unless one is active. It ends when ``probe`` no longer times out."""
        with self._locks.setdefault(os.getpid(), threading.Lock()):
            if self.is_active:
                return
            if self._failed_call is None:
                self._failed_call = call
                LOGGER.error("the cache %s: %s", self._effect, error)
            prober = threading.Thread(target=_probe_until_answered, args=(probe,), name="shardraft-probe", daemon=True)
            try:
                prober.start()
            except RuntimeError:  # No thread can start, so each call tries the cluster.
                return
            self._prober = prober

    def succeeded(self, call: str) -> None:
        if call == self._failed_call:
            self._failed_call = None
            LOGGER.info("the cache works again")


def _probe_until_answered(probe: Callable[[], object]) -> None:
    while True:
        try:
            probe()
        except (ShardraftError, RuntimeError) as error:  # RuntimeError: the program is exiting.
            if not is_outage(error):
                return
        else:
            return
        time.sleep(PROBE_PAUSE_SECONDS)
