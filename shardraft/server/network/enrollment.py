"""Performs the network requests with which a host founds, joins or rejoins a cluster.

``host.identity`` makes the decisions. This module sends the probes and the requests for host reports that they depend
on, logs the decisions, and updates the process's readiness status.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeAlias

import attrs
import trio

from shardraft.errors import ErrorCode, ProtocolError, StorageError, Unavailable
from shardraft.host.events import Tick
from shardraft.host.host import Host
from shardraft.host.identity.guard import IdentityGuard
from shardraft.host.identity.incarnations import Start
from shardraft.host.identity.rejoin import RejoinPlan, plan_rejoin, replacement_steps
from shardraft.host.identity.upgrade import acquire_founding_id
from shardraft.levels import LEVEL_MIN
from shardraft.placement.maps import map_of
from shardraft.reporting import counted
from shardraft.requests import ClientRequest
from shardraft.requests.error_texts import Reason
from shardraft.requests.placement import REJOIN_REPORT_REQUEST, HostReport
from shardraft.server.network.connections import identity_in
from shardraft.server.network.host_client import reply_in
from shardraft.server.network.joining import request_once
from shardraft.server.network.links import LinkContext, PeerLinks
from shardraft.server.startup.old_versions import check_host_level
from shardraft.shards.founding import FRESH, is_complete
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.storage.log.clock import now_us
from shardraft.transport.connection import Connection
from shardraft.transport.handshake import shake_hands_as_client
from shardraft.transport.log_events import ConnectFailed, ConnectionRefused
from shardraft.transport.via import why_not_dialed
from shardraft.types import Endpoint, HostId, is_endpoint
from shardraft.wire.errors import reason_in
from shardraft.wire.hello import HELLO_BYTES_MAX, HelloReply

AskAll: TypeAlias = Callable[[ShardMap, Sequence[tuple[HostId, ClientRequest]]], Awaitable[list[bytes]]]

_PROBE_SECONDS_MIN: Final = 0.02
_PROBE_SECONDS_MAX: Final = 1.0
"""The pause between two probes of a peer grows from the minimum to this maximum while nothing changes."""
_REPORT_SECONDS: Final = 0.25
_DEFERRED_REPORT_SECONDS: Final = 2.0
"""Seconds between requests for host reports once a rejoined host has replaced its lost replicas, but still waits for
some shards to have a confirmed leader. The interval is long because that wait lasts as long as those shards are down.
"""


class Enrollment:
    """Probes peers, and lets ``peer_links`` dial them once this host belongs to a cluster.

    ``on_rejoin`` must stop the process and restart it with the plan.
    """

    def __init__(
        self,
        host: Host,
        guard: IdentityGuard,
        context: LinkContext,
        peer_links: PeerLinks,
        ask_all: AskAll,
        on_rejoin: Callable[[RejoinPlan], None],
    ) -> None:
        self._host = host
        self._guard = guard
        self._context = context
        self._peer_links = peer_links
        self._ask_all = ask_all
        self._on_rejoin = on_rejoin
        self._addresses: dict[HostId, HostAddress] = {}
        self._dialed: tuple[HostAddress, ...] = ()
        self._cluster_ids: dict[HostId, bytes] = {}
        self._levels: dict[HostId, int] = {}
        """The feature level in each peer's latest answer to a probe. An empty host answers with its hold, if lower."""
        self._probing: dict[HostId, trio.Event] = {}
        self._unreachable: set[HostId] = set()
        self._nursery: trio.Nursery | None = None
        self._changed = trio.current_time()
        self._seen = guard.record
        self._logged: set[HostId] = set()
        self._rejoin_waits = ""
        self._founding_waits = ""
        host.lifecycle.may_be_lost = guard.may_be_lost
        self._decide()  # A cluster of one host is founded before it serves.

    async def run(self) -> None:
        """Run until cancelled. Raises ``StorageError`` if the disk fails, or if this host can never join."""
        try:
            async with trio.open_nursery() as self._nursery:
                self.refresh()
                await self._rejoin()
                await self._replace_lost_replicas()
                await trio.sleep_forever()
        finally:
            self._nursery = None

    def connect_to(self, addresses: tuple[HostAddress, ...]) -> None:
        """Replace the list of the other voter hosts' addresses."""
        self._addresses = {address.host: address for address in addresses}
        self.refresh()

    def peer_connected(self, peer: HostId) -> None:
        """Handle an inbound connection from ``peer``: it is up, so retry a failed probe or link immediately."""
        if peer in self._unreachable and peer in self._probing:
            self._unreachable.remove(peer)
            self._probing[peer].set()
        self.refresh()
        self._peer_links.redial(peer)

    def poll(self) -> None:
        """Try to acquire a founding id, expire old reports of identity conflicts with peers, and call ``refresh``.

        Called about once a second.
        """
        if acquire_founding_id(self._host, self._guard, self._context.random, now_us()):
            self._context.inbox.put(Tick(now_us()))
        self._guard.age_conflicts()
        self.refresh()

    def refresh(self) -> None:
        """Update probes, links, the log and readiness to match the identity guard's state."""
        for peer in self._addresses:
            if self._nursery is not None and peer not in self._probing and self._needs_probe(peer):
                self._probing[peer] = trio.Event()
                self._nursery.start_soon(self._keep_probing, peer)
        dialed = () if self._guard.is_pending else tuple(self._addresses.values())
        if dialed != self._dialed:
            self._dialed = dialed
            self._peer_links.connect_to(dialed)
        self._host.levels.unstarted_founders = self._guard.missing_founders
        self._report_readiness()
        self._log_changes()
        # Enable automatic splits by default only in a newly founded cluster. Only the founding id distinguishes that
        # from an upgraded or restored cluster, because all hosts begin with the same shard map.
        if self._guard.record.founding_id.startswith(FRESH) and self._host.addresses.allow_splits_by_default(now_us()):
            self._context.inbox.put(Tick(now_us()))

    def _log_changes(self) -> None:
        record, log = self._guard.record, self._context.telemetry.log
        if record is not self._seen:
            if record.founding_id != self._seen.founding_id and is_complete(record.founding_id):
                log("founding-id-stored", founding_id=record.founding_id)
            self._seen, self._changed = record, trio.current_time()
        for peer, text in self._guard.conflicts.items():
            if peer not in self._logged:
                log("founding-conflict", logging.ERROR, reason=text)
        self._logged = set(self._guard.conflicts)

    def _report_readiness(self) -> None:
        guard, host = self._guard, self._host
        if host.tree.learner is None:
            conflict = guard.blocking_conflict(host.addresses.others, host.addresses.linked)
        else:
            conflict = "" if host.tree.learner.parent else next(iter(guard.conflicts.values()), "")
        host.readiness.conflict = conflict or guard.current_conflict()
        host.readiness.why_pending = guard.why_pending() if guard.is_pending else ""
        rejoining = ""
        if guard.record.lost:
            replicas = counted(len(guard.record.lost), "replica")
            rejoining = f"host {host.host} was emptied and has {replicas} left to replace"
        elif guard.is_pending and not guard.may_found and host.tree.learner is None:
            rejoining = self._rejoin_waits if guard.rejoin_through and self._rejoin_waits else guard.why_pending()
        for code, reason in (("founding-conflict", conflict), ("joining", rejoining)):
            if reason:
                host.readiness.block(code, reason)
            else:
                host.readiness.unblock(code)

    # Probes.

    def _needs_probe(self, peer: HostId) -> bool:
        return peer in self._addresses and self._guard.needs_probe(peer, self._addresses)

    def _decide(self) -> None:
        if self._host.tree.learner is None:
            self._decide_at_founding_level()
        if self._guard.failure:
            raise StorageError(self._guard.failure)
        if self._guard.awaits_founders:
            self._log_wait(self._guard.why_pending())
        elif self._guard.missing_founders and self._guard.why_pending() != self._founding_waits:
            self._founding_waits = self._guard.why_pending()
            self._context.telemetry.warn("founding-waits", reason=self._founding_waits)
        self.refresh()

    def _decide_at_founding_level(self) -> None:
        """Vote in a founding only once the founders' common feature level is in use here.

        If the level rose afterwards, the first requests of a new cluster would run without its features.
        """
        levels, others = self._host.levels, self._host.addresses.others
        level = min([levels.notice.able, *[self._levels.get(peer, LEVEL_MIN) for peer in others]])
        self._guard.decide(others, now_us(), may_vote=not others or levels.in_use >= level)
        if self._guard.is_founding and levels.in_use < level:
            levels.found_at(level)
            self._context.inbox.put(Tick(now_us()))

    async def _keep_probing(self, peer: HostId) -> None:
        attempt, last = 0, None
        while self._needs_probe(peer):
            attempt += 1
            skip_backoff = self._probing[peer] = trio.Event()
            reply = await self._probe(self._addresses[peer], attempt)
            if reply != last:
                last, self._changed = reply, trio.current_time()
            self._decide()
            pause = _PROBE_SECONDS_MIN + (trio.current_time() - self._changed) / 4
            with trio.move_on_after(min(pause, _PROBE_SECONDS_MAX)):
                await skip_backoff.wait()
        del self._probing[peer]

    async def _probe(self, address: HostAddress, attempt: int) -> HelloReply | None:
        guard, record = self._guard, self._context.telemetry.record_transport
        refusals = self._host.readiness.refusals
        try:
            reply = await self.exchange_hellos(address)
        except ProtocolError as error:
            record(ConnectionRefused(address.endpoint, error.code, str(error)))
            if error.code in (ErrorCode.PERMISSION_DENIED, ErrorCode.UNIMPLEMENTED):
                refusals[address.endpoint] = str(error)
            is_mismatch = reason_in(str(error)) in (Reason.OTHER_CLUSTER_ID, Reason.CLUSTER_MISMATCH)
            guard.probe_failed(address.host, has_other_options=is_mismatch)
            return None
        except (OSError, trio.TooSlowError) as error:
            reason = str(error)
            if is_endpoint(address.endpoint):
                reason = why_not_dialed(error, Endpoint.of(address.endpoint), self._context.via)
            record(ConnectFailed(address.endpoint, attempt, reason))
            self._unreachable.add(address.host)
            guard.probe_failed(address.host)
            return None
        refusals.pop(address.endpoint, None)
        self._cluster_ids[address.host] = reply.cluster_id
        self._levels[address.host] = reply.feature_level
        is_restored = reply.cluster_id != self._context.make_hello().cluster_id
        start = Start(reply.incarnation, reply.boot_nonce)
        guard.probe_answered(address.host, start, identity_in(reply), is_restored=is_restored)
        return reply

    async def exchange_hellos(self, address: HostAddress) -> HelloReply:
        """Send one probe. Raises like ``request_once``, and ``ProtocolError`` if another host answers."""
        context = self._context
        if not is_endpoint(address.endpoint):
            raise OSError("invalid address")
        hello = context.connections.introduce(context.make_hello(), address.host)
        hello = attrs.evolve(hello, is_probe=True)

        async def ask(connection: Connection) -> HelloReply:
            return await shake_hands_as_client(connection, hello)

        endpoint = Endpoint.of(address.endpoint)
        reply = await request_once(
            endpoint,
            HELLO_BYTES_MAX,
            ask,
            context.config,
            context.credentials,
            context.via,
            is_wanted=lambda answer: answer.host == address.host,
        )
        if reply.host != address.host:
            text = f"host {address.host} was expected there and host {reply.host} answered: a wrong address?"
            raise ProtocolError(ErrorCode.PERMISSION_DENIED, text)
        check_host_level(reply)
        identity_in(reply)
        return reply

    # Rejoining.

    async def _collect_reports(self, shard_map: ShardMap) -> list[HostReport]:
        frames = await self._ask_all(shard_map, [(address.host, REJOIN_REPORT_REQUEST) for address in shard_map.hosts])
        return [reply for reply in map(reply_in, frames) if isinstance(reply, HostReport)]

    async def _rejoin(self) -> None:
        guard, shard_map = self._guard, self._host.addresses.present
        address = HostAddress(guard.host, self._context.make_hello().endpoint)
        while guard.is_pending and shard_map is not None:
            await trio.sleep(_REPORT_SECONDS)
            if not guard.rejoin_through:
                continue
            founding_id = guard.expected_founding_id()
            # Use the cluster id from a peer's probe reply, because the id of a restored cluster cannot be derived from
            # the command line.
            replies = await self._collect_reports(
                attrs.evolve(shard_map, cluster_id=self._cluster_ids[guard.rejoin_through[0]])
            )
            if founding_id != guard.expected_founding_id():
                continue  # The replies describe another cluster than the one to rejoin now.
            queried = {each.host for each in shard_map.hosts}
            shard_map = map_of(replies) if replies else shard_map
            if any(each.host not in queried for each in shard_map.hosts):
                continue  # Ask the hosts that are not in the --peer list before deciding that a shard has no leader.
            try:
                self._on_rejoin(plan_rejoin(guard, address, replies))
                await trio.sleep_forever()
            except Unavailable as error:
                self._log_wait(f"host {guard.host} was emptied and cannot rejoin yet: {error}")

    def _log_wait(self, reason: str) -> None:
        if reason != self._rejoin_waits:
            self._context.telemetry.warn("rejoin-waits", reason=reason)
        self._rejoin_waits = reason

    async def _replace_lost_replicas(self) -> None:
        while self._guard.record.is_rejoining:
            had_lost = bool(self._guard.record.lost)
            await trio.sleep(_REPORT_SECONDS if had_lost else _DEFERRED_REPORT_SECONDS)
            shard_map = self._host.addresses.as_of(now_us())
            await self._ask_all(shard_map, replacement_steps(self._guard, await self._collect_reports(shard_map)))
            if had_lost and not self._guard.record.lost:
                self._context.telemetry.log("rejoined")
            self.refresh()
