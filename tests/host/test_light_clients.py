"""An overloaded host serves a light client beside the long calls of others, within a share of its time."""

import attrs
import pytest

from shardraft.host.events import RequestReceived
from shardraft.host.reads.light_clients import (
    CREDIT_BYTES_MAX,
    HALF_LIFE_US,
    LIGHT_READS_MAX,
    SHARE_DIVISOR,
    SHORT_SCAN_BYTES_MAX,
    SHORT_SCAN_ROWS_MAX,
    LightClients,
)
from shardraft.host.reads.queue import EXAMINED_READS_MAX
from shardraft.host.serving.pending import Pending
from shardraft.requests import Consistency, OrderedScanRequest, ReadRequest, ScanPart, ScanRequest
from tests.host.cluster import CLIENT
from tests.host.test_overload import KEY, Rig

GET = ReadRequest(0, 1, 1, 2_000, Consistency.STALE, [KEY])
SCAN = ScanRequest(0, 1, 1, 2_000, Consistency.STALE, b"", b"", SHORT_SCAN_ROWS_MAX + 1)
PARTS = [ScanPart(shard=1, consistency=Consistency.STALE, start=b"", end=b"")]
LIST = OrderedScanRequest(request_id=0, epoch=1, timeout_ms=2_000, parts=PARTS, start=b"", end=b"", limit=5)
COUNT = attrs.evolve(LIST, count_only=True)
HEAVY = CLIENT + 1


@pytest.mark.parametrize(("light", "heavy"), [(GET, SCAN), (SCAN, SCAN), (LIST, COUNT), (COUNT, COUNT)])
def test_every_kind_of_read_is_served_beside_overdue_pages(light, heavy):
    rig = Rig()
    rig.overload.record_late(rig.cluster.now_us)
    for number in range(1_000, 1_100):
        page = attrs.evolve(heavy, request_id=number, timeout_ms=10_000, continues=True)
        rig.process.host.step(RequestReceived(rig.cluster.now_us, HEAVY, page))
    rig.turns(50)
    read = rig.send(light)
    rig.turns(2)
    assert rig.outcomes([read]) == ["served"]


def waiting(request, *connections):
    return [Pending(0, connection, request, 0) for connection in connections]


def after_heavy_work(cost_bytes=1 << 30):
    clients = LightClients(0)
    clients.charge(*waiting(COUNT, HEAVY), cost_bytes, False)
    return clients


def test_the_cheapest_clients_go_first_and_their_reads_per_turn_are_limited():
    clients = after_heavy_work()
    assert clients.credit_bytes == CREDIT_BYTES_MAX
    clients.charge(*waiting(GET, 100), 1_000, True)
    assert clients.credit_bytes == CREDIT_BYTES_MAX - 1_000
    assert [each.connection for each in clients.choose(waiting(GET, HEAVY, 100, 101), [])] == [101, 100]
    assert len(clients.choose(waiting(GET, *range(100, 200)), [])) == LIGHT_READS_MAX


def test_a_crowd_of_new_clients_begins_only_a_share_of_the_long_calls():
    clients, crowd = after_heavy_work(), waiting(COUNT, 100, 101, 102)
    assert clients.choose(crowd, []) == crowd[:1]
    clients.charge(crowd[0], 1_000, True)
    pages = waiting(attrs.evolve(COUNT, continues=True), 100, *[HEAVY] * (SHARE_DIVISOR - 1))
    assert clients.choose(crowd[1:], pages[:-1]) == []
    assert clients.choose(crowd[1:], pages) == crowd[1:2]


def test_a_client_becomes_light_again():
    clients, reads = after_heavy_work(1_000), waiting(GET, HEAVY)
    assert not clients.choose(reads, [])
    for periods in (1, 2):
        clients.decay(periods * HALF_LIFE_US)
    clients.charge(*waiting(COUNT, 100), 1_000, False)
    assert clients.choose(reads, []) == reads


def test_short_reads_keep_their_turn_beside_long_calls_however_many_they_are():
    clients, lists = after_heavy_work(), waiting(LIST, HEAVY)
    assert clients.choose(lists, waiting(attrs.evolve(COUNT, continues=True), HEAVY)) == lists


@pytest.mark.parametrize("cost_bytes", [SHORT_SCAN_BYTES_MAX, SHORT_SCAN_BYTES_MAX + 1])
def test_counts_of_a_small_range_do_not_wait_for_the_share_of_long_calls(cost_bytes):
    clients, (long, earlier, later) = after_heavy_work(), waiting(COUNT, 100, 101, 101)
    earlier.answered = True
    clients.charge(long, 1 << 20, True)
    clients.charge(earlier, cost_bytes, True)
    chosen = clients.choose([later], waiting(attrs.evolve(COUNT, continues=True), 100))
    assert chosen == ([later] if cost_bytes == SHORT_SCAN_BYTES_MAX else [])


def test_a_light_read_is_found_behind_more_reads_than_a_turn_examines():
    rig = Rig()
    rig.overload.record_late(rig.cluster.now_us)
    for number in range(1_000, 1_000 + 2 * EXAMINED_READS_MAX):
        rig.process.host.step(RequestReceived(rig.cluster.now_us, HEAVY, attrs.evolve(GET, request_id=number)))
    read = rig.send(GET)
    rig.turns(3)
    assert rig.outcomes([read]) == ["served"]
