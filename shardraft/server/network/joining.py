"""One-off requests on short-lived connections: to learn about the cluster to join, or to verify a host's address."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, TypeAlias, TypeVar

import attrs
import trio

from shardraft.config import HostConfig
from shardraft.errors import Conflict, ErrorCode, Overloaded, ProtocolError, ShardraftError
from shardraft.host.events import Event, RequestReceived
from shardraft.requests import AddressRequest, ErrorReply, MapReply, MapRequest
from shardraft.server.options import ServerOptions
from shardraft.server.startup.old_versions import hosts_to_ask, refuse_to_start_beside
from shardraft.server.telemetry import Telemetry
from shardraft.shards.shard_map import ShardMap
from shardraft.storage.log.clock import now_us
from shardraft.tls.credentials import Credentials
from shardraft.transport.connection import Connection
from shardraft.transport.handshake import shake_hands_as_client
from shardraft.transport.log_events import ConnectFailed, ConnectionRefused
from shardraft.transport.remote import Remote, any_answer
from shardraft.transport.via import Connect, why_not_dialed
from shardraft.tunnel.urls import TunnelUrl
from shardraft.types import Endpoint, HostId, Identity, is_endpoint, is_loopback
from shardraft.wire.client import decode_reply, encode_request
from shardraft.wire.hello import HELLO_BYTES_MAX, Hello, HelloReply, Role

Result = TypeVar("Result")

_WAIT_SECONDS_MIN: Final = 0.1
_WAIT_SECONDS_MAX: Final = 5.0
"""The wait between rounds of connection attempts doubles from the minimum up to this maximum."""
PEER_WARNING_SECONDS: Final = 7.0
"""A host that ``--peer`` omits warns at its first attempt after this long. Until then the founders may be starting."""

CHECKS_AT_ONCE_MAX: Final = 16
"""Limit on concurrent address checks, so that clients cannot make a host open unlimited connections.

Further requests fail with ``Overloaded``.
"""
ANSWER_SECONDS_MAX: Final = 1.0
"""Timeout of an address check. Below ``RouterLimits.silence_ms_max``, after which the client would disconnect."""
LEARNERS_SECONDS_MAX: Final = 3.0
"""How long a new sibling waits for the hosts to list their learners. A dead host must not keep it from joining."""
VERSIONS_SECONDS_MAX: Final = 3.0
"""How long a start waits for the versions of the other hosts. A dead host must not prevent an upgrade."""

RETRY_MS: Final = 200

Refuse: TypeAlias = Callable[[int, ShardraftError], None]


async def check_versions_of_cluster(options: ServerOptions) -> None:
    """Raise ``StorageError`` if this start would create or migrate a data directory beside a version that is too old.

    That version would refuse this process, and could no longer open the directory.
    """
    cluster_id, endpoints = hosts_to_ask(options)
    hello = Hello(role=Role.CLIENT, host=options.host, cluster_id=cluster_id)
    replies: dict[Endpoint, HelloReply] = {}

    async def ask(connection: Connection) -> HelloReply:
        return await shake_hands_as_client(connection, hello)

    async def ask_host(endpoint: Endpoint) -> None:
        with suppress(ProtocolError, OSError, trio.TooSlowError):
            config = options.config
            replies[endpoint] = await request_once(endpoint, HELLO_BYTES_MAX, ask, config, options.dialing, options.via)

    with trio.move_on_after(VERSIONS_SECONDS_MAX):
        async with trio.open_nursery() as nursery:
            for endpoint in endpoints:
                nursery.start_soon(ask_host, endpoint)
    for endpoint, reply in replies.items():
        refuse_to_start_beside(reply, str(endpoint))


async def fetch_cluster_id(options: ServerOptions, telemetry: Telemetry) -> bytes:
    """Return the cluster id from a learner's parents, retrying until a parent of a founded cluster replies."""

    async def ask(connection: Connection) -> HelloReply:
        reply = await shake_hands_as_client(connection, Hello(role=Role.LEARNER, host=options.host, is_probe=True))
        refuse_to_start_beside(reply, connection.remote)
        return reply

    parents, attempts = options.parents, 0
    while True:
        reply = await _ask_in_turn(parents, HELLO_BYTES_MAX, ask, options, telemetry, lambda r: bool(r.founding_id))
        if reply.founding_id:
            return reply.cluster_id
        parents, attempts = parents[1:] + parents[:1], attempts + 1
        if attempts == 1:
            telemetry.log("waiting-for-founding", reason=f"parent {reply.host} has not joined a cluster yet")
        await trio.sleep(_WAIT_SECONDS_MIN)


