"""One HTTP/1.1 connection of the gateway's own server: parses requests within limits, and starts them in order."""

from __future__ import annotations

import logging
import math
import re
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable
from email.utils import formatdate
from itertools import takewhile
from selectors import BaseSelector
from socket import socket
from typing import TYPE_CHECKING, Final

import attrs
import httptools

from shardraft.gateway.admission import AdmissionPolicy
from shardraft.gateway.caller_socket import READ_BYTES, CallerSocket
from shardraft.gateway.exchange import Problem, path_below
from shardraft.gateway.limits import GatewayLimits
from shardraft.gateway.reconnection import for_event_source
from shardraft.gateway.served_request import ServedRequest, encode_refusal
from shardraft.tunnel.urls import TUNNEL_PATH

if TYPE_CHECKING:
    from shardraft.gateway.upgraded import UpgradedConnection

IN_USE_SECONDS: Final = 1.0
"""A stopping server keeps a connection until it has been idle for this long, because a request may be on its way."""
_ROOT: Final = re.compile(rb"(?:/[\w~-][\w.~-]*)+")
_HEADER_OVERHEAD_BYTES: Final = 32
"""The bytes that each header counts against ``head_bytes_max`` in addition to its name and value.

As in HTTP/2, this accounts for the memory that many tiny headers cost.
"""
_DROPPED_HEADERS: Final = frozenset(
    b"shardraft-root user-agent forwarded x-forwarded-for x-real-ip x-request-id traceparent x-amzn-trace-id".split()
)
"""No handler reads these headers. Their values vary, so ``dispatch`` would take each request for a new kind."""


class _PipelineFull(Exception):
    """Stops the parser at the first request beyond ``pipelined_max``."""


def _problem_of(error: httptools.HttpParserError) -> Problem:
    cause = error.__context__ or error
    cause.__traceback__ = None  # The parser keeps a callback's error, whose frames refer to the parser.
    # That error quotes the URL, which may contain a password.
    fault = "invalid URL" if isinstance(cause, httptools.HttpParserInvalidURLError) else str(cause)[:100]
    reason = f"this is not valid HTTP/1.1 ({fault}); percent-encode keys, and use http, not https"
    return cause if isinstance(cause, Problem) else Problem(400, "malformed", reason)


def log_exception() -> None:
    logging.getLogger("shardraft").exception("a request failed", extra={"event": "request-failed"})


def for_each(connections: Iterable[Connection], action: Callable[[Connection], object]) -> None:
    """Call ``action``, which may close connections. An exception ends only its own connection."""
    for connection in list(connections):
        try:
            action(connection)
        except Exception:
            log_exception()
            connection.abort()


@attrs.define(eq=False)
class Connections:
    """The open connections of one server. ``sweep`` enforces their timeouts, so that a request needs no timer."""

    selector: BaseSelector
    policy: AdmissionPolicy
    limits: GatewayLimits
    start_request: Callable[[ServedRequest], None]
    start_websocket: Callable[[UpgradedConnection], None]
    open: set[Connection] = attrs.Factory(set)
    idle: OrderedDict[Connection, float] = attrs.Factory(OrderedDict)
    """When each connection without a request or an unsent response became idle, longest idle first."""
    timed: set[Connection] = attrs.Factory(set)
    """The connections that may have a deadline other than ``idle_ms_max``."""
    is_behind: bool = False
    """Whether requests queue for the server's CPU time, so that their callers may have given up."""
    is_stopping: bool = False
    """Whether each response ends its connection."""
    date_line: bytes = b""

    def make_room(self, newcomer: Connection) -> bool:
        """Close the longest-idle other connections until ``newcomer`` fits. Returns False if too few are idle."""
        while len(self.open) > self.limits.connections_max:
            oldest = next((each for each in self.idle if each is not newcomer), None)
            if oldest is None:
                return False
            oldest.abort()
        return True

    def sweep(self, now: float) -> None:
        self.date_line = b"date: %b\r\n" % formatdate(usegmt=True).encode()
        for_each(self.timed, lambda connection: connection.check_deadlines(now))
        expired = takewhile(lambda each: now - self.idle[each] >= self.limits.idle_ms_max / 1000, self.idle)
        for_each((each for each in expired if each not in self.timed), lambda each: each.close(lingers=False))

    def close_unused(self, now: float) -> None:
        """Close the connections that are not in use. Call this until the others have ended with a response."""
        self.is_stopping = True
        unused = takewhile(lambda each: now - self.idle[each] >= IN_USE_SECONDS, self.idle)
        for_each(unused, Connection.close_if_unused)


