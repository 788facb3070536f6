"""Asks the other hosts whether the shards for which this host has found no leader have one.

A host receives Raft messages only on connections that its peers open. If they dial an outdated address, it receives
nothing, just as in a stopped cluster. Its own connections still work, so it can ask (``host.status.readiness``).
"""

from __future__ import annotations

from typing import Final

import trio

from shardraft.host.host import Host
from shardraft.requests import StatusReply, StatusRequest
from shardraft.server.network.enrollment import AskAll
from shardraft.server.network.host_client import reply_in
from shardraft.storage.log.clock import now_us

_PAUSE_SECONDS: Final = 1.0


class PeerLeaders:
    """Passes the peers' status to the readiness check. ``run`` sleeps until ``poll`` finds that it is needed."""

    def __init__(self, host: Host, ask_all: AskAll) -> None:
        self._host = host
        self._ask_all = ask_all
        self._due = trio.Event()

    def poll(self) -> None:
        if self._host.readiness.needs_peer_status(now_us()):
            self._due.set()

    async def run(self) -> None:
        """Run until cancelled."""
        host = self._host
        while True:
            await self._due.wait()
            requests = [(peer, StatusRequest(1)) for peer in host.addresses.others]
            for reply in map(reply_in, await self._ask_all(host.addresses.as_of(now_us()), requests)):
                if isinstance(reply, StatusReply):
                    host.readiness.peer_reported(reply, now_us())
            await trio.sleep(_PAUSE_SECONDS)
            self._due = trio.Event()