async def fetch_shard_map(options: ServerOptions, telemetry: Telemetry) -> ShardMap:
    """Request the shard map from the ``--join`` hosts or the parents, retrying until one of them returns it."""

    async def ask(connection: Connection) -> ShardMap:
        reply = await shake_hands_as_client(connection, Hello(role=Role.CLIENT, host=options.host))
        refuse_to_start_beside(reply, connection.remote)
        # Process 0, or a founder that starts together with this host, may be empty too. Its map then describes a
        # cluster that may never be founded.
        if options.join and (options.processes > 1 or options.joins_founders) and not reply.founding_id:
            raise ProtocolError(ErrorCode.UNAVAILABLE, f"host {reply.host} has not joined a cluster yet")
        return await request_map(connection)

    endpoints = options.join or options.parents
    while True:
        shard_map = await _ask_in_turn(endpoints, options.config.limits.frame_bytes_max, ask, options, telemetry)
        if not await _has_only_remote_loopback_addresses(options, shard_map):
            return shard_map
        first = shard_map.hosts[0]
        text = (
            f"host {first.host} advertises the loopback address {first.endpoint}, where this host cannot reach it: "
            f"restart host {first.host} with a reachable address in --advertise, and in its --peer if it has one"
        )
        telemetry.record_transport(ConnectionRefused(str(endpoints[0]), ErrorCode.UNAVAILABLE, text))
        await trio.sleep(_WAIT_SECONDS_MAX)


async def _has_only_remote_loopback_addresses(options: ServerOptions, shard_map: ShardMap) -> bool:
    """Returns whether all hosts to join advertise loopback addresses of another machine or container.

    A host that stored such a map would never reach the cluster, not even after the addresses were corrected.
    """
    hosts = [each for each in shard_map.hosts if is_endpoint(each.endpoint)]
    if not hosts or all(is_loopback(each.host) for each in options.join):
        return False
    if not all(is_loopback(Endpoint.of(each.endpoint).host) for each in hosts):
        return False

    async def ask(connection: Connection) -> HelloReply:
        return await shake_hands_as_client(connection, Hello(role=Role.CLIENT, cluster_id=shard_map.cluster_id))

    for address in hosts:
        with suppress(ProtocolError, OSError, trio.TooSlowError):
            endpoint = Endpoint.of(address.endpoint)
            await request_once(endpoint, HELLO_BYTES_MAX, ask, options.config, options.dialing, options.via)
            return False
    return True


async def fetch_map_from_process_0(sibling: ServerOptions, telemetry: Telemetry) -> ShardMap:
    """Wait until process 0 has joined the cluster, and return its shard map.

    If ``--id`` belongs to another machine, the cluster refuses only process 0. A new sibling that did not wait would
    take an id of that machine, and receive replicas.
    """
    return await fetch_shard_map(attrs.evolve(sibling, join=sibling.join[:1]), telemetry)


async def fetch_learners(options: ServerOptions, shard_map: ShardMap) -> dict[HostId, str]:
    """Return the addresses of the learners below all hosts that reply in time. No single host knows them all."""
    learners: dict[HostId, str] = {}
    config = options.config

    async def ask(connection: Connection) -> None:
        await shake_hands_as_client(connection, Hello(role=Role.CLIENT, cluster_id=shard_map.cluster_id))
        reply = await _request_map_reply(connection)
        learners.update({each.host: each.endpoint for each in reply.learners})

    async def ask_host(endpoint: Endpoint) -> None:
        with suppress(ProtocolError, OSError, trio.TooSlowError):
            await request_once(endpoint, config.limits.frame_bytes_max, ask, config, options.dialing, options.via)

    with trio.move_on_after(LEARNERS_SECONDS_MAX):
        async with trio.open_nursery() as nursery:
            for address in shard_map.hosts:
                if is_endpoint(address.endpoint):
                    nursery.start_soon(ask_host, Endpoint.of(address.endpoint))
    return learners


async def request_map(connection: Connection) -> ShardMap:
    """Request the shard map on a client connection. Raises ``ProtocolError`` if the reply is anything else."""
    return (await _request_map_reply(connection)).shard_map


async def _request_map_reply(connection: Connection) -> MapReply:
    connection.send(encode_request(MapRequest(1)))
    frames = await connection.receive_frames()
    reply = decode_reply(frames[0]) if frames else None
    if not isinstance(reply, MapReply):
        cause = f": {reply.error}" if isinstance(reply, ErrorReply) else ""
        raise ProtocolError(ErrorCode.UNAVAILABLE, f"it sent no shard map{cause}")
    return reply


async def _ask_in_turn(
    endpoints: tuple[Endpoint, ...],
    frame_bytes_max: int,
    ask: Callable[[Connection], Awaitable[Result]],
    options: ServerOptions,
    telemetry: Telemetry,
    is_wanted: Callable[[Result], bool] = any_answer,
) -> Result:
    attempt = 0
    wait_seconds = _WAIT_SECONDS_MIN
    began, may_warn = trio.current_time(), options.joins_founders and not options.process_index
    while True:
        attempt += 1
        for endpoint in endpoints:
            if may_warn and trio.current_time() >= began + PEER_WARNING_SECONDS:
                may_warn = False
                reason = (
                    "no cluster answers, probably because --peer does not name this host. To found a cluster, give "
                    "every founder the same --peer list, including itself. An added host keeps waiting for the founders"
                )
                telemetry.warn("founding-waits", reason=reason)
            try:
                return await request_once(
                    endpoint, frame_bytes_max, ask, options.config, options.dialing, options.via, is_wanted=is_wanted
                )
            except ProtocolError as error:
                telemetry.record_transport(ConnectionRefused(str(endpoint), error.code, str(error)))
            except (OSError, trio.TooSlowError) as error:
                telemetry.record_transport(
                    ConnectFailed(str(endpoint), attempt, why_not_dialed(error, endpoint, options.via))
                )
        await trio.sleep(wait_seconds)
        wait_seconds = min(2 * wait_seconds, _WAIT_SECONDS_MAX)


