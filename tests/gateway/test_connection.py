"""The framing, limits and timeouts of one connection, without sockets."""

import re
import time

import pytest

from shardraft.gateway import GatewayLimits
from shardraft.gateway.caller_socket import LINGER_SECONDS, READ_BYTES
from shardraft.gateway.connection import IN_USE_SECONDS
from shardraft.shards.keyspace import KeyRange
from shardraft_router.core.watches.positions import Progress, encode_progress, position_of
from tests.gateway.calling import head
from tests.gateway.socketless import Peer, new_connections

GET = head("GET", "/first")
SMUGGLED = head("GET", "/smuggled")
CHUNKED = head("PUT", "/", "Transfer-Encoding: chunked")
WEBSOCKET = (
    "Connection: Upgrade",
    "Upgrade: websocket",
    "Sec-WebSocket-Version: 13",
    f"Sec-WebSocket-Key: {'A' * 22}==",
)
HOUR_MS = 3_600_000


def statuses(peer):
    return [int(status) for status in re.findall(rb"HTTP/1\.1 (\d{3}) ", peer.output)]


@pytest.mark.parametrize(
    "sent",
    [
        head("PUT", "/", "Content-Length: 1", "Content-Length: 1") + b"x",
        head("PUT", "/", "Content-Length: 5", "Transfer-Encoding: chunked") + b"0\r\n\r\n",
        head("PUT", "/", "Transfer-Encoding: chunked, gzip") + b"0\r\n\r\n",
        head("PUT", "/", "Connection: Upgrade", "Upgrade: h2c", "Transfer-Encoding: gzip"),
        head("GET", "/", "A: b", " folded"),
        CHUNKED + b"-1\r\nx\r\n0\r\n\r\n",
        CHUNKED + b"1\r\nxy\r\n0\r\n\r\n",
    ],
)
def test_nothing_after_ambiguous_framing_is_a_request(sent):
    peer = Peer()
    peer.send(sent + SMUGGLED)
    peer.send(SMUGGLED)
    assert (statuses(peer), peer.requests, peer.has_ended) == ([400], [], True)


def test_a_framing_error_behind_a_request_closes_the_connection_after_its_response():
    peer = Peer()
    peer.send(GET + CHUNKED + b"zz\r\n")
    peer.answer()
    assert (statuses(peer), len(peer.requests), peer.has_ended) == ([200], 1, True)
    assert b"connection: close" in peer.output


def test_an_unread_body_is_not_a_request():
    peer = Peer()
    peer.send(head("PUT", "/", f"Content-Length: {len(SMUGGLED)}"))
    peer.answer()
    peer.send(SMUGGLED + SMUGGLED)
    assert (statuses(peer), len(peer.requests), peer.has_ended) == ([200], 1, True)


def test_nothing_after_a_websocket_upgrade_is_a_request():
    peer = Peer()
    peer.send(head("GET", "/raft", *WEBSOCKET))
    assert peer.connection.upgraded is not None
    peer.send(SMUGGLED)
    assert (peer.requests, peer.has_ended) == ([], True)


def test_an_offer_of_http2_keeps_the_body_the_root_and_later_requests():
    peer = Peer()
    offer = head(
        "PUT", "/store/k", "Connection: Upgrade", "Upgrade: h2c", "Content-Length: 4", "Shardraft-Root: /store"
    )
    peer.send(offer + b"bean" + GET)
    peer.answer()
    assert [(each.path, each.received) for each in peer.requests] == [(b"/k", b"bean"), (b"/first", b"")]


def test_a_trailer_is_not_a_header():
    peer = Peer()
    peer.send(CHUNKED + b"1\r\na\r\n1\r\nb\r\n1\r\nc\r\n0\r\nIf-Match: 7\r\n\r\n")
    (request,) = peer.requests
    assert (request.received, request.is_complete, b"if-match" in request.headers) == (b"abc", True, False)


