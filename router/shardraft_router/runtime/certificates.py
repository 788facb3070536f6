"""Reloads a router's certificate files, and finds the connections that they no longer allow."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.tls.credentials import WARNING_REPEATS_SECONDS, Credentials
from shardraft_router.runtime.dialing import Session

POLL_US: Final = 1_000_000


class CertificateMonitor:
    """A router checks its own connections, because whoever uses a host's stolen certificate would not close them."""

    def __init__(self, credentials: Credentials, warn: Callable[[str], None]) -> None:
        self.sessions: dict[str, Session] = {}
        """The session of the latest connection to each endpoint."""
        self.credentials = credentials
        self._warn = warn
        self._due_us = 0
        self._warning = ""
        self._repeat_us = 0

    def poll(self, now_us: int) -> list[tuple[str, str]]:
        """Return the endpoints to disconnect, with the reasons. Reads the files at most once in ``POLL_US``."""
        if now_us < self._due_us:
            return []
        self._due_us = now_us + POLL_US
        self.credentials.refresh()
        warning = self.credentials.warning()
        if warning and (warning != self._warning or now_us >= self._repeat_us):
            self._repeat_us = now_us + WARNING_REPEATS_SECONDS * 1_000_000
            self._warn(warning)
        self._warning = warning
        outdated = [(endpoint, reason) for endpoint, each in self.sessions.items() if (reason := each.why_outdated())]
        for endpoint, _ in outdated:
            del self.sessions[endpoint]
        return outdated
