"""A turn answers a limited number of bytes of reads, so a flood of reads cannot fill memory or delay heartbeats."""

from __future__ import annotations

from itertools import pairwise

import attrs
import pytest

from shardraft.config import HostConfig, Limits
from shardraft.errors import NotLeader
from shardraft.host.events import ConnectionClosed
from shardraft.host.outbox import Outbox
from shardraft.host.serving.pending import DEADLINES_PER_TURN_MAX, Pending, PendingRequests
from shardraft.kv.commands import DELETE
from shardraft.requests import Consistency, ErrorReply, ReadReply, ReadRequest, ScanReply, ScanRequest
from tests.host.cluster import CLIENT, Cluster, put_batch, write_request

SHARD = 1
VALUE = bytes(1_000)
KEYS = tuple(b"\x00\x00%d" % number for number in range(4))
TURN_BYTES = 16_000
READS = 50
"""The number of reads that ``send_reads`` sends. Each returns one value, so 8 fit in a turn with their lookup cost."""


@pytest.fixture
def cluster() -> Cluster:
    return one_host(Limits(turn_read_bytes_max=TURN_BYTES))


def one_host(limits: Limits) -> Cluster:
    cluster = Cluster(hosts=1, shards=1, config=HostConfig(limits=limits))
    cluster.run(3)
    cluster.send_request(cluster.processes[1], write_request(1, SHARD, put_batch(1, dict.fromkeys(KEYS, VALUE))))
    cluster.run(1)
    cluster.processes[1].replies.clear()
    return cluster


def send_reads(cluster: Cluster, consistency: Consistency, timeout_ms: int = 5_000) -> None:
    for number in range(READS):
        request = ReadRequest(number, SHARD, 1, timeout_ms, consistency, KEYS[:1])
        cluster.send_request(cluster.processes[1], request)


def turns(cluster: Cluster, count: int) -> list[int]:
    """Run ``count`` turns, and return the number of requests that each one answered."""
    process = cluster.processes[1]
    answered = [len(process.replies)]
    for _ in range(count):
        cluster.turn(process)
        answered.append(len(process.replies))
    return [after - before for before, after in pairwise(answered)]


# Snapshot reads are transactions, which SNAPSHOT_READS_MAX limits instead (test_transactions.py).
@pytest.mark.parametrize("consistency", [each for each in Consistency if "SNAPSHOT" not in each.name])
def test_reads_that_exceed_the_budget_of_a_turn_are_answered_in_order_by_later_turns(
    cluster: Cluster, consistency: Consistency
) -> None:
    send_reads(cluster, consistency)
    assert turns(cluster, 7) == [8, 8, 8, 8, 8, 8, 2]
    replies = cluster.processes[1].replies
    assert [reply.request_id for reply in replies] == list(range(READS))
    assert all(isinstance(reply, ReadReply) and list(reply.values) == [VALUE] for reply in replies)
    assert cluster.processes[1].host.pending.count == 0


def test_the_next_turn_is_due_at_once_while_reads_are_waiting(cluster: Cluster) -> None:
    send_reads(cluster, Consistency.STALE)
    turns(cluster, 1)
    assert cluster.processes[1].host.next_deadline_us == 0
    turns(cluster, 6)
    assert cluster.processes[1].host.next_deadline_us > cluster.now_us


def send_scan(cluster: Cluster, request_id: int, start: bytes, *, limit: int = 10, keys_only: bool = False) -> None:
    request = ScanRequest(request_id, SHARD, 1, 5_000, Consistency.STALE, start, b"", limit, keys_only=keys_only)
    cluster.send_request(cluster.processes[1], request)


@pytest.mark.parametrize("start", [b"", b"\xff"], ids=["what is found", "nothing"])
def test_keys_only_and_empty_scans_count_towards_the_budget_of_a_turn(start: bytes) -> None:
    cluster = one_host(Limits(turn_read_bytes_max=100_000))
    for number in range(READS):
        send_scan(cluster, number, start, keys_only=True)
    assert max(turns(cluster, 10)) < 5


