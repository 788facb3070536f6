"""Reports a temporary error so that an EventSource reconnects: after any status but 200, it would stop for good."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from shardraft.gateway.exchange import EVENTS, HttpResponse

_TEMPORARY_STATUSES: Final = (503, 504)
_WATCH_PATH: Final = re.compile(rb"/v1/watch(/|$)")


def for_event_source(refusal: HttpResponse, method: str, path: bytes, headers: Mapping[bytes, bytes]) -> HttpResponse:
    """Convert a temporary refusal of an EventSource's watch into one ``error`` event. Return others unchanged."""
    is_event_source = b"last-event-id" in headers or EVENTS.encode() in headers.get(b"accept", b"").lower()
    if not (refusal.status in _TEMPORARY_STATUSES and is_event_source and method == "GET" and _WATCH_PATH.match(path)):
        return refusal
    retry_ms = 1000 * max(1, int(dict(refusal.headers).get(b"retry-after", b"1")))
    # Repeat the id: a client may forget its position when a new stream begins with an event that has none.
    last_id = headers.get(b"last-event-id", b"")
    id_line = b"id: %s\n" % last_id if re.fullmatch(rb"[!-~]+", last_id) else b""
    event = b"event: error\nretry: %d\ndata: %s\n%s\n" % (retry_ms, refusal.body.rstrip(), id_line)
    return HttpResponse(200, EVENTS, event, [(b"connection", b"close")])
