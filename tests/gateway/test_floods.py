"""A connection that sends without end, or never reads, neither fills the gateway's memory nor delays other callers."""

import os
import signal
import socket
import subprocess
import threading
import tracemalloc
from contextlib import ExitStack, contextmanager, suppress

import pytest

from shardraft.gateway import Gateway, GatewayLimits
from tests.dev_cluster import SHARDRAFT
from tests.eventually import eventually
from tests.gateway.calling import Caller, head, read_response, served
from tests.gateway.exchanges import H2C_OFFER, read_strictly

MIB = 1 << 20
FLOOD_BYTES = 32 * MIB
MEMORY_BYTES_MAX = 8 * MIB
"""Room for a few copies of the largest value, and far less than a flood."""
STALLED_SENDS_MAX = 10
WATCH = head("GET", "/v1/watch/floods/quiet")
CHUNKED_PUT = head("PUT", "/v1/kv/floods/written", "Transfer-Encoding: chunked")
LARGE_PUT = head("PUT", "/v1/kv/floods/written", f"Content-Length: {MIB}") + bytes(MIB)
ENDLESS_LENGTH = f"Content-Length: {1 << 40}"
FLOODS = {  # What is sent first, and what is then repeated.
    "probes": (b"", head("GET", "/healthz")),
    "offers of h2c": (b"", head("GET", "/healthz", *H2C_OFFER)),
    "gets of a small value": (b"", head("GET", "/v1/kv/floods/small?policy=stale")),
    "gets of a large value": (b"", head("GET", "/v1/kv/floods/large?policy=stale")),
    "gets behind a watch": (WATCH, head("GET", "/v1/kv/floods/small")),
    "large puts behind a watch": (WATCH, LARGE_PUT),
    "a body behind a watch": (WATCH + head("PUT", "/v1/kv/floods/written", ENDLESS_LENGTH), b"x"),
    "a refused body": (head("PUT", "/absent", ENDLESS_LENGTH), b"x"),
    "chunks": (CHUNKED_PUT, b"400\r\n" + bytes(0x400) + b"\r\n"),
    "a chunk extension": (CHUNKED_PUT + b"1;", b"x"),
    "a trailer": (CHUNKED_PUT + b"0\r\nX: ", b"x"),
    "a header behind a watch": (WATCH + b"GET / HTTP/1.1\r\nX: ", b"x"),
    "empty lines": (b"", b"\r\n"),
}


@pytest.fixture(scope="module")
def gateway(cluster):
    # A server that has stopped reading may notice a disconnect only when it writes.
    limits = GatewayLimits(held_bytes_max=2 * MIB, heartbeat_ms=100)
    return Gateway(cluster.endpoints, timeout_seconds=60, limits=limits, takes_plain=True)


@pytest.fixture(scope="module")
def call(gateway):
    with served(gateway) as caller:
        for key, value in (("small", bytes(16 << 10)), ("large", bytes(MIB))):
            assert caller("PUT", f"/v1/kv/floods/{key}", value).status == 200
        yield caller


@contextmanager
def bounded_memory(gateway):
    """Check the peak of this process's memory, and that the requests of the block release what they hold."""
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < MEMORY_BYTES_MAX
    finally:
        tracemalloc.stop()
    eventually(
        lambda: (gateway.usage.requests, gateway.usage.streams, gateway.usage.held_bytes) == (0, 0, 0),
        within_seconds=60,
    )


