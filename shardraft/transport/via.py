"""Opens a stream to another host or learner, directly or through the URL given with ``--via``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeAlias

import trio

from shardraft.errors import ProtocolError
from shardraft.platform.names import why_timed_out, with_lookup_failure
from shardraft.tls.credentials import Credentials
from shardraft.transport.sockets import why_not_connected
from shardraft.tunnel.urls import TunnelUrl
from shardraft.types import Endpoint

if TYPE_CHECKING:
    from shardraft.tunnel.websocket import WebSocket

Connect: TypeAlias = Callable[[Endpoint], Awaitable[trio.abc.Stream]]
"""Opens a stream or raises ``OSError``."""
Dialed: TypeAlias = tuple[trio.abc.Stream, "WebSocket | None"]


async def dial(endpoint: Endpoint, via: TunnelUrl | None, credentials: Credentials | None, connect: Connect) -> Dialed:
    """Open a stream to ``endpoint``, and return it with its WebSocket (None for a direct connection).

    Raises ``OSError``, also if the proxy rejects the request: that means the member is unreachable, not that it
    rejected this process.
    """
    if via is None:
        return await connect(endpoint), None
    try:
        websocket = via.websocket_to(endpoint, credentials)
        stream = await connect(via.proxy_for(endpoint))
        try:
            await _upgrade(stream, websocket)
        except BaseException:
            await trio.aclose_forcefully(stream)
            raise
    except (OSError, ProtocolError, trio.BrokenResourceError) as error:
        raise OSError(f"{why_not_connected(error)} (via {via})") from None
    return stream, websocket


def why_not_dialed(error: Exception, endpoint: Endpoint, via: TunnelUrl | None) -> str:
    """Return the reason why ``dial`` failed or timed out."""
    reason = why_not_connected(error)
    try:
        name = (endpoint if via is None else via.proxy_for(endpoint)).host
    except OSError:  # The URL has no valid address for this member, which ``error`` already says.
        return reason
    return with_lookup_failure(name, why_timed_out(name, reason) if isinstance(error, trio.TooSlowError) else reason)


async def _upgrade(stream: trio.abc.Stream, websocket: WebSocket) -> None:
    while not websocket.is_established:
        await stream.send_all(websocket.seal(b""))
        data = await stream.receive_some()
        if not data:
            raise OSError("the connection was closed during the WebSocket handshake")
        if websocket.open(bytes(data)):
            raise OSError("the host refused the connection before the hello: it may have too many connections")
