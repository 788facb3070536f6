"""The logs of refused callers, and of warnings about certificates and access tokens."""

from __future__ import annotations

import logging
import time
from typing import Final

from shardraft.platform.log_limit import LogLimit
from shardraft.reporting import shown
from shardraft.tls.credentials import WARNING_REPEATS_SECONDS
from shardraft.tls.session import NO_HOLDER, TlsSession

LOGGED_PER_MINUTE_MAX: Final = 30
"""The maximum number of refused callers logged per minute. Further callers still get their error response."""


class RefusalLog:
    """A rate-limited log of refused callers and the reasons."""

    def __init__(self) -> None:
        # The limits are separate, so that health checks cannot hide the refusal of a known caller.
        self._identified = LogLimit(LOGGED_PER_MINUTE_MAX)
        self._anonymous = LogLimit(LOGGED_PER_MINUTE_MAX)

    def record(
        self, caller: tuple[str, int] | None, reason: str, session: TlsSession | None = None, token_name: str = ""
    ) -> None:
        name, serial = NO_HOLDER if session is None else session.holder
        remote = caller[0] if caller else ""
        limit = self._identified if token_name or serial else self._anonymous
        if not limit.allow(time.monotonic(), token_name or serial or remote):
            return
        fields = {"remote": remote, "reason": reason, "name": name, "serial": serial, **limit.take_suppressed()}
        who = repr(name) if name else "a caller"
        if token_name:
            fields["access_token"], who = token_name, f"the access token {token_name}"
        # Standard logging prints the message. Our own formatters print the event and its fields instead.
        logging.getLogger("shardraft").warning(
            "refused %s at %s: %s",
            who,
            remote or "an unknown address",
            shown(reason.encode(errors="replace")),
            extra={"event": "caller-refused", "fields": fields},
        )


class WarningLog:
    """Logs a warning as ``event`` when it changes, and repeats it while it lasts."""

    def __init__(self, event: str) -> None:
        self._event = event
        self._warning = ""
        self._repeat_at = 0.0

    def record(self, warning: str) -> None:
        if warning and (warning != self._warning or time.monotonic() >= self._repeat_at):
            self._repeat_at = time.monotonic() + WARNING_REPEATS_SECONDS
            extra = {"event": self._event, "fields": {"reason": warning}}
            logging.getLogger("shardraft").warning("%s", warning, extra=extra)
        self._warning = warning