def repeated(piece):
    return piece * max(1, (256 << 10) // len(piece))


def flood(call, connection, data):
    """Repeat ``data`` until the server stops reading, closes the connection, or has read ``FLOOD_BYTES``."""
    connection.setblocking(False)
    sent, stalled_sends, view = 0, 0, memoryview(data)
    while sent < FLOOD_BYTES and stalled_sends < STALLED_SENDS_MAX:
        try:
            sent += connection.send(view[sent % len(data) :])
            stalled_sends = 0
        except BlockingIOError:
            stalled_sends += 1
            assert call("GET", "/healthz").status == 200  # Meanwhile the server can read more.
        except ConnectionError:
            return


@pytest.mark.sweep
@pytest.mark.parametrize("kind", FLOODS)
def test_memory_is_bounded_while_a_caller_sends_without_end_and_never_reads(call, gateway, kind):
    first, piece = FLOODS[kind]
    data = repeated(piece)
    with bounded_memory(gateway), call.connect(first) as connection:
        flood(call, connection, data)
        assert call("GET", "/v1/kv/floods/small").status == 200


def test_memory_is_bounded_while_many_callers_send_only_part_of_a_large_body(call, gateway):
    most = memoryview(LARGE_PUT)[:-1]
    with bounded_memory(gateway), ExitStack() as stack:
        for _ in range(FLOOD_BYTES // MIB):
            with suppress(ConnectionError):
                stack.enter_context(call.connect()).sendall(most)
            assert call("GET", "/healthz").status == 200
        assert call("PUT", "/v1/kv/floods/written", b"small").status == 200


def test_memory_is_bounded_while_many_callers_do_not_read_a_large_value(call, gateway):
    with bounded_memory(gateway), ExitStack() as stack:
        for _ in range(FLOOD_BYTES // MIB):
            assert stack.enter_context(call.connect(head("GET", "/v1/kv/floods/large"))).recv(1)
        assert call("GET", "/v1/kv/floods/small").status == 200


@pytest.mark.slow
def test_memory_is_bounded_while_many_callers_pipeline_puts_behind_a_watch(call, gateway):
    put = head("PUT", "/v1/kv/floods/written", "Content-Length: 60000", "Cookie: " + "c" * 30_000) + bytes(60_000)
    data = repeated(put)
    with bounded_memory(gateway), ExitStack() as stack:
        for _ in range(12):
            connection = stack.enter_context(call.connect(WATCH))
            assert connection.recv(1)
            flood(call, connection, data)


@pytest.fixture(scope="module")
def separate(cluster):
    """A gateway in its own process, and its pid. A thread of this process would share the interpreter with the load."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [
            *SHARDRAFT,
            "gateway",
            "--timeout=60",
            f"--near={cluster.endpoints[0]}",
            f"--socket={listener.fileno()}",
        ]
        with subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[listener.fileno()]) as process:
            caller = Caller(listener.getsockname()[1])
            assert caller("PUT", "/v1/kv/floods/fair", b"v").status == 200
            yield caller, process.pid


@pytest.mark.slow
def test_a_request_does_not_wait_for_the_whole_pipeline_of_another_connection(separate):
    call, pid = separate
    put = head("PUT", "/v1/kv/floods/fair", "Content-Length: 1") + b"v"
    depth = GatewayLimits().pipelined_max
    with call.connect(put) as busy, call.connect(put) as other, busy.makefile("rb") as file:
        assert read_strictly(file, "PUT").status == read_response(other).status == 200
        os.kill(pid, signal.SIGSTOP)  # The gateway then finds the requests of both connections at once.
        try:
            os.waitpid(pid, os.WUNTRACED)
            busy.sendall(put * depth)
            other.sendall(put)
        finally:
            os.kill(pid, signal.SIGCONT)
        revisions = [int(read_strictly(file, "PUT").headers["shardraft-revision"]) for _ in range(depth)]
        assert revisions == sorted(revisions)
        assert read_response(other).json["revision"] < revisions[-1]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["probes", "a refused body", "chunks", "empty lines"])
def test_other_callers_are_served_while_one_never_stops_sending(separate, kind):
    call, _ = separate
    first, piece = FLOODS[kind]
    data, has_begun, is_over = repeated(piece), threading.Event(), threading.Event()

    def keep_sending():
        while not is_over.is_set():
            with suppress(OSError), call.connect(first) as connection:
                connection.settimeout(0.1)  # A new connection replaces one that the server no longer reads.
                while not is_over.is_set():
                    has_begun.set()
                    connection.sendall(data)

    sender = threading.Thread(target=keep_sending)
    sender.start()
    try:
        assert has_begun.wait(60)
        for _ in range(20):
            assert call("GET", "/v1/kv/floods/fair").body == b"v"
    finally:
        is_over.set()
        sender.join()