@pytest.mark.parametrize(
    ("start", "piece"),
    [
        (b"GET /", b"x"),
        (b"GET / HTTP/1.1\r\nA: ", b"x"),
        (b"GET / HTTP/1.1\r\n", b"a:\r\n"),
        (b"", b"\r\n"),
        (CHUNKED + b"1;", b"x"),
        (CHUNKED + b"0\r\n", b"a:\r\n"),
    ],
)
def test_an_endless_head_is_refused_at_head_bytes_max(start, piece):
    peer = Peer(GatewayLimits(head_bytes_max=1024))
    peer.send(start)
    for _ in range(1025):
        peer.send(piece)
    assert (statuses(peer), peer.has_ended) == ([431], True)


def test_a_watch_of_the_most_shards_can_resume_inside_a_group_that_spans_them_all():
    starts = [b"", *[number.to_bytes(2, "big") for number in range(1, 1024)]]
    shards = [KeyRange(start, end) for start, end in zip(starts, [*starts[1:], b""], strict=True)]
    position = position_of([(keys, number) for number, keys in enumerate(shards)], 0)
    rest = tuple((keys, number + 1, number + 1) for number, keys in enumerate(shards))
    token = encode_progress(bytes(32), KeyRange(), Progress(position, rest[:256], rest))
    peer = Peer()
    peer.send(head("GET", "/v1/watch", f"Last-Event-ID: {token}", f"Cookie: {'c' * 4096}"))
    assert [request.headers[b"last-event-id"] for request in peer.requests] == [token.encode()]


def test_more_bytes_do_not_extend_head_ms_max():
    peer = Peer(GatewayLimits(head_ms_max=HOUR_MS, idle_ms_max=2 * HOUR_MS))
    peer.send(b"GET /")
    peer.pass_time(1800)
    peer.send(b"x")
    assert not peer.has_ended
    peer.pass_time(1800)
    assert statuses(peer) == [408]


def test_only_a_connection_without_a_request_is_closed_at_idle_ms_max():
    peer = Peer(GatewayLimits(idle_ms_max=HOUR_MS))
    busy = Peer(shared=peer.shared)
    busy.send(GET)
    peer.pass_time(1800)
    assert not peer.has_ended
    peer.pass_time(1800)
    assert (peer.is_closed, peer.output, busy.has_ended) == (True, b"", False)


def test_an_endless_pipeline_ends_after_pipelined_max():
    peer = Peer(GatewayLimits(pipelined_max=3))
    peer.send(GET * 10_000)
    while peer.connection.active:
        peer.answer()
    assert (statuses(peer), peer.has_ended) == ([200] * 4, True)


def test_reading_pauses_while_a_request_is_queued():
    peer = Peer(GatewayLimits(pipelined_max=1))
    for _ in range(3):
        peer.send(GET)
    assert peer.unread == GET
    for _ in range(3):
        peer.answer()
    assert (statuses(peer), peer.has_ended) == ([200] * 3, False)


def test_reading_pauses_while_the_handler_does_not_take_the_body():
    peer = Peer()
    peer.send(head("PUT", "/", f"Content-Length: {1 << 30}") + bytes(1 << 20))
    assert READ_BYTES < len(peer.requests[0].received) <= 2 * READ_BYTES


def test_a_stream_reads_only_a_little_of_the_requests_behind_it():
    peer = Peer()
    peer.send(GET)
    peer.requests[0].awaits_disconnect = True
    requests = (head("PUT", "/", "Content-Length: 60000") + bytes(60_000)) * 16
    peer.send(requests)
    assert len(requests) - len(peer.unread) <= 2 * READ_BYTES


def test_the_next_request_waits_until_the_caller_has_read_the_previous_response():
    peer = Peer()
    peer.window = 10
    peer.send(GET * 2)
    peer.answer()
    assert len(peer.requests) == 1
    peer.read(1000)
    assert len(peer.requests) == 2


