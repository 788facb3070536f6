"""Fences the hosts that ``recover`` declares lost, so that their old votes and logs never count again."""

from __future__ import annotations

from collections.abc import Callable

from shardraft.errors import Conflict
from shardraft.host.context import HostContext
from shardraft.host.events import HostsFenced
from shardraft.host.turn import FenceHosts
from shardraft.requests import ErrorReply
from shardraft.requests.recovery import FenceRequest, RecoveryReply
from shardraft.types import HostId


class Fencing:
    """Handles ``FenceRequest``, and replies once the driver has persisted the fence.

    A host that is still connected cannot be fenced, because it is evidently not lost.
    """

    def __init__(self, context: HostContext) -> None:
        self._host = context.host
        self._outbox = context.outbox
        self._commands: tuple[FenceHosts, ...] = ()
        self.is_connected: Callable[[HostId], bool] = lambda peer: False
        """Returns whether the outgoing connection to a peer is up. Set by the driver.

        ``PeerConnected`` is not used for this: it reports incoming connections, which can stay open long after a
        machine has lost power.
        """

    def requested(self, connection: int, request: FenceRequest, now_us: int) -> None:
        for peer in request.hosts:
            if peer == self._host or self.is_connected(peer):
                # An operator who merely cannot reach a working host must not be told to destroy it.
                text = (
                    f"host {self._host} is still connected to host {peer}, so host {peer} is not lost: check this "
                    "client's network and run `shardraft health` on one of the hosts; only if you mean to discard "
                    f"host {peer} and its data, stop it permanently and retry"
                )
                self._outbox.reply(connection, ErrorReply(request.request_id, Conflict(text)))
                return
        if request.is_trial:
            self._outbox.reply(connection, RecoveryReply(request.request_id))
        else:
            self._commands = (*self._commands, FenceHosts(request.hosts, connection, request.request_id))

    def fenced(self, event: HostsFenced) -> None:
        self._outbox.reply(event.command.connection, RecoveryReply(event.command.request_id))

    def take_commands(self) -> tuple[FenceHosts, ...]:
        commands, self._commands = self._commands, ()
        return commands
