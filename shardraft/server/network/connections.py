"""Admits and serves inbound connections from clients, peers and child learners."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, TypeAlias

import attrs

from shardraft.access.roles import NEEDED, Principal
from shardraft.errors import ErrorCode, ProtocolError, ShardraftError, Unavailable
from shardraft.host.events import (
    ConnectionClosed,
    Event,
    HostDiscovered,
    HostsFenced,
    LinkFrameReceived,
    PeerConnected,
    PeerDisconnected,
)
from shardraft.host.host import Host
from shardraft.host.identity.guard import IdentityGuard
from shardraft.host.identity.incarnations import Start
from shardraft.host.messages import MESSAGES_TO_PARENT, LevelNotice
from shardraft.host.serving.client_accounts import ClientAccount
from shardraft.host.turn import FenceHosts
from shardraft.levels import FEATURE_LEVEL
from shardraft.requests import AddressRequest, ClientRequest, ErrorReply, MapRequest, StatusRequest
from shardraft.requests.admin import ID_CONFLICT_REMEDY, IdConflict
from shardraft.requests.clients import printable_name
from shardraft.requests.kinds import Right
from shardraft.server.loop.inbox import Inbox
from shardraft.server.loop.turns import Network
from shardraft.server.network.after_restore import AfterRestore
from shardraft.server.network.audit import UNAUDITED, ConnectionAudit
from shardraft.server.network.client_list import ClientList
from shardraft.server.network.intake import ClientIntake, Gate, LinkIntake, PeerIntake
from shardraft.server.network.joining import AddressChecks, Refuse
from shardraft.server.network.peer_book import PeerBook
from shardraft.server.startup.old_versions import check_client_level, check_host_level
from shardraft.shards.founding import FRESH, RESTORED, PeerIdentity, may_match
from shardraft.storage.log.clock import now_us
from shardraft.transport.connection import Connection
from shardraft.transport.handshake import check_cluster
from shardraft.transport.log_events import Record, RequestDenied
from shardraft.transport.pools import is_host_client
from shardraft.types import Endpoint, HostId, Identity, Upstream
from shardraft.wire.client import encode_reply
from shardraft.wire.hello import Hello, HelloReply, Role
from shardraft.wire.peer import KEEPALIVE_FRAME, encode_link_frame

_DATA_RIGHTS: Final = (Right.READ, Right.WRITE)

EncodeNotice: TypeAlias = Callable[[tuple[LevelNotice]], bytes]
"""Encodes a ``LevelNotice`` as a frame for one kind of connection: to a peer or to a child."""


class Connections:
    """The inbound connections of one process. ``admit`` and ``serve`` are the callbacks of the ``Listener``.

    ``Host.addresses`` decides which hosts may connect as voter hosts.
    """

    def __init__(
        self,
        host: Host,
        identity: Identity,
        book: PeerBook,
        inbox: Inbox,
        network: Network,
        address_checks: AddressChecks,
        guard: IdentityGuard,
        record: Record = lambda log_event: None,
    ) -> None:
        self._host = host
        self._identity = identity
        self._book = book
        self._guard = guard
        self._inbox = inbox
        self._network = network
        host.fencing.is_connected = lambda peer: peer in network.peers
        host.addresses.is_fenced = book.incarnations.is_fenced
        self._address_checks = address_checks
        self._record = record
        self.gate = Gate()
        """While the gate is closed, requests fail with ``Unavailable`` and are not applied, so routers retry
        elsewhere.
        """
        self.on_peer: Callable[[HostId], None] = lambda host: None
        """Called with the id of each voter host that connects."""
        self.on_former_cluster: Callable[[Hello], None] = lambda hello: None
        """Called with a hello from the cluster that this host had before it was emptied. It must stop the process."""
        self.clients = ClientList()
        self.after_restore = AfterRestore(host, identity)
        self._numbers = 0
        self._peer_links: dict[HostId, Connection] = {}
        """The newest inbound connection of each voter host."""
        self._others: dict[Connection, Hello] = {}
        """The connections of voter hosts and child learners, with their hellos."""

    def next_number(self) -> int:
        """Return a new connection number, unique within this process."""
        self._numbers += 1
        return self._numbers

    def admit(self, hello: Hello) -> HelloReply:
        """Check a hello whose protocol version is supported, and return the reply.

        Raises ``ProtocolError`` to reject the connection. The message is sent to the other side.
        """
        if hello.role is Role.CLIENT:
            check_client_level(hello)
        elif hello.role is Role.PEER and hello.identity is not None:
            is_same = hello.cluster_id == self._identity.cluster_id
            if self._guard.is_called_by_former_cluster(hello.host, hello.identity, has_same_cluster_id=is_same):
                self.on_former_cluster(hello)
        if self._guard.awaits_restored_cluster and hello.cluster_id not in (b"", self._identity.cluster_id):
            # Reported as a mismatch, this host's wrong id would look like a second cluster.
            raise ProtocolError(ErrorCode.UNAVAILABLE, self._guard.why_pending())
        if not self._answers_any_cluster_id(hello):
            self.after_restore.check(hello, is_restored=self._is_restored())
            check_cluster(hello.cluster_id, self._identity.cluster_id)
        self._check_endpoint(hello)
        if hello.role is Role.CLIENT:
            self.after_restore.check_client(hello, self._guard.record.founding_id)
            self._guard.admit_client(hello.founding_id)
        else:
            self._check_level(hello.host, hello.feature_level)
        if hello.role is Role.PEER and self._reuses_id(hello) and self._host.addresses.readmit(hello.host):
            self._inbox.wake()
        if hello.role is Role.PEER and not hello.is_probe:
            self._admit_peer(hello)
        elif hello.role is Role.LEARNER and (not hello.host or self._is_voter_id(hello.host)):
            text = f"a learner needs an id that no voter host has, not {hello.host}"
            raise ProtocolError(ErrorCode.PERMISSION_DENIED, text)
        elif hello.role is Role.LEARNER:
            if hello.cluster_id or not hello.is_probe:  # A learner has no identity while it asks for the cluster id.
                self._guard.admit_child(hello.host, identity_in(hello))
            self._host.tree.feed.check_capacity(hello.host)
            self._check_learner_id(hello)
        return self._reply_to(hello)

    def _reply_to(self, hello: Hello) -> HelloReply:
        identity = self._identity
        # Founders start a cluster at the lowest level in their answers, so an empty host answers with its hold.
        may_be_founding = hello.is_probe and self._guard.is_pending
        return HelloReply(
            feature_level=self._host.levels.notice.able if may_be_founding else FEATURE_LEVEL,
            cluster_id=identity.cluster_id,
            host=identity.host,
            tier=self._host.tier,
            incarnation=identity.incarnation,
            boot_nonce=identity.boot_nonce,
            founding_id=self._guard.record.founding_id,
            identity=self._present(hello) if hello.role is not Role.CLIENT else None,
            is_stranded=self.after_restore.is_stranded,
            is_cut_off=self._host.tier > 0 and self._host.tree.upstream is not Upstream.CONNECTED,
        )

    def _is_voter_id(self, host: HostId) -> bool:
        """Unlike ``AddressBook.knows``, this also works on a learner."""
        shard_map = self._host.addresses.shard_map
        return shard_map is not None and shard_map.host_by_id(host) is not None

    def _is_restored(self) -> bool:
        """Returns whether this cluster was restored from a backup, even before this process joined it."""
        return self._book.is_restored or self._guard.record.founding_id.startswith(RESTORED)

    def _reuses_id(self, hello: Hello) -> bool:
        """Returns whether ``hello`` comes from a new data directory, to which a removal of its id does not apply."""
        guard, theirs = self._guard, identity_in(hello)
        if theirs.founding_id:
            return guard.has_rejoined(hello.host, theirs) and may_match(theirs.founding_id, guard.record.founding_id)
        # An empty host can rejoin only through peers that have met its id. Without any, it joins as a new host.
        return hello.cluster_id == self._identity.cluster_id and not guard.present_to(hello.host).met_incarnation

    def _check_learner_id(self, hello: Hello) -> None:
        """Refuse an occasional hello of a learner whose id is in conflict, so that both sides log the reason.

        A lasting refusal could shut out the learner that clients depend on, since either may be the mistaken one.
        """
        if hello.is_probe or hello.boot_nonce == self._identity.boot_nonce:
            return
        conflicts, at_us = self._host.tree.id_conflicts, now_us()
        if conflicts.connected(hello.host, hello.boot_nonce, hello.endpoint, at_us):
            conflict = IdConflict(hello.host, conflicts.current(at_us)[hello.host])
            raise ProtocolError(ErrorCode.INVALID_ARGUMENT, f"{conflict.describe()}: {ID_CONFLICT_REMEDY}")

    def _admit_peer(self, hello: Hello) -> None:
        guard, addresses, host = self._guard, self._host.addresses, hello.host
        if not addresses.accepts_host(host, hello.endpoint):
            guard.check_fenced(host, identity_in(hello))
            text = f"host {host} is not a voter host of this cluster other than host {self._identity.host}"
            if addresses.shard_map is not None and host in addresses.shard_map.removed_hosts():
                text += ". It was removed: to add it again, start it on an empty data directory with --rejoin-if-empty"
            raise ProtocolError(ErrorCode.PERMISSION_DENIED, text)
        guard.admit_peer(host, Start(hello.incarnation, hello.boot_nonce), identity_in(hello))

    def _answers_any_cluster_id(self, hello: Hello) -> bool:
        """Returns whether ``hello`` is an empty host's probe that is accepted even if its cluster id differs.

        An empty host derives its cluster id from its options, which gives the wrong id if the cluster was restored.
        """
        if not hello.is_probe or hello.identity is None or hello.identity.founding_id:
            return False
        record = self._guard.record
        if self._is_restored():
            return True
        # A host that joined after a restore by version 0.1.0 has no record of that restore. So unless the cluster may
        # be newly founded, accept the probe of any known peer.
        return self._is_in_map(hello) and hello.host in record.peers and not may_match(record.founding_id, FRESH)

    def _is_in_map(self, hello: Hello) -> bool:
        shard_map = self._host.addresses.shard_map
        address = None if shard_map is None else shard_map.host_by_id(hello.host)
        return address is not None and address.endpoint == hello.endpoint

    def _present(self, hello: Hello) -> PeerIdentity:
        is_stranger = hello.cluster_id not in (b"", self._identity.cluster_id) and not self._is_in_map(hello)
        return attrs.evolve(
            self._guard.present_to(hello.host),
            is_connected=hello.host in self._network.peers,
            is_unwelcome=is_stranger or not self._host.addresses.accepts_host(hello.host, hello.endpoint),
        )

    def introduce(self, hello: Hello, peer: HostId) -> Hello:
        """Return ``hello`` with the identity that this process presents to ``peer``."""
        return attrs.evolve(hello, identity=self._guard.present_to(peer))

    def record_conflict(self, peer: HostId, text: str) -> None:
        """Record that a peer, or a parent (``NO_HOST``), rejected this process as a member of another cluster."""
        self._guard.record_conflict(peer, text.removeprefix("refused the hello: "))

    def _check_endpoint(self, hello: Hello) -> None:
        """Raise ``ProtocolError`` if a host or learner advertises an invalid address, which would spread to others.

        A known voter host is exempt, because its hello does not change its stored address.
        """
        if hello.role is Role.CLIENT or not hello.endpoint or self._host.addresses.knows(hello.host):
            return
        try:
            Endpoint.of(hello.endpoint)
        except ValueError as error:
            text = f"host {hello.host} advertises an invalid address: {error}"
            raise ProtocolError(ErrorCode.INVALID_ARGUMENT, text) from None

    async def serve(self, connection: Connection, hello: Hello) -> None:
        """Serve one admitted connection until it closes."""
        if hello.is_probe:
            self.on_peer(hello.host)
            return
        if hello.role is not Role.CLIENT:
            self._others[connection] = hello
        if hello.role is not Role.CLIENT or is_host_client(connection, hello):
            connection.probe_while_idle()
        try:
            await self._serve(connection, hello)
        finally:
            self._others.pop(connection, None)

    async def _serve(self, connection: Connection, hello: Hello) -> None:
        if hello.role is Role.PEER:
            await self._serve_peer(connection, hello)
            return
        if hello.role is Role.LEARNER:
            self.send_level(connection, hello.host, hello.feature_level, encode_link_frame)
        number = self.next_number()
        self._network.connections[number] = connection
        try:
            if hello.role is Role.CLIENT:
                if self._host.tier:
                    self.after_restore.clients[connection] = False
                await self._serve_client(connection, number, hello)
            else:
                await self._serve_child(connection, number, hello)
        finally:
            self.after_restore.clients.pop(connection, None)
            del self._network.connections[number]
            put = self._inbox.clients.put if hello.role is Role.CLIENT else self._inbox.put
            put(ConnectionClosed(now_us(), number))

    async def _serve_peer(self, connection: Connection, hello: Hello) -> None:
        host = hello.host
        former = self._peer_links.get(host)
        self._peer_links[host] = connection
        if former is not None:
            former.close()  # The peer has abandoned its previous connection, and the close may never arrive.
        if self._host.addresses.lacks_address(host):
            self._inbox.put(HostDiscovered(now_us(), host, hello.endpoint))
        self._inbox.put(PeerConnected(now_us(), host))
        self.on_peer(host)

        heartbeat_ms = self._host.config.raft.heartbeat_ms
        intake = PeerIntake(self._inbox.put, host, heartbeat_ms, partial(connection.send, KEEPALIVE_FRAME))
        try:
            await connection.serve_frames(intake.take, self._inbox, intake.take_partial)
        finally:
            if self._peer_links.get(host) is connection:
                # Report a disconnect only if no newer connection of the same host has replaced this one.
                del self._peer_links[host]
                self._inbox.put(PeerDisconnected(now_us(), host))

    async def _serve_client(self, connection: Connection, number: int, hello: Hello) -> None:
        def refuse(request_id: int, error: ShardraftError) -> None:
            if not connection.send(encode_reply(ErrorReply(request_id, error))):
                connection.close()  # The client does not read its replies.

        def check(request: AddressRequest) -> None:
            self._address_checks.begin(request, number, refuse)

        def guard(request: ClientRequest) -> ClientRequest | None:
            if principal is not None:
                shard_map = self._host.addresses.shard_map if has_prefix else None
                slot_bytes = None if shard_map is None else shard_map.partitioning.slot_bytes
                try:
                    request = principal.check_request(request, slot_bytes)
                except ShardraftError as error:
                    self._record(RequestDenied(connection.remote, str(error), *connection.holder))
                    refuse(request.request_id, error)
                    return None
            if is_early and not self._permits_early_client(connection, hello, request, refuse):
                return None
            if type(request) not in UNAUDITED:
                audit.log(request)
            return request

        audit = ConnectionAudit(connection, lambda: self._host.addresses.shard_map, self._record)
        principal = None if connection.tls is None else connection.tls.principal
        has_prefix = principal is not None and any(grant.prefix for grant in principal.grants)
        is_early = self._guard.is_pending
        permitted: frozenset[type] = frozenset()
        if not is_early:
            permitted = UNAUDITED if principal is None else principal.always_permitted()
        intake = ClientIntake(self._inbox.clients.put, number, self.gate, refuse, check, guard, permitted)
        windows = self._host.outbox.pacing.windows
        windows[number] = connection.reply_window(self._inbox.wake)
        accounts = self._host.outbox.clients.accounts
        accounts[number] = ClientAccount(printable_name(hello.client_name), connection.remote)
        if not is_host_client(connection, hello):
            self.clients.add(connection, intake, accounts[number], now_us())
        try:
            await connection.serve_frames(intake.take, self._inbox.clients)
        finally:
            del windows[number], accounts[number]
            self.clients.remove(connection)

    def fence(self, command: FenceHosts) -> None:
        """Fence the hosts in ``command``: persist the decision, close their connections, and notify the local ``Host``.

        Raises ``StorageError`` if the decision cannot be persisted.
        """
        self._book.fence(command.hosts)
        for host in self._peer_links.keys() & set(command.hosts):
            self._peer_links[host].close()
        self._inbox.put(HostsFenced(now_us(), command))

    def _permits_early_client(
        self, connection: Connection, hello: Hello, request: ClientRequest, refuse: Refuse
    ) -> bool:
        """Returns whether to process a request from a client that connected before this process had a founding id.

        Neither side could check the id during that handshake. If the result is False, an error reply has been sent.
        """
        guard, right = self._guard, NEEDED[type(request)]
        # A client keeps the cluster id of its first map, so it must not get a map with the wrong one.
        is_withheld = isinstance(request, MapRequest) and guard.doubts_cluster_id(self._host.addresses.others)
        if isinstance(request, StatusRequest) or (right in (Right.MAP, Right.ADMINISTER) and not is_withheld):
            return True
        if guard.is_pending:
            refuse(request.request_id, Unavailable(guard.why_pending()))
            return False
        if hello.founding_id == guard.record.founding_id or not (hello.founding_id or right in _DATA_RIGHTS):
            return True
        refuse(request.request_id, Unavailable(f"host {guard.host} has just joined its cluster: connect again"))
        connection.close()
        return False

    async def _serve_child(self, connection: Connection, number: int, hello: Hello) -> None:
        heartbeat_ms = self._host.config.raft.heartbeat_ms
        # Bind a shared certificate to the id that ``admit`` has checked.
        child = None if connection.tls is None else attrs.evolve(connection.tls.principal, host=hello.host)
        put = self._inbox.put if child is None else partial(self._put_permitted, child)
        intake = LinkIntake(put, number, heartbeat_ms, partial(connection.send, KEEPALIVE_FRAME))
        await connection.serve_frames(intake.take, self._inbox, intake.take_partial)

    def _put_permitted(self, child: Principal, event: Event) -> None:
        if isinstance(event, LinkFrameReceived):
            for message in event.messages:
                child.check_message(message, MESSAGES_TO_PARENT)
        self._inbox.put(event)

    def check_peer(self, reply: HelloReply, expected: HostId) -> None:
        """Check the hello reply of a voter host that this process dialed, as ``admit`` checks an inbound hello.

        Raises ``ProtocolError`` to reject the peer.
        """
        if reply.host != expected:
            text = f"host {expected} was expected there and host {reply.host} answered: a wrong address?"
            raise ProtocolError(ErrorCode.PERMISSION_DENIED, text)
        self._check_level(reply.host, reply.feature_level)
        self._guard.admit_peer(reply.host, Start(reply.incarnation, reply.boot_nonce), identity_in(reply))

    def check_parent(self, reply: HelloReply) -> None:
        """Raises ``ProtocolError`` for a parent that this learner must not follow."""
        if reply.host == self._identity.host and reply.boot_nonce != self._identity.boot_nonce:
            text = f"this learner and its parent have the same id {reply.host}: {ID_CONFLICT_REMEDY}"
            raise ProtocolError(ErrorCode.INVALID_ARGUMENT, text)
        if reply.tier and self._is_voter_id(reply.host):
            text = f"a learner answers there with the id of voter host {reply.host}: give it another --id"
            raise ProtocolError(ErrorCode.PERMISSION_DENIED, text)
        check_host_level(reply)
        self._guard.admit_parent(identity_in(reply))

    # Feature levels (``host.control.levels``).

    def _check_level(self, host: HostId, supported: int) -> None:
        in_use = self._host.levels.in_use
        if supported < in_use:
            text = (
                f"this cluster uses feature level {in_use}, but the version of host {host} supports only level "
                f"{supported}: upgrade host {host} to the version of the other hosts"
            )
            raise ProtocolError(ErrorCode.UNIMPLEMENTED, text)

    def send_level(self, connection: Connection, host: HostId, supported: int, encode: EncodeNotice) -> None:
        """Send this host's feature level notice, or close the connection if the other side's version is too old.

        ``supported`` is the highest level that the other side supports. The notice must precede every message that
        depends on the level.
        """
        try:
            self._check_level(host, supported)
        except ProtocolError as error:
            connection.fail(error)
            return
        if not connection.send(encode((self._host.levels.notice,))):
            connection.close()  # Later messages must not arrive without the notice.

    def send_levels(self) -> None:
        """Send the level notice to all child learners, and disconnect peers that do not support the level in use.

        Peers receive the notice on this host's outbound connections instead (``links``).
        """
        for connection, hello in tuple(self._others.items()):
            if hello.role is Role.LEARNER:
                self.send_level(connection, hello.host, hello.feature_level, encode_link_frame)
            elif hello.feature_level < self._host.levels.in_use:
                connection.close()  # The peer is sent the reason when it reconnects.


def identity_in(message: Hello | HelloReply) -> PeerIdentity:
    """Return the identity in a message between hosts or learners. Raises ``ProtocolError`` if it has none."""
    if message.identity is None:
        raise ProtocolError(ErrorCode.INVALID_ARGUMENT, f"host {message.host} has presented no identity")
    return message.identity


def hello_of(identity: Identity, role: Role, endpoint: str) -> Hello:
    """Return the hello that this process sends on its outbound connections."""
    return attrs.evolve(
        Hello(role=role),
        cluster_id=identity.cluster_id,
        host=identity.host,
        endpoint=endpoint,
        incarnation=identity.incarnation,
        boot_nonce=identity.boot_nonce,
    )