async def request_once(
    endpoint: Endpoint,
    frame_bytes_max: int,
    ask: Callable[[Connection], Awaitable[Result]],
    config: HostConfig,
    credentials: Credentials | None,
    via: TunnelUrl | None = None,
    connect: Connect | None = None,
    is_wanted: Callable[[Result], bool] = any_answer,
) -> Result:
    """Open a connection to ``endpoint``, run ``ask`` on it, and return the result.

    If the endpoint has several addresses, ``ask`` may run on several connections at once (``Remote.ask_any``).

    Raises ``ProtocolError`` if the connection is rejected or breaks, and ``OSError`` or ``trio.TooSlowError`` if the
    endpoint is unreachable or does not reply in time.
    """
    remote = Remote(endpoint, config.limits, config.transport, credentials, via, connect)
    with trio.fail_after(config.transport.handshake_timeout_ms / 1000):
        addresses = await remote.addresses()
    _, result = await remote.ask_any(addresses, frame_bytes_max, ask, is_wanted)
    return result


class AddressChecks:
    """Verifies an address from an operator by connecting to it, before the host stores it.

    Otherwise a typo would cut off a healthy host, and the wrong address would spread to every client. A verified
    ``AddressRequest`` is passed to the host through ``put``. The checks run as tasks of ``run``.
    """

    def __init__(
        self,
        identity: Identity,
        config: HostConfig,
        put: Callable[[Event], None],
        credentials: Credentials | None = None,
        founding_id: Callable[[], bytes] = bytes,
        via: TunnelUrl | None = None,
    ) -> None:
        self._via = via
        self._founding_id = founding_id
        self._credentials = credentials
        self._identity = identity
        self._config = config
        self._put = put
        self._in_flight = 0
        self._nursery: trio.Nursery | None = None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the nursery for the checks until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    def begin(self, request: AddressRequest, connection: int, refuse: Refuse) -> None:
        """Start checking the address in the background. ``refuse`` sends the error reply if the check fails."""
        assert self._nursery is not None, "address checks must be running before clients are served"
        if self._in_flight == CHECKS_AT_ONCE_MAX:
            refuse(
                request.request_id, Overloaded(f"{CHECKS_AT_ONCE_MAX} addresses are already being checked: try again")
            )
            return
        self._in_flight += 1
        self._nursery.start_soon(self._check, request, connection, refuse)

    async def _check(self, request: AddressRequest, connection: int, refuse: Refuse) -> None:
        try:
            if is_endpoint(request.endpoint):  # The host itself rejects a malformed address.
                await self._find(request)
        except (Conflict, Overloaded) as wrong:
            refuse(request.request_id, wrong)
        else:
            self._put(RequestReceived(now_us(), connection, request))
        finally:
            self._in_flight -= 1

    async def answers(self, host: HostId, endpoint: str) -> bool:
        """Returns whether ``host`` of this cluster replies at ``endpoint``."""
        if not is_endpoint(endpoint):
            return False
        try:
            await self._find(AddressRequest(0, host, endpoint))
        except (Conflict, Overloaded):
            return False
        return True

    async def _find(self, request: AddressRequest) -> None:
        """Check that the requested host replies at the address.

        Raises ``Conflict`` if another process replies, and the retryable ``Overloaded`` if none does, because the host
        may still be starting.
        """
        endpoint, here = Endpoint.of(request.endpoint), self._identity

        async def ask(connection: Connection) -> HelloReply:
            hello = Hello(role=Role.CLIENT, host=here.host, cluster_id=here.cluster_id, founding_id=self._founding_id())
            return await shake_hands_as_client(connection, hello)

        try:
            with trio.fail_after(ANSWER_SECONDS_MAX):
                reply = await request_once(endpoint, HELLO_BYTES_MAX, ask, self._config, self._credentials, self._via)
        except ProtocolError as error:
            raise Conflict(f"no host of this cluster answers at {endpoint}: {error}") from error
        except (OSError, trio.TooSlowError) as error:
            reason = why_not_dialed(error, endpoint, self._via)
            raise Overloaded(
                f"host {here.host} cannot reach host {request.host} at {endpoint} ({reason}): "
                "start it first, or correct the address",
                retry_after_ms=RETRY_MS,
            ) from error
        if reply.tier:
            raise Conflict(f"learner {reply.host} answers at {endpoint}, and a learner does not vote")
        if reply.host != request.host:
            raise Conflict(f"host {reply.host} answers at {endpoint}, not host {request.host}: correct the address")