def test_a_scan_over_many_deleted_keys_gets_an_empty_page_and_a_continuation_key_at_once() -> None:
    cluster = one_host(Limits(page_bytes_max=2_000))
    process = cluster.processes[1]
    delete_keys = attrs.evolve(put_batch(2, dict.fromkeys(KEYS, b"")), kinds=bytes([DELETE]) * len(KEYS))
    cluster.send_request(process, write_request(1, SHARD, delete_keys))
    cluster.run(0.1)
    process.replies.clear()
    request = ScanRequest(1, SHARD, 1, 5_000, Consistency.STALE, KEYS[0], KEYS[-1] + b"z", 10)
    while True:
        cluster.send_request(process, request)
        cluster.turn(process)
        (reply,) = process.replies
        assert isinstance(reply, ScanReply)
        if not reply.more:
            break
        assert (reply.keys, reply.next_start > request.start) == ([], True)
        request = attrs.evolve(request, start=reply.next_start)
        process.replies.clear()
    assert request.start > KEYS[0], "it took more than one page"


def test_writes_proceed_while_reads_are_waiting(cluster: Cluster) -> None:
    send_reads(cluster, Consistency.STALE)
    cluster.send_request(cluster.processes[1], write_request(99, SHARD, put_batch(2, {KEYS[1]: b"new"})))
    turns(cluster, 3)
    assert cluster.reply_to(cluster.processes[1], 99) is not None
    assert cluster.processes[1].host.reads.waiting


def test_the_waiting_reads_of_a_closed_connection_are_dropped(cluster: Cluster) -> None:
    send_reads(cluster, Consistency.STALE)
    turns(cluster, 1)
    cluster.processes[1].host.step(ConnectionClosed(cluster.now_us, CLIENT))
    assert turns(cluster, 2) == [0, 0]
    assert not cluster.processes[1].host.reads.waiting
    assert cluster.processes[1].host.pending.count == 0


def test_a_read_whose_deadline_passes_while_it_waits_is_refused_once(cluster: Cluster) -> None:
    send_reads(cluster, Consistency.STALE, timeout_ms=1)
    turns(cluster, 1)
    cluster.now_us += 2_000
    turns(cluster, 7)
    replies = cluster.processes[1].replies
    assert sorted(reply.request_id for reply in replies) == list(range(READS))
    assert sum(isinstance(reply, ErrorReply) for reply in replies) == READS - 8


def test_an_answered_request_no_longer_has_a_deadline() -> None:
    outbox = Outbox()
    waiting = PendingRequests(Limits(), outbox)
    request = ReadRequest(1, SHARD, 1, 9_000, Consistency.LINEARIZABLE, (b"key",))
    first, second = (waiting.admit(1, request, now_us) for now_us in (0, 1_000_000))
    assert first is not None
    assert second is not None
    assert waiting.deadline_us == 9_000_000
    waiting.fail(first, NotLeader(shard=SHARD))
    assert (waiting.count, waiting.deadline_us) == (1, 10_000_000)
    waiting.expire(10_000_000)
    assert (waiting.count, waiting.deadline_us) == (0, None)
    assert len(outbox.replies[1]) == 2


def admit_flood(turns: int) -> tuple[PendingRequests, list[Pending]]:
    waiting = PendingRequests(Limits(), Outbox())
    request = ReadRequest(1, SHARD, 1, 9_000, Consistency.LINEARIZABLE, (b"key",))
    return waiting, [waiting.admit(1, request, 0) for _ in range(turns * DEADLINES_PER_TURN_MAX)]


def test_the_requests_of_a_flood_time_out_over_several_turns() -> None:
    waiting, _ = admit_flood(turns=3)
    for turns_left in (2, 1, 0):
        assert waiting.deadline_us == 9_000_000
        waiting.expire(9_000_000)
        assert waiting.count == turns_left * DEADLINES_PER_TURN_MAX


def test_the_deadlines_of_an_answered_flood_are_removed_over_several_turns() -> None:
    waiting, flood = admit_flood(turns=4)
    for pending in flood[:-1]:
        waiting.drop(pending)
    assert waiting.deadline_us == 0
    waiting.expire(1)  # A busy host calls only this.
    assert waiting.deadline_us == 0
    assert (waiting.deadline_us, waiting.count) == (9_000_000, 1)