class Connection(CallerSocket):
    """Starts one request at a time, and the next after ``finish``. The ``on_`` methods are callbacks of httptools."""

    def __init__(self, sock: socket, client: tuple[str, int] | None, shared: Connections) -> None:
        super().__init__(sock, client, shared)
        self.active: ServedRequest | None = None
        self.upgraded: UpgradedConnection | None = None
        self._queued: list[ServedRequest] = []
        self._queued_bytes = 0
        self._incomplete: ServedRequest | None = None
        """The active or queued request whose body is arriving."""
        self._is_starting = False
        self._parser: httptools.HttpRequestParser | None = httptools.HttpRequestParser(self)
        self._url = b""
        self._root = ""
        self._headers: dict[bytes, bytes] = {}
        self._head_bytes = 0
        self._unparsed_bytes = 0
        """The bytes received since the last head or piece of a body. The parser buffers an unfinished header."""
        self._is_within_head = False
        self._head_deadline = math.inf
        self._has_received_http = False
        shared.open.add(self)
        shared.idle[self] = time.monotonic()
        self._is_surplus = not shared.make_room(self)
        """Whether the connection exceeds ``connections_max``, and stays open only until its request is refused.

        The form of that refusal depends on the headers. The connection counts as idle, so the next one replaces it.
        """

    # --- parsing

    def _on_data(self, data: bytes) -> None:
        if self.upgraded is not None:
            self.upgraded.data_received(data)
            return
        self._has_received_http |= bool(data)
        self._unparsed_bytes += len(data)
        try:
            self._parse(data)
            if self._unparsed_bytes > self._limits.head_bytes_max:
                raise self._head_too_large()
        except Problem as problem:
            self._refuse(problem)
        except httptools.HttpParserError as error:
            if not isinstance(error.__context__, Problem | _PipelineFull | httptools.HttpParserError | None):
                raise  # A callback has a bug.
            self._refuse(_problem_of(error))
        self._queued_bytes = self._queued_bytes + len(data) if self._queued and self.active is not None else 0
        if self.active is not None:
            self.active.notify()
            self.limit_reading()
        elif self._queued:
            self._start_queued()
        elif self.upgraded is None and (self._is_within_head or not self._url):  # An empty line may follow a request.
            self._await_head()

    def _parse(self, data: bytes) -> None:
        while True:
            assert self._parser is not None
            try:
                return self._parser.feed_data(data)
            except httptools.HttpParserUpgrade as upgrade:
                rest, protocol = data[upgrade.args[0] :], self._headers.get(b"upgrade")
            if protocol is None:
                raise Problem(400, "malformed", "this gateway is not a proxy")
            is_alone = self.active is None and not self._queued
            if protocol.lower() == b"websocket" and is_alone and TUNNEL_PATH.search(self._url):
                return self._upgrade(self._encode_head() + rest)
            # Java and "curl --http2" offer an upgrade to HTTP/2. The parser then skips the body, so an empty value
            # would be stored. Parse the request again without the Upgrade header.
            del self._headers[b"upgrade"]
            data = self._encode_head() + rest
            self._parser = httptools.HttpRequestParser(self)

    def _encode_head(self) -> bytes:
        assert self._parser is not None
        first = b"%b %b HTTP/%b\r\n" % (self._parser.get_method(), self._url, self._parser.get_http_version().encode())
        headers = self._headers | ({b"shardraft-root": self._root.encode()} if self._root else {})
        return b"".join([first, *[b"%b: %b\r\n" % header for header in headers.items()], b"\r\n"])

    def _upgrade(self, request: bytes) -> None:
        from shardraft.gateway.upgraded import UpgradedConnection

        scope = {**self.scope, "raw_path": self._url, "root_path": self._root, "headers": list(self._headers.items())}
        self.upgraded = UpgradedConnection(request, scope, self)
        self._unparsed_bytes, self._head_deadline = 0, math.inf
        self.shared.idle.pop(self, None)
        self.shared.start_websocket(self.upgraded)

    def on_message_begin(self) -> None:
        if len(self._queued) + (self.active is not None) > self._limits.pipelined_max:
            raise _PipelineFull
        self._url, self._root, self._headers = b"", "", {}
        self._head_bytes, self._is_within_head = 0, True

    def on_url(self, url: bytes) -> None:
        self._url += url
        self._head_bytes += len(url)
        if self._head_bytes > self._limits.head_bytes_max:
            raise self._head_too_large()

    def on_header(self, name: bytes, value: bytes) -> None:
        self._head_bytes += len(name) + len(value) + _HEADER_OVERHEAD_BYTES
        if self._head_bytes > self._limits.head_bytes_max:
            raise self._head_too_large()
        if not self._is_within_head:
            return  # A trailer must not change a request that may already have been admitted.
        name = name.lower()
        if name not in _DROPPED_HEADERS:
            headers, value = self._headers, value.rstrip(b" \t")
            headers[name] = headers[name] + b", " + value if name in headers else value
        elif name == b"shardraft-root":
            # A proxy that strips its path prefix also normalizes the path, which changes keys such as "a//b". Instead,
            # the proxy can pass the path unchanged and name its prefix in this header.
            if not _ROOT.fullmatch(root := value.rstrip(b"/ ")):
                raise Problem(400, "malformed", "the Shardraft-Root header must be a path, such as /store")
            self._root = root.decode()

    def _head_too_large(self) -> Problem:
        detail = f"the request line and headers are above the limit of {self._limits.head_bytes_max} bytes"
        return Problem(431, "too_large", detail)

    def on_headers_complete(self) -> None:
        parser, url = self._parser, self._url
        assert parser is not None
        if self._is_surplus:
            self._is_surplus = not self.shared.make_room(self)  # A client may connect long before its first request.
            if self._is_surplus:
                raise Problem(503, "overloaded", "this gateway has reached its connection limit (connections_max)")
        if parser.should_upgrade():
            return
        self._unparsed_bytes, self._is_within_head, self._head_deadline = 0, False, math.inf
        if not url.isascii():
            raise Problem(400, "malformed", "the URL is not ASCII: percent-encode keys")
        if url[:1] == b"/" and ord("#") not in url:
            path, _, query = url.partition(b"?")
        else:
            parts = httptools.parse_url(url)
            path, query = parts.path or b"/", parts.query or b""
        request = self._incomplete = ServedRequest(self, parser.get_method().decode(), path, query, self._headers)
        if self._root:
            request.root, request.path = self._root, path_below(self._root, path)
        request.is_http_1_0 = parser.get_http_version() == "1.0"
        request.keeps_alive = parser.should_keep_alive() and not request.is_http_1_0
        self._queued.append(request)

    def on_body(self, body: bytes) -> None:
        assert self._incomplete is not None
        self._unparsed_bytes = 0
        self._incomplete.add_to_body(body)

    def on_message_complete(self) -> None:
        if self._incomplete is not None:  # An upgrade has no request.
            self._incomplete.is_complete, self._incomplete = True, None

    def _refuse(self, problem: Problem) -> None:
        """Send ``problem`` and close the connection.

        If the caller would mistake ``problem`` for the response to an earlier request, it is not sent, and the
        connection closes after the pending responses.
        """
        self._ignores_input = True
        if self._queued and self._queued[-1] is self._incomplete:
            self._queued.pop()
        last = self._queued[-1] if self._queued else self.active
        if last is not None and (last.is_complete or last.response_started):
            last.keeps_alive = False
            return
        response = problem.response
        if self._is_surplus and response.status == 503 and self._parser is not None:
            path = path_below(self._root, self._url.partition(b"?")[0])
            response = for_event_source(response, self._parser.get_method().decode(), path, self._headers)
        self.write(encode_refusal(response.status, response.media_type, response.body))
        self.close()

    # --- the order of requests

    def _start_queued(self) -> None:
        """Start the next request, once the caller has read the previous response."""
        if self._is_starting:  # A request has finished within the loop below.
            return
        self._is_starting = True
        while self._queued and self.active is None and not (self.unsent or self.is_closing):
            if self.shared.is_behind and self._queued[0].method == "GET" and self._has_disconnected():
                self.abort()
            else:
                request = self.active = self._queued.pop(0)
                self.shared.idle.pop(self, None)
                self.shared.start_request(request)
        self._is_starting = False
        if self._queued or self._incomplete or not self._is_reading:
            self.limit_reading()

    def limit_reading(self) -> None:
        """Read only while little input is buffered. A stream reads past queued requests, to notice a disconnect."""
        reads_on = self.active is not None and self.active.awaits_disconnect and self._queued_bytes < READ_BYTES
        is_body_waiting = self._incomplete is not None and len(self._incomplete.received) > READ_BYTES
        self.set_reading(not is_body_waiting and (reads_on or not self._queued))

    def finish(self, request: ServedRequest) -> None:
        """End the active request. Its handler has returned."""
        self.active = None
        if self.is_closed:
            return
        if not self.unsent:
            self.shared.idle[self] = time.monotonic()
        if not (request.keeps_alive and request.has_responded):
            self.close()
        elif self._queued:
            self._start_queued()
        elif self._is_within_head:
            self._await_head()

    def _on_drained(self) -> None:
        if waiting := self.upgraded or self.active:
            waiting.notify()
        else:
            self.shared.idle.setdefault(self, time.monotonic())
            self._start_queued()

    # --- timeouts and the end

    def _await_head(self) -> None:
        if self._head_deadline == math.inf and not self.is_closing:
            self._head_deadline = time.monotonic() + self._limits.head_ms_max / 1000
            self.shared.timed.add(self)

    def check_deadlines(self, now: float) -> None:
        if now >= self._abort_at:
            self.abort()
        if self.is_closing:
            return
        if now >= self._head_deadline and self._has_received_http:
            seconds = self._limits.head_ms_max / 1000
            self._refuse(Problem(408, "request_timeout", f"the request's headers did not arrive within {seconds:g} s"))
        elif now >= self._head_deadline:
            # Handshakes are slow when many watchers reconnect at once. An EventSource would take a 408 for the response
            # to the request that it is about to send, and stop for good. After a close, it reconnects.
            self.close()
        awaits_body = self.active is not None and self.active.check_body_deadline(now)
        if not awaits_body and self._abort_at == self._head_deadline == math.inf:
            self.shared.timed.discard(self)

    def close_if_unused(self) -> None:
        """Close this idle connection, unless a request has begun to arrive."""
        if self._head_deadline == math.inf and not self._has_unread_data():
            self.close(lingers=False)

    def close(self, *, lingers: bool = True) -> None:
        super().close(lingers=lingers)
        self._drop_requests()

    def abort(self) -> None:
        super().abort()
        self.shared.open.discard(self)
        self.shared.timed.discard(self)
        self.shared.idle.pop(self, None)
        self._drop_requests()
        self.upgraded = None

    def _drop_requests(self) -> None:
        self._queued.clear()
        self._parser = self._incomplete = None  # Both refer to this connection, which only a collection would free.
        if waiting := self.upgraded or self.active:
            waiting.notify()
