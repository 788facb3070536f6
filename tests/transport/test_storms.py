"""A storm of connections: abandoned ones cost no handshake, hosts go first, and handshakes get a share of the time."""

import socket
from contextlib import ExitStack

import pytest
import trio
import trio.testing

from shardraft.config import Limits, TransportConfig
from shardraft.errors import ErrorCode
from shardraft.tls.authority import Authority
from shardraft.tls.credentials import Credentials
from shardraft.tls.session import TlsSession
from shardraft.transport.accept_queue import FIRST_BYTES_MAX
from shardraft.transport.handshake import TlsAcceptor
from shardraft.transport.listener import Listener
from shardraft.transport.pacing import (
    CHARGE_SECONDS_MAX,
    FIFO_SECONDS_MAX,
    HANDSHAKE_SHARE,
    HANDSHAKES_PER_PASS,
    IDLE_HANDSHAKE_SHARE,
    HandshakePacer,
)
from shardraft.transport.sockets import ACCEPTS_PER_PASS, EagerListener
from shardraft.wire.hello import Hello, HelloReply, Purpose, Role, decode_hello_reply, encode_hello
from tests.transport.streams import echo

pytestmark = pytest.mark.trio

CLIENT = encode_hello(Hello(role=Role.CLIENT))
PEER = encode_hello(Hello(role=Role.PEER, host=2))
COMMAND = encode_hello(Hello(role=Role.CLIENT, purpose=Purpose.COMMAND))


class Host:
    """A listener on a real port. Connections wait in the kernel's backlog until ``start``."""

    def __init__(self, sockets, credentials=None, limits=None, timing=None):
        self.listening = sockets.enter_context(socket.create_server(("127.0.0.1", 0), backlog=1024))
        self.log_events, self.begun = [], []
        self.listener = Listener(
            lambda hello: HelloReply(host=1),
            echo,
            limits=limits or Limits(),
            timing=timing or TransportConfig(),
            record=self.log_events.append,
            tls=credentials and TlsAcceptor(credentials, takes_plain=False),
        )
        self._sockets, begin = sockets, self.listener.begin_handshake
        self.listener.begin_handshake = lambda stream, first: (self.begun.append(first), begin(stream, first))

    def dial(self, first_bytes):
        client = self._sockets.enter_context(socket.create_connection(self.listening.getsockname()))
        client.sendall(first_bytes)
        return client

    async def start(self, nursery):
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(self.listening.dup()))
        await nursery.start(self.listener.serve, [listener])

    def hold_handshakes(self):
        """Keep every connection in the accept queue. Returns the function that lets the handshakes begin."""
        released = trio.Event()
        self.listener.pacer.share.wait = released.wait
        return released.set


@pytest.fixture
def sockets():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def authority(tmp_path):
    return Authority.create(tmp_path / "ca", "prod")


async def until(condition):
    while not condition():
        await trio.testing.wait_all_tasks_blocked()


async def receive(client):
    await trio.lowlevel.wait_readable(client)
    return client.recv(1 << 16)


@pytest.mark.parametrize("kind", ["silent", "client", "peer", "tunnel", "tls"])
@pytest.mark.parametrize("is_accepted", [False, True])
async def test_abandoned_connections_cost_no_handshake_and_hold_no_place(
    nursery, sockets, authority, kind, is_accepted
):
    credentials = Credentials(authority.issue("host-1", "host", host=1)) if kind == "tls" else None
    hello = TlsSession(Credentials(authority.issue("app", "read"))).output() if credentials else CLIENT
    first_bytes = {"silent": b"", "peer": PEER, "tunnel": b"GET /raft HTTP/1.1\r\n\r\n"}.get(kind, hello)
    host = Host(sockets, credentials, Limits(connections_max=2))
    release, crowd = host.hold_handshakes(), [host.dial(first_bytes) for _ in range(50)]
    if is_accepted:
        await host.start(nursery)
        await until(lambda: host.listener.pacer.waiting == len(crowd))
    for each in crowd:
        each.close()
    patient = host.dial(hello)
    if not is_accepted:
        await host.start(nursery)
    await until(lambda: host.listener.pacer.before_batch() or host.listener.abandoned_total == len(crowd))
    release()
    assert await receive(patient)
    assert (len(host.begun), host.log_events) == (1, [])
    assert host.listener.pools.gauges()["connections"] == 1


@pytest.mark.parametrize(
    ("said", "code"),
    [
        (CLIENT, None),
        (CLIENT[:20], ErrorCode.UNAVAILABLE),
        (encode_hello(Hello(role=Role.CLIENT, version_min=90, version_max=99)), ErrorCode.UNIMPLEMENTED),
        (bytes(2 * FIRST_BYTES_MAX), ErrorCode.INVALID_ARGUMENT),
    ],
    ids=["hello", "truncated", "refused", "too long"],
)
async def test_a_client_that_half_closes_gets_its_reply(nursery, sockets, said, code):
    host = Host(sockets)
    client = host.dial(said)
    client.shutdown(socket.SHUT_WR)
    await host.start(nursery)
    reply = decode_hello_reply(await receive(client))
    assert (reply.error and reply.error.code, reply.host) == (code, 0 if code else 1)


async def test_a_plain_client_that_half_closes_is_refused_where_tls_is_required(nursery, sockets, authority):
    host = Host(sockets, Credentials(authority.issue("host-1", "host", host=1)))
    client = host.dial(CLIENT)
    client.shutdown(socket.SHUT_WR)
    await host.start(nursery)
    assert "requires TLS" in decode_hello_reply(await receive(client)).error.text


