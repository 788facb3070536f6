"""Limits the inbound connections, and reserves some for hosts, learners and administrators.

See docs/troubleshooting/cannot-connect.md.

With TLS, a certificate's role selects the reserve. Without TLS, administrative commands and routers that have
used ``Router.admin`` count as administrators. Programs can take only half of that reserve, so that commands still
connect. A process with ``--http`` also reserves 4 connections for its own gateway, plus one for each further
gateway process, so that ``/readyz`` works at the limit.
"""

from __future__ import annotations

import time
from typing import Final

from shardraft.errors import ErrorCode, ProtocolError
from shardraft.requests.error_texts import CONNECTION_LIMIT
from shardraft.tls.credentials import Credentials
from shardraft.transport.connection import Connection
from shardraft.transport.pacing import HANDSHAKES_PER_PASS
from shardraft.wire.hello import Hello, Purpose, Role

RESERVES: Final = ("host", "learner", "admin")
"""The roles that have a reserve each, so that none of them can keep out another."""
GATEWAY_CONNECTIONS_MAX: Final = 4
"""The reserve of the process's own gateway. It needs one connection, but earlier ones may still be closing."""
CANDIDATES_MIN: Final = 4
"""The candidates needed for each handshake of a batch, because reading a hello takes up to this many passes."""
REFUSING_SECONDS: Final = 10
"""After a refusal, the gauge ``connections_refusing`` is 1 for this long."""


def handshakes_per_pass(candidates_max: int) -> int:
    """Return the size of a batch of handshakes."""
    return max(1, min(HANDSHAKES_PER_PASS, candidates_max // CANDIDATES_MIN))


def inbound_sockets_max(general_max: int, reserved_max: int, candidates_max: int) -> int:
    """Return the limit on inbound sockets, including those that are not in a pool yet, or displaced and still closing.

    The limit exceeds the pools by one batch, because only an accepted connection can displace a silent candidate.
    """
    reserved = len(RESERVES) * reserved_max + GATEWAY_CONNECTIONS_MAX
    return general_max + reserved + candidates_max + handshakes_per_pass(candidates_max)


class ConnectionPools:
    """Assigns each connection to the general pool or, if that is full, to the reserve of its role.

    A role is known only after the hello. Until then, a connection beyond the general pool is a *candidate*.
    """

    def __init__(
        self, general_max: int, reserved_max: int, candidates_max: int, gateway: Credentials | None = None
    ) -> None:
        self.gateway_processes = 1
        """Each further process of the gateway adds a connection to its reserve."""
        self._gateway = gateway
        self._general_max = general_max
        self._reserved_max = reserved_max
        self._candidates_max = candidates_max
        self._general: set[Connection] = set()
        self._reserves: dict[str, set[Connection]] = {role: set() for role in (*RESERVES, "gateway")}
        self._candidates: dict[Connection, None] = {}
        """Oldest first. A refused connection stays here until it is closed."""
        self._host_clients: set[Connection] = set()
        """The connections that are in the hosts' reserve although the limit was not reached."""
        self._refused = 0
        self._refusing_until = 0.0

    def gauges(self) -> dict[str, int]:
        """Return the named counters for status replies."""
        return {
            "connections": len(self._general),
            "connections_max": self._general_max,
            "reserved_connections": sum(map(len, self._reserves.values())) - len(self._host_clients),
            "connections_refused_total": self._refused,
            "connections_refusing": int(time.monotonic() < self._refusing_until),
        }

    def add(self, connection: Connection) -> None:
        """Count a new connection. It may displace a candidate, or silent connections could keep out a host."""
        if len(self._general) < self._general_max:
            self._general.add(connection)
            return
        if len(self._candidates) >= self._candidates_max:
            displaced = self._least_promising()
            del self._candidates[displaced]
            displaced.give_up(self._limit_error() if displaced.is_closing else self.count_refusal())
        self._candidates[connection] = None

    def _least_promising(self) -> Connection:
        if (refused := next((each for each in self._candidates if each.is_closing), None)) is not None:
            return refused
        # TLS handshakes that have begun take another round trip, so up to half of the candidates are kept for them.
        begun = [each for each in self._candidates if each.bytes_sent]
        if 2 * len(begun) > len(self._candidates):
            return begun[0]
        return next(each for each in self._candidates if not each.bytes_sent)

    def admit(self, connection: Connection, hello: Hello) -> None:
        """Find a pool for a connection whose hello has arrived. Raises ``ProtocolError`` if none has room."""
        if connection not in self._candidates:
            # The planner's connection stays open, and must not take a program's place. Half of the reserve is left for
            # the links between hosts.
            if is_host_client(connection, hello) and len(self._reserves["host"]) < self._reserved_max // 2:
                self._general.discard(connection)
                self._reserves["host"].add(connection)
                self._host_clients.add(connection)
            return
        if len(self._general) < self._general_max:
            self._general.add(connection)
        else:
            role = "gateway" if self._is_own_gateway(connection, hello) else _role_of(connection, hello)
            if role not in self._reserves or len(self._reserves[role]) >= self._limit_of(role, hello):
                raise self.count_refusal()
            self._reserves[role].add(connection)
        del self._candidates[connection]

    def _is_own_gateway(self, connection: Connection, hello: Hello) -> bool:
        if hello.purpose is not Purpose.OWN_GATEWAY:
            return False
        if connection.tls is None:
            return True
        own = None if self._gateway is None else self._gateway.certificate
        return own is not None and connection.holder == (own.common_name, own.serial)

    def _limit_of(self, role: str, hello: Hello) -> int:
        if role == "gateway":
            return GATEWAY_CONNECTIONS_MAX + self.gateway_processes - 1
        # Any number of programs may act as administrators, so half of their reserve is kept for commands.
        is_program = role == "admin" and hello.purpose is not Purpose.COMMAND
        return self._reserved_max // 2 if is_program else self._reserved_max

    def remove(self, connection: Connection) -> None:
        self._candidates.pop(connection, None)
        for pool in (self._general, self._host_clients, *self._reserves.values()):
            pool.discard(connection)

    def count_refusal(self) -> ProtocolError:
        """Count a connection that is refused at the limit, and return its error."""
        self._refused += 1
        self._refusing_until = time.monotonic() + REFUSING_SECONDS
        return self._limit_error()

    def _limit_error(self) -> ProtocolError:
        return ProtocolError(ErrorCode.OVERLOADED, f"{CONNECTION_LIMIT} {self._general_max} connections")


def is_host_client(connection: Connection, hello: Hello) -> bool:
    """Returns whether this is a host's own client connection, such as that of the placement coordinator."""
    return hello.role is Role.CLIENT and bool(hello.host) and _role_of(connection, hello) == "host"


def _role_of(connection: Connection, hello: Hello) -> str:
    """Return the role in the certificate. Without TLS, the hello is trusted like all other input."""
    if connection.tls is not None:
        return connection.tls.principal.role
    if hello.role is Role.LEARNER:
        return "learner"
    if hello.role is Role.PEER or hello.host:
        return "host"
    return "write" if hello.purpose is Purpose.DATA else "admin"
