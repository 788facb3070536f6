"""Runs a gateway in a thread of the test process, and calls it with ``http.client`` or over a raw socket."""

from __future__ import annotations

import http.client
import json
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

import attrs

from shardraft.gateway import Gateway
from shardraft.gateway.serving import GatewayServer

TIMEOUT_SECONDS = 60


@attrs.frozen
class Response:
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    def problem(self, status: int) -> dict[str, Any]:
        assert (self.status, self.headers["content-type"]) == (status, "application/problem+json"), self.body
        assert self.json["status"] == status
        return self.json


@attrs.frozen
class Caller:
    port: int
    tls: ssl.SSLContext | None = None

    def __call__(self, method: str, path: str, body: Any = None, **headers: str) -> Response:
        with self.open(method, path, body, **headers) as response:
            return Response(response.status, response.headers, response.read())

    @contextmanager
    def open(self, method: str, path: str, body: Any = None, **headers: str) -> Iterator[http.client.HTTPResponse]:
        kind = (
            http.client.HTTPConnection if self.tls is None else partial(http.client.HTTPSConnection, context=self.tls)
        )
        with closing(kind("127.0.0.1", self.port, timeout=TIMEOUT_SECONDS)) as connection:
            connection.request(method, path, body, {name.replace("_", "-"): text for name, text in headers.items()})
            with connection.getresponse() as response:
                yield response

    def connect(self, sent: bytes = b"") -> socket.socket:
        """Open a raw connection and send ``sent``. Its receive buffer is small, so that not reading causes
        backpressure.
        """
        connection = socket.socket()
        connection.settimeout(TIMEOUT_SECONDS)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 << 10)
        connection.connect(("127.0.0.1", self.port))
        connection.sendall(sent)
        return connection

    def raw(self, sent: bytes) -> Response:
        with self.connect(sent) as connection:
            return read_response(connection)


def head(method: str, path: str, *lines: str) -> bytes:
    return "\r\n".join([f"{method} {path} HTTP/1.1", "Host: localhost", *lines, "", ""]).encode()


def read_response(connection: socket.socket) -> Response:
    with http.client.HTTPResponse(connection) as response:
        response.begin()
        return Response(response.status, response.headers, response.read())


def rest_of(connection: socket.socket) -> bytes:
    with connection.makefile("rb") as file:
        return file.read()


@contextmanager
def served(gateway: Gateway) -> Iterator[Caller]:
    server = GatewayServer(gateway)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            caller = Caller(listener.getsockname()[1])
            assert caller("GET", "/healthz").status == 200
            yield caller
        finally:
            server.should_exit = True
            thread.join()
