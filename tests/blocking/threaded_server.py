"""The fake cluster behind loopback sockets, served by one thread, for blocking routers. It can use TLS."""

from __future__ import annotations

import selectors
import socket
import threading
from collections.abc import Callable
from contextlib import suppress

import attrs

from shardraft.errors import ProtocolError, Unimplemented
from shardraft.requests import ClientReply, Consistency, ReadRequest, WriteRequest
from shardraft.tls.authority import Authority
from shardraft.tls.credentials import Credentials
from shardraft.tls.session import TlsSession
from shardraft.wire.client import CapnpBatchCodec, decode_request, encode_reply
from shardraft.wire.framing import FrameDecoder
from shardraft.wire.hello import HelloReply, encode_hello_reply
from tests.router.cluster import CLUSTER_ID, FakeCluster

HOSTS = (1, 2, 3)


class _Cluster(FakeCluster):
    """Also answers bounded and causal reads at every host, and reports the log index of a write."""

    def _answer(self, host, tier, request) -> ClientReply:
        if not isinstance(request, ReadRequest | WriteRequest):
            raise Unimplemented("this cluster has no reservations")
        if isinstance(request, WriteRequest):
            reply = super()._answer(host, tier, request)
            return attrs.evolve(reply, index=self.machines[request.shard].last_applied)
        if request.consistency is not Consistency.LINEARIZABLE:
            request = attrs.evolve(request, consistency=Consistency.STALE)
        return attrs.evolve(super()._answer(host, tier, request), age_us=0)  # All hosts share one state machine.


class Peer:
    """One accepted connection."""

    def __init__(self, accepted: socket.socket, host: int, tls: TlsSession | None) -> None:
        self.socket, self.host, self.tls = accepted, host, tls
        self.decoder = FrameDecoder(16 << 20)
        self.is_greeted = False


class ThreadedServer:
    """Hold ``lock`` to use ``cluster``, or to keep the server from running."""

    def __init__(self, authority: Authority | None) -> None:
        self.lock = threading.RLock()
        self.peers: list[Peer] = []
        self.accepted = 0
        self.deliver: Callable[[Peer, bytes], object] | None = None
        """If set, it is called once, instead of sending the next reply to a read or a write."""
        self._credentials = {
            host: authority and Credentials(authority.issue(f"host-{host}", "host", host=host)) for host in HOSTS
        }
        self._selector = selectors.DefaultSelector()
        self._stop, stopped = socket.socketpair()
        self._selector.register(stopped, selectors.EVENT_READ)
        self._addresses = {}
        for host in HOSTS:
            listener = socket.create_server(("127.0.0.1", 0))
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)  # So that a request can be partly sent.
            self._selector.register(listener, selectors.EVENT_READ, host)
            self._addresses[host] = f"127.0.0.1:{listener.getsockname()[1]}"
        self.endpoints = list(self._addresses.values())
        self.cluster = _Cluster(shards=3, slots=1024, codec=CapnpBatchCodec(), addresses=self._addresses)
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._stop.send(b"\0")
        self._thread.join()
        for key in list(self._selector.get_map().values()):
            key.fileobj.close()
        self._selector.close()
        self._stop.close()

    def disconnect(self, host: int) -> None:
        """Break all connections to ``host``. Requests that it has not read are lost."""
        with self.lock:
            for peer in [peer for peer in self.peers if peer.host == host]:
                self.peers.remove(peer)
                with suppress(OSError):
                    peer.socket.shutdown(socket.SHUT_RDWR)

    def _run(self) -> None:
        while True:
            for key, _ in self._selector.select():
                if key.data is None:
                    return
                with self.lock:
                    if isinstance(key.data, Peer):
                        self._serve(key.data)
                    else:
                        self._accept(key.fileobj, key.data)

    def _accept(self, listener: socket.socket, host: int) -> None:
        credentials = self._credentials[host]
        peer = Peer(listener.accept()[0], host, credentials and TlsSession(credentials, accepts=True))
        peer.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.peers.append(peer)
        self.accepted += 1
        self._selector.register(peer.socket, selectors.EVENT_READ, peer)

    def _serve(self, peer: Peer) -> None:
        with suppress(OSError, ProtocolError):
            if peer in self.peers and (data := peer.socket.recv(1 << 16)):
                if peer.tls is not None:
                    data = peer.tls.open(data)
                    peer.socket.sendall(peer.tls.output())
                for frame in peer.decoder.feed(data):
                    self._reply(peer, frame)
                return
        if peer in self.peers:
            self.peers.remove(peer)
        self._selector.unregister(peer.socket)
        peer.socket.close()

    def _reply(self, peer: Peer, frame: bytes) -> None:
        deliver = None
        if peer.is_greeted:
            request = decode_request(frame)
            reply = encode_reply(self.cluster.answer(self._addresses[peer.host], request))
            if isinstance(request, ReadRequest | WriteRequest):
                deliver, self.deliver = self.deliver, None
        else:
            peer.is_greeted = True
            reply = encode_hello_reply(HelloReply(cluster_id=CLUSTER_ID, host=peer.host, tier=0))
        data = reply if peer.tls is None else peer.tls.seal(reply)
        if deliver is None:
            peer.socket.sendall(data)
        else:
            deliver(peer, data)
