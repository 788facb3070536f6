"""The fake cluster behind real sockets, speaking the real wire protocol on loopback."""

from __future__ import annotations

import select
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager

import anyio
from anyio.abc import SocketAttribute, SocketStream

from shardraft.errors import ShardraftError
from shardraft.requests import ClientRequest, ErrorReply, WriteRequest
from shardraft.types import HostId
from shardraft.wire.client import CapnpBatchCodec, decode_request, encode_reply
from shardraft.wire.framing import FrameDecoder
from shardraft.wire.hello import HelloReply, decode_hello, encode_hello_reply
from tests.router.cluster import CLUSTER_ID, FakeCluster


class FakeServer:
    """Serves a ``FakeCluster`` over TCP, with hooks that inject faults."""

    def __init__(self, cluster: FakeCluster) -> None:
        self.cluster = cluster
        self.lose_reply: Callable[[str, ClientRequest], bool] = lambda endpoint, request: False
        """Selects requests that are executed, but whose connection then closes without a reply."""
        self.silent: Callable[[str, ClientRequest], bool] = lambda endpoint, request: False
        """Selects requests that are executed but get no reply."""
        self.instead: Callable[[str, ClientRequest], bytes | None] = lambda endpoint, request: None
        """Returns bytes to send instead of a request's reply, or None to send the reply."""
        self.closed: set[str] = set()
        """Endpoints that accept connections and close them immediately."""
        self.requests: list[tuple[str, ClientRequest]] = []
        self.answering = anyio.Event()
        """While this is not set, requests are executed but their replies are held back."""
        self.answering.set()
        self.cluster_id = CLUSTER_ID
        self._open = 0
        self._open_changed = anyio.Event()
        self._waiting: list[tuple[type[ClientRequest], int, anyio.Event]] = []

    def hold(self) -> None:
        """Hold back replies until ``release``."""
        self.answering = anyio.Event()

    def refuse_writes(self, shard: int, error: ShardraftError) -> None:
        """Reply to writes to ``shard`` with ``error``, whatever their real outcome."""

        def refuse(endpoint: str, request: ClientRequest) -> bytes | None:
            is_one = isinstance(request, WriteRequest) and request.shard == shard
            return encode_reply(ErrorReply(request.request_id, error)) if is_one else None

        self.instead = refuse

    def release(self) -> None:
        self.answering.set()

    async def seen(self, kind: type[ClientRequest], count: int = 1) -> None:
        """Wait until ``count`` requests of type ``kind`` are in ``requests``."""
        if self._count(kind) < count:
            reached = anyio.Event()
            self._waiting.append((kind, count, reached))
            await reached.wait()

    def _count(self, kind: type[ClientRequest]) -> int:
        return sum(isinstance(request, kind) for _, request in self.requests)

    @property
    def endpoints(self) -> list[str]:
        return [address.endpoint for address in self.cluster.shard_map.hosts]

    async def connections(self, count: int) -> None:
        """Wait until exactly ``count`` connections are open."""
        while self._open != count:
            await self._open_changed.wait()

    def _count_connection(self, change: int) -> None:
        self._open += change
        self._open_changed.set()
        self._open_changed = anyio.Event()

    async def handle(self, endpoint: str, stream: SocketStream) -> None:
        """Serve one connection until it closes."""
        self._count_connection(1)
        try:
            async with stream:
                if endpoint not in self.closed:
                    await self._serve(endpoint, stream)
        except (anyio.EndOfStream, anyio.BrokenResourceError):
            pass
        finally:
            self._count_connection(-1)

    async def _serve(self, endpoint: str, stream: SocketStream) -> None:
        decoder = FrameDecoder(16 << 20)
        frames: list[bytes] = []
        while not frames:
            frames = decoder.feed(await stream.receive())
        decode_hello(frames.pop(0))
        host, tier = self.cluster.host_of(endpoint)
        await stream.send(encode_hello_reply(HelloReply(cluster_id=self.cluster_id, host=host, tier=tier)))
        while True:
            for frame in frames:
                request = decode_request(frame)
                reply = self.cluster.answer(endpoint, request)
                lost, silent = self.lose_reply(endpoint, request), self.silent(endpoint, request)
                self._record(endpoint, request)
                if lost:
                    return
                await self.answering.wait()
                if not silent:
                    await stream.send(self.instead(endpoint, request) or encode_reply(reply))
            frames = decoder.feed(await stream.receive(1 << 18))

    def _record(self, endpoint: str, request: ClientRequest) -> None:
        self.requests.append((endpoint, request))
        for kind, count, reached in self._waiting:
            if self._count(kind) >= count:
                reached.set()


@asynccontextmanager
async def serving(
    *, hosts: int = 3, shards: int = 4, learners: dict[HostId, int] | None = None
) -> AsyncIterator[FakeServer]:
    """Run a ``FakeServer`` with the given hosts, shards and learners on loopback ports."""
    names = [("host", number) for number in range(1, hosts + 1)] + [("learner", host) for host in learners or {}]
    listeners = {name: await anyio.create_tcp_listener(local_host="127.0.0.1", local_port=0) for name in names}
    addresses = {
        name: f"127.0.0.1:{listener.extra(SocketAttribute.local_port)}" for name, listener in listeners.items()
    }
    cluster = FakeCluster(
        shards=shards,
        learners=learners,
        codec=CapnpBatchCodec(),
        addresses={number: address for (kind, number), address in addresses.items() if kind == "host"},
        learner_addresses={number: address for (kind, number), address in addresses.items() if kind == "learner"},
    )
    server = FakeServer(cluster)
    async with AsyncExitStack() as stack:
        # A listener that a failing test left open would fail a later test with a ResourceWarning.
        for listener in listeners.values():
            stack.push_async_callback(anyio.aclose_forcefully, listener)
        tasks = await stack.enter_async_context(anyio.create_task_group())
        for name, listener in listeners.items():

            async def serve_one(stream: SocketStream, endpoint: str = addresses[name]) -> None:
                await server.handle(endpoint, stream)

            tasks.start_soon(listener.serve, serve_one)
        try:
            yield server
        finally:
            tasks.cancel_scope.cancel()


def has_arrived(connection: socket.socket) -> bool:
    """Returns whether the socket is readable."""
    return bool(select.select([connection], [], [], 0)[0])
