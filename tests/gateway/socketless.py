"""A real ``Connection`` on a fake socket, which needs no event loop or cluster. The test plays caller and handler."""

from __future__ import annotations

import math
import time
from selectors import EVENT_READ, EVENT_WRITE
from socket import MSG_PEEK

from shardraft.gateway import GatewayLimits
from shardraft.gateway.admission import AdmissionPolicy
from shardraft.gateway.connection import Connection, Connections
from shardraft.gateway.exchange import TEXT, HttpResponse


class FakeSelector:
    def register(self, peer, events, _):
        peer.events = events

    modify = register

    def unregister(self, peer):
        peer.events = 0


def new_connections(limits=None):
    def start_request(request):
        request.connection.scope["peer"].requests.append(request)

    policy = AdmissionPolicy((), None, False, None)
    return Connections(FakeSelector(), policy, limits or GatewayLimits(), start_request, lambda websocket: None)


class Peer:
    """The caller of one connection. Pass ``shared`` to put several connections into one server."""

    def __init__(self, limits=None, shared=None):
        self.shared = shared or new_connections(limits)
        self.requests = []
        """The requests that were started."""
        self.unread = bytearray()
        """What the caller has sent, and the connection has not read."""
        self.output = b""
        self.window = math.inf
        """How many more bytes the socket accepts."""
        self.events = 0
        self.has_disconnected = self.has_ended = self.is_closed = False
        self._seconds = 0.0
        self.connection = Connection(FakeSocket(self), ("127.0.0.1", 1), self.shared)
        self.connection.scope["peer"] = self

    def send(self, data):
        self.unread += data
        self.poll()

    def disconnect(self):
        self.has_disconnected = True
        self.poll()

    def read(self, size):
        self.window += size
        self.poll()

    def answer(self, body=b"ok"):
        request = self.connection.active
        request.respond_at_once(HttpResponse(200, TEXT, body))
        self.connection.finish(request)
        self.poll()

    def pass_time(self, seconds):
        """Sweep as if the clock were ahead. Deadlines are still set by the real clock, so they expire early."""
        self._seconds += seconds
        self.shared.sweep(time.monotonic() + self._seconds)
        self.poll()

    def poll(self):
        """Report events to the connection, as the selector would, until there are none."""
        while True:
            ready = EVENT_READ * bool(self.unread or self.has_disconnected) | EVENT_WRITE * (self.window > 0)
            if not ready & self.events:
                return
            self.connection.on_ready(ready & self.events)


class FakeSocket:
    def __init__(self, peer):
        self._peer = peer

    events = property(lambda self: self._peer.events, lambda self, events: setattr(self._peer, "events", events))

    def recv(self, size, flags=0):
        peer = self._peer
        if not (peer.unread or peer.has_disconnected):
            raise BlockingIOError
        data = bytes(peer.unread[:size])
        if flags != MSG_PEEK:
            del peer.unread[:size]
        return data

    def send(self, data):
        peer = self._peer
        if peer.has_ended:
            raise BrokenPipeError
        if not peer.window:
            raise BlockingIOError
        size = min(len(data), peer.window)
        peer.output += data[:size]
        peer.window -= size
        return size

    def shutdown(self, _):
        self._peer.has_ended = True

    def close(self):
        self._peer.has_ended = self._peer.is_closed = True
