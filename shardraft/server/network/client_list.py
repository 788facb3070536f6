"""Measures the traffic and the cost of each client connection, for ``shardraft clients``."""

from __future__ import annotations

from collections import Counter
from heapq import nlargest
from operator import sub
from typing import Final

from shardraft.host.serving.client_accounts import ClientAccount
from shardraft.requests.clients import (
    LISTED_CLIENTS_MAX,
    NAME_CHARACTERS_MAX,
    ClientConnection,
    NameTotal,
    cost_of,
    largest_totals,
)
from shardraft.server.network.intake import ClientIntake
from shardraft.transport.connection import Connection

SAMPLE_US: Final = 5_000_000
"""The interval between samples. A rate is measured from the last sample but one."""


class _Meter:
    def __init__(self, connection: Connection, intake: ClientIntake, account: ClientAccount, now_us: int) -> None:
        self._connection = connection
        self._intake = intake
        self._account = account
        self._connected_us = now_us
        self._older = self._newer = (now_us, 0, 0, 0)

    def _totals(self, now_us: int) -> tuple[int, int, int, int]:
        transferred = self._connection.bytes_received + self._connection.bytes_sent
        return now_us, self._intake.requests, transferred, self._account.work_bytes

    def sample(self, now_us: int) -> None:
        self._older, self._newer = self._newer, self._totals(now_us)

    def rates(self, now_us: int) -> tuple[float, float, float]:
        """Return the requests, the bytes and the cost per second."""
        elapsed_us, requests, transferred, work = map(sub, self._totals(now_us), self._older)
        # Over a shorter time, the first requests of a new connection would look like a high rate.
        seconds = max(elapsed_us, SAMPLE_US) / 1e6
        return requests / seconds, transferred / seconds, cost_of(requests, transferred + work) / seconds

    @property
    def polls(self) -> int:
        return self._account.polls

    def names(self) -> list[tuple[str, bool]]:
        """Return the names that the connection counts for, each with whether it is that of a certificate."""
        connection = self._connection
        names = [(self._account.name or connection.remote.rpartition(":")[0], False)]
        if connection.tls is not None and connection.tls.peer is not None:
            names.append((connection.tls.peer.common_name[:NAME_CHARACTERS_MAX], True))
        return names

    def describe(self, now_us: int) -> ClientConnection:
        connection = self._connection
        peer = None if connection.tls is None else connection.tls.peer
        name, serial, role = ("", "", "") if peer is None else (peer.common_name, peer.serial, peer.principal.role)
        requests, transferred, cost = self.rates(now_us)
        return ClientConnection(
            connection.remote, name[:NAME_CHARACTERS_MAX], serial[:NAME_CHARACTERS_MAX], role,
            max(0, now_us - self._connected_us) // 1000, self._intake.requests, connection.bytes_received,
            connection.bytes_sent, requests, transferred, self._account.name, self._account.polls, cost,
        )  # fmt: skip


class ClientList:
    """The open client connections of one process."""

    def __init__(self) -> None:
        self._meters: dict[Connection, _Meter] = {}
        self._sample_us = 0

    def add(self, connection: Connection, intake: ClientIntake, account: ClientAccount, now_us: int) -> None:
        self._meters[connection] = _Meter(connection, intake, account, now_us)

    def remove(self, connection: Connection) -> None:
        self._meters.pop(connection, None)

    def poll(self, now_us: int) -> None:
        if now_us >= self._sample_us:
            self._sample_us = now_us + SAMPLE_US
            for meter in self._meters.values():
                meter.sample(now_us)

    def busiest(self, limit: int, now_us: int) -> tuple[int, tuple[ClientConnection, ...]]:
        """Return the number of connections, and the busiest of them."""
        meters = self._meters.values()
        listed = nlargest(min(limit, LISTED_CLIENTS_MAX), meters, key=lambda meter: meter.rates(now_us)[2])
        return len(meters), tuple(meter.describe(now_us) for meter in listed)

    def name_totals(self) -> tuple[NameTotal, ...]:
        """Return the names with the most connections or polls. Idle connections cost nothing, but count here."""
        connections: Counter[tuple[str, bool]] = Counter()
        polls: Counter[tuple[str, bool]] = Counter()
        for meter in self._meters.values():
            for name in meter.names():
                connections[name] += 1
                polls[name] += meter.polls
        return largest_totals([NameTotal(*name, count, polls[name]) for name, count in connections.items()])
