"""How ``backup`` and ``recover`` talk to a cluster: to each process by itself, since there may be no leader."""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Final, TypeVar

import attrs

from shardraft.cli.common import Target
from shardraft.errors import Conflict, ProtocolError, Unavailable, Unimplemented
from shardraft.requests import ClientRequest, ErrorReply, MapReply, MapRequest
from shardraft.requests.recovery import FetchRequest, Holding, InventoryRequest, RescueReply
from shardraft.shards.shard_map import ShardMap
from shardraft.tls.session import TlsSession
from shardraft.types import Endpoint, HostId, Index, ShardId, is_endpoint
from shardraft.wire.client import decode_reply, encode_request
from shardraft.wire.framing import FrameDecoder
from shardraft.wire.hello import Hello, Role, decode_hello_reply, encode_hello
from shardraft_router.endpoints import find_credentials

Answer = TypeVar("Answer")

ASKED_AT_ONCE_MAX: Final = 32
"""Processes that are asked at the same time; the others wait."""
CHUNKS_ASKED_MAX: Final = 4
"""Chunks that are asked for before the first of them has come."""
_FRAME_BYTES_MAX: Final = 256 << 20
_STILL_THERE: Final = MapRequest(2**63)


class HostLine:
    """A connection to one process. Its methods raise what that answers, and ``Unavailable`` when it falls silent.

    Work may take any time, as long as the process still answers a question within ``timeout_seconds``.
    """

    def __init__(self, endpoint: str, timeout_seconds: float, cluster_id: bytes = b"") -> None:
        self.endpoint = endpoint
        self._decoder = FrameDecoder(_FRAME_BYTES_MAX)
        self._frames: deque[bytes] = deque()
        credentials = find_credentials()
        self._tls = None if credentials is None else TlsSession(credentials)
        place = Endpoint.of(endpoint)
        with self._talking():
            self._socket = socket.create_connection((place.host, place.port), timeout_seconds)
            try:
                self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self._write(encode_hello(Hello(role=Role.CLIENT, cluster_id=cluster_id)))
                self.hello = decode_hello_reply(self._frame())
                if self.hello.error is not None:
                    raise ProtocolError(self.hello.error.code, self.hello.error.text)
                if self._tls is not None:
                    self._tls.principal.check_answer(self.hello)
            except BaseException:
                self.close()
                raise

    @contextmanager
    def _talking(self) -> Iterator[None]:
        try:
            yield
        except (OSError, ProtocolError) as error:
            raise Unavailable(f"{self.endpoint}: {getattr(error, 'strerror', None) or error}") from error

    def _frame(self) -> bytes:
        while not self._frames:
            data = self._socket.recv(1 << 20)
            if not data:
                raise ConnectionError("it closed the connection")
            try:
                self._frames += self._decoder.feed(data if self._tls is None else self._tls.open(data))
            finally:
                if self._tls is not None and (step := self._tls.output()):
                    self._socket.sendall(step)
        return self._frames.popleft()

    def _write(self, data: bytes) -> None:
        self._socket.sendall(data if self._tls is None else self._tls.seal(data))

    def _send(self, request: ClientRequest) -> None:
        with self._talking():
            self._write(encode_request(request))

    def _receive(self, kind: type[Answer]) -> Answer:
        while True:
            with self._talking():
                try:
                    frame = self._frame()
                except TimeoutError:
                    self._write(encode_request(_STILL_THERE))
                    frame = self._frame()
                reply = decode_reply(frame)
            if reply.request_id == _STILL_THERE.request_id:
                continue
            if isinstance(reply, ErrorReply):
                raise reply.error
            if not isinstance(reply, kind):
                raise Unavailable(f"{self.endpoint}: it answered another question")
            return reply

    def ask(self, request: ClientRequest, kind: type[Answer]) -> Answer:
        """The answer, which is of that kind."""
        self._send(request)
        return self._receive(kind)

    def fetch(self, shard: ShardId, index_min: Index) -> Iterator[RescueReply]:
        """The chunks of a snapshot of ``shard`` at ``index_min`` or later."""
        first = self.ask(FetchRequest(1, shard, 0, index_min), RescueReply)
        yield first
        asked = 1
        for number in range(1, first.chunks):
            while asked < min(first.chunks, number + CHUNKS_ASKED_MAX):
                self._send(FetchRequest(1 + asked, shard, asked))
                asked += 1
            yield self._receive(RescueReply)

    def close(self) -> None:
        self._socket.close()


