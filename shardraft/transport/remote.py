"""Another host or learner, whose name may have several addresses (docs/protocol/connections.md)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

import attrs
import trio

from shardraft.config import Limits, TransportConfig
from shardraft.errors import ErrorCode, ProtocolError
from shardraft.platform.names import NEXT_ADDRESS_SECONDS, most_specific
from shardraft.tls.credentials import Credentials
from shardraft.transport.budget import outbound_socket
from shardraft.transport.connection import Connection
from shardraft.transport.sockets import connect_tcp, find_addresses, why_not_connected
from shardraft.transport.via import Connect, dial
from shardraft.tunnel.urls import TunnelUrl
from shardraft.types import Endpoint

Result = TypeVar("Result")


def any_answer(_: object) -> bool:
    """The default for ``is_wanted``."""
    return True


@attrs.frozen(slots=True)
class Remote:
    """How to reach ``endpoint``. ``connect``, if given, replaces both the name lookup and TCP."""

    endpoint: Endpoint
    limits: Limits
    timing: TransportConfig
    credentials: Credentials | None
    via: TunnelUrl | None
    connect: Connect | None

    async def addresses(self) -> list[Endpoint]:
        """Return the current addresses of the endpoint, or with ``via`` those of the proxy. Raises ``OSError``."""
        first_hop = self.endpoint if self.via is None else self.via.proxy_for(self.endpoint)
        try:
            return await find_addresses(first_hop) if self.connect is None else [first_hop]
        except OSError as error:
            if self.via is None:
                raise
            raise OSError(f"{why_not_connected(error)} (via {self.via})") from None

    async def open(self, address: Endpoint, frame_bytes_max: int) -> Connection:
        """Connect to one of ``addresses``. Raises ``OSError`` or ``trio.TooSlowError``.

        The caller must be inside ``outbound_socket``.
        """
        connect = self.connect or connect_tcp
        with trio.fail_after(self.timing.connect_timeout_ms / 1000):
            stream, websocket = await dial(self.endpoint, self.via, self.credentials, lambda _: connect(address))
        return Connection(
            stream,
            frame_bytes_max=frame_bytes_max,
            outbox_bytes_max=self.limits.outbox_bytes_max,
            timing=self.timing,
            remote=str(self.endpoint),
            dialing=self.credentials,
            websocket=websocket,
        )

    async def ask_any(
        self,
        addresses: Sequence[Endpoint],
        frame_bytes_max: int,
        ask: Callable[[Connection], Awaitable[Result]],
        is_wanted: Callable[[Result], bool],
    ) -> tuple[Endpoint, Result]:
        """Run ``ask`` at each address until an answer ``is_wanted``. Returns that answer, or else any, and its address.

        Each attempt starts when the previous one has ended or is slow. A TCP connection alone does not decide, because
        the kernel also accepts one for a host that hangs. Without any answer, this raises ``ProtocolError``,
        ``OSError`` or ``trio.TooSlowError``.
        """
        answers: list[tuple[Endpoint, Result]] = []
        errors: list[Exception] = []

        async def attempt(address: Endpoint, ended: trio.Event) -> None:
            try:
                answer = await self._ask_at(address, frame_bytes_max, ask)
            except (ProtocolError, OSError, trio.TooSlowError) as error:
                errors.append(error)
            else:
                answers.append((address, answer))
                if is_wanted(answer):
                    nursery.cancel_scope.cancel()
            ended.set()

        async with trio.open_nursery() as nursery:
            for address in addresses:
                ended = trio.Event()
                nursery.start_soon(attempt, address, ended)
                with trio.move_on_after(NEXT_ADDRESS_SECONDS):
                    await ended.wait()
        if not answers:
            raise most_specific(errors)
        return max(answers, key=lambda each: is_wanted(each[1]))

    async def _ask_at(
        self, address: Endpoint, frame_bytes_max: int, ask: Callable[[Connection], Awaitable[Result]]
    ) -> Result:
        results: list[Result] = []

        async def converse(connection: Connection) -> None:
            results.append(await ask(connection))

        with outbound_socket(), trio.fail_after(self.timing.handshake_timeout_ms / 1000):
            connection = await self.open(address, frame_bytes_max)
            await connection.run(converse)
        if not results:
            raise ProtocolError(ErrorCode.UNAVAILABLE, "the connection broke")
        return results[0]