def test_a_caller_that_does_not_read_is_disconnected_at_unread_ms_max():
    peer = Peer(GatewayLimits(unread_ms_max=HOUR_MS))
    peer.window = 0
    peer.send(GET)
    peer.answer()
    peer.pass_time(1800)
    assert not peer.is_closed
    peer.pass_time(1800)
    assert peer.is_closed
    assert [*peer.shared.open, *peer.shared.idle, *peer.shared.timed] == []


def test_a_close_sends_the_whole_response_and_then_lingers():
    peer = Peer()
    peer.window = 10
    peer.send(b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
    peer.answer(b"whole")
    assert not peer.has_ended
    peer.read(1000)
    peer.send(bytes(1 << 20))
    assert (peer.output[-5:], peer.unread, peer.has_ended, peer.is_closed) == (b"whole", b"", True, False)
    peer.pass_time(LINGER_SECONDS)
    assert peer.is_closed


def test_at_connections_max_an_idle_connection_is_replaced_and_a_busy_one_is_not():
    shared = new_connections(GatewayLimits(connections_max=1))
    idle, busy = Peer(shared=shared), Peer(shared=shared)
    busy.send(GET)
    surplus = Peer(shared=shared)
    surplus.send(GET)
    assert (idle.is_closed, busy.has_ended, statuses(surplus)) == (True, False, [503])


def test_a_connection_with_an_unsent_response_is_not_replaced():
    slow = Peer(GatewayLimits(connections_max=1))
    slow.window = 0
    slow.send(GET)
    slow.answer()
    Peer(shared=slow.shared)
    slow.read(1000)
    assert statuses(slow) == [200]
    Peer(shared=slow.shared)
    assert slow.is_closed


def test_an_empty_line_after_a_request_starts_no_timeout():
    peer = Peer(GatewayLimits(idle_ms_max=HOUR_MS))
    peer.send(GET)
    peer.answer()
    peer.send(b"\r\n")
    peer.pass_time(60)
    assert (statuses(peer), peer.has_ended) == ([200], False)


def test_an_exception_in_a_sweep_ends_only_its_connection(caplog):
    broken = Peer()
    other = Peer(shared=broken.shared)
    broken.connection.check_deadlines = lambda now: 1 / 0
    for peer in (broken, other):
        peer.send(b"GET")
    other.pass_time(60)
    assert (broken.is_closed, statuses(other), len(caplog.records)) == (True, [408], 1)


def test_a_stop_closes_a_connection_after_its_response_in_progress():
    idle = Peer()
    busy = Peer(shared=idle.shared)
    busy.send(GET * 2)
    idle.shared.close_unused(time.monotonic() + IN_USE_SECONDS)
    assert (idle.is_closed, busy.has_ended) == (True, False)
    busy.answer()
    assert (statuses(busy), len(busy.requests), busy.has_ended) == ([200], 1, True)


@pytest.mark.parametrize("use", ["recent", "partial head", "unread request"])
def test_a_stop_ends_a_connection_in_use_with_a_response(use):
    peer, now = Peer(), time.monotonic()
    peer.send(GET)
    peer.answer()
    arrived = {"recent": b"", "partial head": GET[:5], "unread request": GET}[use]
    peer.unread += arrived
    if use == "partial head":
        peer.poll()
    peer.shared.close_unused(now if use == "recent" else time.monotonic() + IN_USE_SECONDS)
    peer.send(GET[len(arrived) :])
    peer.answer()
    assert (statuses(peer), peer.output.count(b"connection: close"), peer.has_ended) == ([200, 200], 1, True)


@pytest.mark.parametrize(
    ("method", "has_disconnected", "is_started"), [("GET", True, False), ("GET", False, True), ("PUT", True, True)]
)
def test_a_server_that_is_behind_skips_only_the_reads_of_disconnected_callers(method, has_disconnected, is_started):
    peer = Peer()
    peer.shared.is_behind, peer.has_disconnected = True, has_disconnected
    peer.send(head(method, "/"))
    assert bool(peer.requests) == is_started
