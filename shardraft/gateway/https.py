"""TLS between a socket and the HTTP protocol.

asyncio's own cannot share a port with plain text, and drops a failed handshake without a word to either side.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Any, Final

from shardraft.tls.credentials import Credentials
from shardraft.tls.session import TlsSession, begins_tls

LOGGED_PER_MINUTE_MAX: Final = 30
"""Further refusals are told to their callers only."""


class RefusalLog:
    """Writes down who was kept out and why."""

    def __init__(self) -> None:
        self._minute = self._count = 0

    def record(self, caller: tuple[str, int] | None, reason: str) -> None:
        minute = int(time.monotonic() / 60)
        self._minute, self._count = minute, self._count + 1 if minute == self._minute else 1
        if self._count <= LOGGED_PER_MINUTE_MAX:
            fields = {"remote": caller[0] if caller else "", "reason": reason}
            logging.getLogger("shardraft").warning("caller-refused", extra={"fields": fields})


class TlsTransport:
    """Stands in for ``transport``. ``session`` stays None for a caller that begins in plain text."""

    def __init__(self, transport: asyncio.Transport, credentials: Credentials) -> None:
        self.session: TlsSession | None = None
        self._transport = transport
        self._credentials = credentials
        self._has_begun = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def open(self, data: bytes) -> bytes:
        """The plain text in what arrived. Raises ``ProtocolError``."""
        if not self._has_begun and begins_tls(data):
            self.session = TlsSession(self._credentials, accepts=True)
        self._has_begun = True
        if self.session is None:
            return data
        try:
            plain = self.session.open(data)
        finally:
            self._transport.write(self.session.output())
        if self.session.is_over:
            self.close()
        return plain

    def write(self, data: bytes) -> None:
        if sealed := data if self.session is None else self.session.seal(data):
            self._transport.write(sealed)

    def writelines(self, lines: list[bytes]) -> None:
        self.write(b"".join(lines))

    def write_eof(self) -> None:
        self._end_session()
        self._transport.write_eof()

    def close(self) -> None:
        self._end_session()
        self._transport.close()

    def _end_session(self) -> None:
        if self.session is not None and (last := self.session.close()):
            self._transport.write(last)
