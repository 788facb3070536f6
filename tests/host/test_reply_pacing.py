"""A host sends a client only as many large replies as its connection takes."""

import attrs
import pytest

from shardraft.config import Limits
from shardraft.errors import Overloaded
from shardraft.host.events import ConnectionClosed, RequestReceived
from shardraft.host.reads.paced import RESUMED_READS_MAX, WAITING_READS_MAX, WINDOW_WAIT_US_MAX
from shardraft.host.serving.reply_pacing import EXCESS_WINDOWS_MAX
from shardraft.requests import (
    ChangesRequest,
    ChangesStatus,
    Consistency,
    OrderedScanRequest,
    ReadRequest,
    ScanPart,
    ScanRequest,
    ShardCursor,
    WriteReply,
)
from shardraft.requests.pacing import ReplyWindow
from shardraft_router.core import RouterLimits
from tests.host.cluster import CLIENT, put_batch, write_request
from tests.host.test_reply_limits import KEYS, SHARD, VALUE, one_host, turns

WINDOW_BYTES = 2_500
"""Three of the four values fill it."""
GET = ReadRequest(1, SHARD, 1, 9_000, Consistency.STALE, KEYS)
ORDERED = OrderedScanRequest(1, 1, 9_000, [ScanPart(SHARD, b"", b"", Consistency.STALE)], b"", b"", 10)


class Client:
    def __init__(self):
        self.cluster = one_host(Limits())
        self.process = self.cluster.processes[1]
        self.host = self.process.host
        self.window = self.host.outbox.pacing.windows[CLIENT] = ReplyWindow(4 * WINDOW_BYTES)

    def send(self, *requests):
        for number, request in enumerate(requests):
            self.cluster.send_request(self.process, attrs.evolve(request, request_id=number))

    def ask(self, request):
        self.send(request)
        self.cluster.run(0.2)
        return self.process.replies.pop()


@pytest.fixture
def client():
    return Client()


def test_reads_wait_for_the_window_without_spinning_and_keep_their_order(client):
    client.window.unsent_bytes = WINDOW_BYTES
    client.send(GET, ORDERED, GET, GET)
    assert turns(client.cluster, 2) == [0, 0]
    assert client.host.next_deadline_us > client.cluster.now_us
    client.window.unsent_bytes = 0
    assert client.host.next_deadline_us == 0
    assert turns(client.cluster, 4) == [1, 1, 1, 1]
    assert [reply.request_id for reply in client.process.replies] == [0, 1, 2, 3]


def test_the_reads_that_wait_and_those_that_a_turn_resumes_are_limited(client):
    client.window.unsent_bytes = WINDOW_BYTES
    client.send(*[attrs.evolve(GET, keys=KEYS[:1])] * (WAITING_READS_MAX + 1))
    assert sum(turns(client.cluster, 3)) == 1
    assert isinstance(client.process.replies[0].error, Overloaded)
    client.window.unsent_bytes = 0
    assert turns(client.cluster, 2) == [RESUMED_READS_MAX] * 2


def test_a_full_window_delays_neither_writes_nor_other_clients(client):
    client.window.unsent_bytes = WINDOW_BYTES
    client.send(GET)
    client.host.step(RequestReceived(client.cluster.now_us, CLIENT + 1, GET))
    assert [number for number, _ in client.host.begin_turn(client.cluster.now_us).replies] == [CLIENT + 1]
    assert isinstance(client.ask(write_request(2, SHARD, put_batch(2, {KEYS[0]: b""}))), WriteReply)
    client.host.step(ConnectionClosed(client.cluster.now_us, CLIENT))
    assert client.host.pending.count == 0


def test_a_waiting_read_is_refused_before_a_router_takes_it_for_lost(client):
    assert RouterLimits().unanswered_ms_max * 1000 >= 2 * WINDOW_WAIT_US_MAX
    client.window.unsent_bytes = WINDOW_BYTES
    client.send(GET, ORDERED)
    client.cluster.run(WINDOW_WAIT_US_MAX / 1e6 + 0.1)
    assert [type(reply.error) for reply in client.process.replies] == [Overloaded] * 2


def test_replies_are_shortened_to_the_window(client):
    assert list(client.ask(GET).values) == [VALUE] * 3
    page = client.ask(ScanRequest(1, SHARD, 1, 9_000, Consistency.STALE, b"", b"", 10))
    assert (tuple(page.keys), page.more, page.next_start) == (KEYS[:3], True, b"")


@pytest.mark.parametrize(("reverse", "bound"), [(False, "start"), (True, "end")])
def test_an_ordered_scan_continues_after_a_shortened_page(client, reverse, bound):
    first = client.ask(attrs.evolve(ORDERED, reverse=reverse))
    rest = client.ask(attrs.evolve(ORDERED, reverse=reverse, **{bound: first.boundary}))
    assert (first.count, rest.boundary) == (3, b"")
    assert [*first.keys, *rest.keys] == sorted([key[2:] for key in KEYS], reverse=reverse)


def test_a_snapshot_read_is_whole_or_refused(client):
    request = attrs.evolve(GET, consistency=Consistency.SNAPSHOT)
    assert list(client.ask(request).values) == [VALUE] * 4
    client.window.unsent_bytes = (EXCESS_WINDOWS_MAX + 2) * WINDOW_BYTES
    assert isinstance(client.ask(request).error, Overloaded)


def test_a_poll_keeps_its_position_while_the_window_is_far_exceeded(client):
    after = client.host.replicas[SHARD].machine.revision - len(KEYS)
    request = ChangesRequest(1, 1, [b"0", b"9"], 2, (ShardCursor(SHARD, b"", after),), 9, 0, 3_000)
    assert len(client.ask(request).shards[0].keys) >= 2
    client.window.unsent_bytes = (EXCESS_WINDOWS_MAX + 2) * WINDOW_BYTES
    (page,) = client.ask(request).shards
    assert (page.status, page.revision, page.keys) == (ChangesStatus.BEHIND, after, [])