@pytest.mark.parametrize("kind", ["peer", "command", "tls"])
async def test_a_host_goes_first_even_if_its_hello_arrives_after_the_accept(nursery, sockets, authority, kind):
    credentials = Credentials(authority.issue("host-1", "host", host=1))
    first_bytes = {"peer": PEER, "command": COMMAND, "tls": TlsSession(credentials).output()}[kind]
    host = Host(sockets, credentials if kind == "tls" else None)
    release, crowd, pacer = host.hold_handshakes(), [host.dial(b"") for _ in range(60)], host.listener.pacer
    await host.start(nursery)
    await until(lambda: pacer.waiting == len(crowd))
    crowd[0].sendall(first_bytes)
    oldest = pacer.surplus_client
    await until(lambda: pacer.before_batch() or pacer.surplus_client is not oldest)
    release()
    await until(lambda: host.begun)
    assert host.begun[0] == first_bytes


async def test_waiting_clients_are_refused_when_they_would_keep_a_host_in_the_backlog(nursery, sockets):
    limits, timing = Limits(connections_max=2, reserved_connections_max=2), TransportConfig(refusals_max=4)
    host = Host(sockets, limits=limits, timing=timing)
    release, crowd, peer = host.hold_handshakes(), [host.dial(CLIENT) for _ in range(60)], host.dial(PEER)
    await host.start(nursery)
    assert decode_hello_reply(await receive(crowd[0])).error.code is ErrorCode.OVERLOADED
    pools, pacer = host.listener.pools, host.listener.pacer
    await until(lambda: pools.gauges()["connections_refused_total"] + pacer.waiting == len(crowd) + 1)
    release()
    assert decode_hello_reply(await receive(peer)).error is None


async def test_stopping_closes_the_connections_that_wait(nursery, sockets):
    host = Host(sockets)
    _, client = host.hold_handshakes(), host.dial(b"")
    await host.start(nursery)
    await until(lambda: host.listener.pacer.waiting)
    host.listener.stop()
    assert await receive(client) == b""


async def test_a_burst_is_accepted_in_batches(sockets):
    host = Host(sockets)
    for _ in range(ACCEPTS_PER_PASS + 1):
        host.dial(b"").close()
    async with EagerListener(trio.SocketListener(trio.socket.from_stdlib_socket(host.listening.dup()))) as listener:
        (await listener.accept()).socket.close()
        with trio.testing.assert_no_checkpoints():
            for _ in range(ACCEPTS_PER_PASS - 1):
                (await listener.accept()).socket.close()
        with trio.testing.assert_checkpoints():
            (await listener.accept()).socket.close()


@pytest.mark.parametrize(("waited", "clients"), [(0, [0, 1, 2]), (2 * FIFO_SECONDS_MAX, [2, 1, 0])])
async def test_hosts_go_first_then_handshakes_in_progress_then_new_clients(nursery, mock_clock, waited, clients):
    pacer, order = HandshakePacer(), []
    for number in range(3):
        pacer.add(lambda number=number: order.append(number), is_host=False)
    pacer.add(lambda: order.append("in progress"), is_host=False, is_in_progress=True)
    pacer.add(lambda: order.append("host"), is_host=True)
    mock_clock.jump(waited)
    nursery.start_soon(pacer.run)
    await until(lambda: not pacer.waiting)
    assert order == ["host", "in progress", *clients]
    assert [pacer.take_longest_wait_seconds() for _ in range(2)] == [waited, 0]


@pytest.mark.sweep
@pytest.mark.parametrize("first_bytes", [b"", b"shardraft-host"])
@pytest.mark.parametrize(
    ("loop_idle_share", "share"), [(IDLE_HANDSHAKE_SHARE, HANDSHAKE_SHARE), (0.9, IDLE_HANDSHAKE_SHARE)]
)
async def test_handshakes_get_their_share_of_the_time_and_no_more(autojump_clock, first_bytes, loop_idle_share, share):
    pacer = HandshakePacer(loop_idle_us=lambda: int(loop_idle_share * trio.current_time() * 1e6))
    count, cost = 2_000, 0.001

    async def shake_hands():
        pacer.share.start_metering()
        await pacer.wait_for_slot(first_bytes)
        autojump_clock.jump(cost)
        pacer.share.stop_metering()

    began = trio.current_time()
    async with trio.open_nursery() as background:
        background.start_soon(pacer.run)
        async with trio.open_nursery() as handshakes:
            for _ in range(count):
                handshakes.start_soon(shake_hands)
        background.cancel_scope.cancel()
    assert count * cost / (trio.current_time() - began) == pytest.approx(share, rel=0.06)


@pytest.mark.parametrize(("cost", "largest"), [(0.001, HANDSHAKES_PER_PASS), (0.006, 4), (0.1, 1)])
async def test_a_batch_of_handshakes_grows_only_until_it_fills_a_time_slice(nursery, autojump_clock, cost, largest):
    pacer, batches = HandshakePacer(), []
    pacer.before_batch = lambda: batches.append(0)

    def shake_hands():
        batches[-1] += 1
        autojump_clock.jump(cost)

    for _ in range(200):
        pacer.add(lambda: shake_hands(), is_host=True)
    nursery.start_soon(pacer.run)
    await pacer.wait_for_slot(b"")
    assert (max(batches), sum(batches)) == (largest, 200)


async def test_a_pause_of_the_process_within_a_handshake_does_not_delay_the_others(autojump_clock):
    share = HandshakePacer().share
    share.start_metering()
    autojump_clock.jump(4)
    share.stop_metering()
    began = trio.current_time()
    await share.wait()
    assert trio.current_time() - began <= CHARGE_SECONDS_MAX
