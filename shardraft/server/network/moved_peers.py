"""Sends the requests with which a host finds peers that have moved. ``host.control.address_search`` chooses them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from shardraft.errors import ProtocolError
from shardraft.host.control.address_search import AddressChange, AddressSearch
from shardraft.host.control.addresses import AddressBook
from shardraft.host.events import Tick
from shardraft.host.identity.guard import IdentityGuard
from shardraft.server.network.joining import request_map, request_once
from shardraft.server.network.links import LinkContext
from shardraft.server.options import ServerOptions
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.storage.log.clock import now_us
from shardraft.transport.connection import Connection
from shardraft.transport.handshake import shake_hands_as_client
from shardraft.types import Endpoint, HostId
from shardraft.wire.hello import Hello, HelloReply, Role

_NO_ANSWER: Final = (ProtocolError, OSError, trio.TooSlowError)


class MovedPeers:
    """Runs one search at a time. ``probe`` exchanges hellos with a peer, without opening a link to it."""

    def __init__(
        self,
        book: AddressBook,
        guard: IdentityGuard,
        options: ServerOptions,
        context: LinkContext,
        probe: Callable[[HostAddress], Awaitable[HelloReply]],
    ) -> None:
        seeds = [*options.join, *(endpoint for host, endpoint in options.peers if host != options.host)]
        self._search = AddressSearch(book, tuple(map(str, seeds)))
        self._book = book
        self._guard = guard
        self._context = context
        self._probe = probe
        self._endpoints: list[str] = []
        self._due = trio.Event()
        """Set until the current search has ended."""

    def hello_received(self, hello: Hello) -> None:
        if hello.role is Role.PEER:
            self._search.hello_received(hello.host, hello.endpoint)

    def poll(self) -> None:
        """Start a search if one is due. A host that belongs to no cluster yet could not check identities."""
        if not self._due.is_set() and not self._guard.is_pending:
            self._endpoints = self._search.poll(self._context.network.peers)
            if self._endpoints:
                self._due.set()

    async def run(self) -> None:
        """Run until cancelled. Raises ``StorageError`` if a peer's identity cannot be persisted."""
        while True:
            await self._due.wait()
            async with trio.open_nursery() as nursery:
                for endpoint in self._endpoints:
                    nursery.start_soon(self._ask, endpoint, nursery)
            self._due = trio.Event()

    async def _ask(self, endpoint: str, nursery: trio.Nursery) -> None:
        try:
            sender, shard_map = await self._fetch_map(Endpoint.of(endpoint))
        except _NO_ANSWER:
            return  # The link to each missing peer already logs its failures.
        for further in self._search.further_endpoints(shard_map):
            nursery.start_soon(self._ask, further, nursery)
        if (change := self._search.change_in(sender, shard_map)) is not None:
            await self._verify_and_store(change)

    async def _fetch_map(self, endpoint: Endpoint) -> tuple[HostId, ShardMap]:
        context, founding_id = self._context, self._guard.expected_founding_id()
        own = context.make_hello()
        hello = Hello(role=Role.CLIENT, host=own.host, cluster_id=own.cluster_id, founding_id=founding_id)

        async def ask(connection: Connection) -> tuple[HostId, ShardMap]:
            reply = await shake_hands_as_client(connection, hello)
            return reply.host, await request_map(connection)

        frame_bytes_max = context.config.limits.frame_bytes_max
        return await request_once(endpoint, frame_bytes_max, ask, context.config, context.credentials, context.via)

    async def _verify_and_store(self, change: AddressChange) -> None:
        telemetry = self._context.telemetry
        if reason := await self._why_unusable(change.host, change.new):
            telemetry.warn("peer-address-refused", peer=change.host, endpoint=change.new, reason=reason)
            return
        # Check the old address last: a peer that is reachable at both may have started between the two checks.
        has_moved = bool(await self._why_unusable(change.host, change.old))
        if has_moved and self._book.replace_address(change.host, change.old, change.new):
            telemetry.log("peer-address-changed", peer=change.host, endpoint=change.new)
            self._context.inbox.put(Tick(now_us()))

    async def _why_unusable(self, host: HostId, endpoint: str) -> str:
        """Return why ``host`` does not pass a link's identity checks at ``endpoint``, or an empty string if it does."""
        try:
            self._context.connections.check_peer(await self._probe(HostAddress(host, endpoint)), host)
        except _NO_ANSWER as error:
            return str(error) or "no answer"
        return ""