@attrs.frozen(slots=True)
class Holder:
    """A process that answered. ``holdings`` is None where its program is too old to tell."""

    host: HostId
    endpoint: str
    is_learner: bool
    told: MapReply
    holdings: tuple[Holding, ...] | None


@attrs.frozen(slots=True)
class Inventory:
    """All processes of a cluster that answer, and the map as they know it together."""

    shard_map: ShardMap
    processes: dict[HostId, Holder]
    timeout_seconds: float

    @property
    def hosts(self) -> list[HostId]:
        """The voter hosts among them."""
        return sorted(host for host, each in self.processes.items() if not each.is_learner)

    @property
    def silent(self) -> list[HostId]:
        """The voter hosts that do not answer."""
        return [place.host for place in self.shard_map.hosts if place.host not in self.processes]

    @property
    def silent_learners(self) -> list[HostId]:
        """The learners that somebody names and that do not answer."""
        named = {place.host for each in self.processes.values() for place in each.told.learners}
        return sorted(named - self.processes.keys())

    @property
    def outdated(self) -> list[HostId]:
        """The voter hosts whose program knows neither backups nor recovery."""
        return [host for host in self.hosts if self.processes[host].holdings is None]

    @property
    def holdings(self) -> list[Holding]:
        return [held for _, each in sorted(self.processes.items()) for held in each.holdings or ()]

    def name_of(self, host: HostId) -> str:
        return f"learner {host}" if self.processes[host].is_learner else f"host {host}"

    def line_to(self, host: HostId) -> closing[HostLine]:
        return closing(HostLine(self.processes[host].endpoint, self.timeout_seconds, self.shard_map.cluster_id))


def take_inventory(target: Target) -> Inventory:
    """Ask the endpoints, and all hosts and learners that anybody names. Raises ``Unavailable`` when none answers."""
    processes: dict[HostId, Holder] = {}
    shard_map: ShardMap | None = None
    asked: set[str] = set()
    waiting = list(dict.fromkeys(target.endpoints))
    failures = []
    with ThreadPoolExecutor(ASKED_AT_ONCE_MAX) as pool:
        while waiting:
            asked.update(waiting)
            cluster_id = b"" if shard_map is None else shard_map.cluster_id
            named: set[str] = set()
            for answer in [pool.submit(_ask, each, target.timeout_seconds, cluster_id) for each in waiting]:
                try:
                    found = answer.result()
                except Unavailable as error:
                    failures.append(str(error))
                    continue
                told = found.told.shard_map
                if shard_map is not None and told.cluster_id != shard_map.cluster_id:
                    raise Conflict(f"{found.endpoint} is of another cluster than the endpoints before it")
                shard_map = told if shard_map is None else shard_map.joined_with(told)
                processes.setdefault(found.host, found)
                named.update([place.endpoint for place in told.hosts], [each.endpoint for each in found.told.learners])
            waiting = sorted(filter(is_endpoint, named - asked))
    if shard_map is None:
        raise Unavailable(f"no host answers ({'; '.join(failures)})")
    return Inventory(shard_map, processes, target.timeout_seconds)


def _ask(endpoint: str, timeout_seconds: float, cluster_id: bytes) -> Holder:
    with closing(HostLine(endpoint, timeout_seconds, cluster_id)) as line:
        told = line.ask(MapRequest(1), MapReply)
        try:
            holdings = line.ask(InventoryRequest(2), RescueReply).holdings
        except Unimplemented:
            holdings = None
        host = line.hello.host
        return Holder(host, endpoint, told.shard_map.host_by_id(host) is None, told, holdings)
