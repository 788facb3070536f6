"""A busy host that has answered a request too late refuses new requests that it has no time for, and no others."""

import attrs
import pytest

from shardraft.config import HostConfig, Limits
from shardraft.errors import DeadlineExceeded, Overloaded
from shardraft.host.events import ConnectionClosed
from shardraft.host.reads.queue import KEPT_READS
from shardraft.host.serving.overload import (
    ABANDONED_US_MIN,
    CALM_US,
    LONG_TURN_US_MIN,
    QUEUED_REQUESTS_MIN,
    RECURRENCE_US,
    REPORTED_US_MIN,
    WINDOW_US,
)
from shardraft.requests import Consistency, ErrorReply, MapRequest, ReadRequest, ScanRequest, StatusRequest
from shardraft.requests.locks import LockRequest
from shardraft_router.core.overload import CALM_US as BACKOFF_US
from shardraft_router.core.routing.route import LONG_WAIT_MS
from tests.host.cluster import CLIENT, Cluster, put_batch, write_request

KEY = b"\x00\x00key"
TURN_US = 20_000
TIMEOUT_MS = 500


class Rig:
    """One host that answers one read per turn. ``busy_us`` of each turn's ``TURN_US`` count as work."""

    def __init__(self, busy_us=TURN_US):
        self.cluster = Cluster(hosts=1, shards=1, config=HostConfig(limits=Limits(turn_read_bytes_max=1)))
        self.cluster.run(3)
        self.process = self.cluster.processes[1]
        self.overload = self.process.host.pending.overload
        self.busy_us = busy_us
        self.serial = 0
        self.turns(50)

    def send(self, request):
        self.serial += 1
        self.cluster.send_request(self.process, attrs.evolve(request, request_id=self.serial))
        return self.serial

    def read(self, timeout_ms=TIMEOUT_MS, continues=False):
        return self.send(ReadRequest(0, 1, 1, timeout_ms, Consistency.STALE, [KEY], continues=continues))

    def write(self, timeout_ms=TIMEOUT_MS, continues=False):
        request = write_request(0, 1, put_batch(self.serial, {KEY: b""}))
        return self.send(attrs.evolve(request, timeout_ms=timeout_ms, continues=continues))

    def turns(self, count, reads_per_turn=0):
        reads = []
        for _ in range(count):
            reads += [self.read() for _ in range(reads_per_turn)]
            self.cluster.turn(self.process)
            self.cluster.now_us += TURN_US
            self.overload.turn_ended(self.busy_us, self.cluster.now_us)
        return reads

    def overloaded(self):
        self.turns(50, reads_per_turn=3)
        assert self.overload.is_overloaded
        return self

    def reply(self, request_id):
        return self.cluster.reply_to(self.process, request_id)

    def outcomes(self, request_ids):
        replies = [self.reply(request_id) for request_id in request_ids]
        return [type(reply.error) if isinstance(reply, ErrorReply) else reply and "served" for reply in replies]

    def counters(self):
        request_id = self.send(StatusRequest(0))
        self.turns(1)
        return dict(self.reply(request_id).counters)


def test_a_long_queue_whose_requests_finish_in_time_is_served_in_order():
    rig = Rig()
    reads = [rig.read(timeout_ms=3_000) for _ in range(100)]
    rig.turns(100)
    assert [reply.request_id for reply in rig.process.replies[-100:]] == reads
    assert set(rig.outcomes(reads)) == {"served"}
    assert not rig.overload.is_overloaded


def test_an_overloaded_host_serves_its_capacity_and_refuses_the_rest_before_the_deadline():
    rig = Rig().overloaded()
    reads = rig.turns(30, reads_per_turn=3)
    rig.turns(TIMEOUT_MS * 1000 // TURN_US // 3, reads_per_turn=3)
    outcomes = rig.outcomes(reads)
    assert (outcomes.count("served"), outcomes.count(Overloaded)) == (30, 60)
    assert rig.reply(reads[outcomes.index(Overloaded)]).error.retry_after_ms < LONG_WAIT_MS // 10


def test_patient_and_continuing_reads_are_served_beside_the_surplus():
    rig = Rig().overloaded()
    reads = [rig.read(timeout_ms=10_000), *[rig.read(continues=True) for _ in range(10)]]
    rig.turns(20, reads_per_turn=3)
    assert set(rig.outcomes(reads)) == {"served"}


def test_the_last_reads_are_served_however_long_they_have_waited():
    rig = Rig().overloaded()
    rig.turns(20)
    reads = [rig.read() for _ in range(10)]
    rig.turns(1)
    rig.cluster.now_us += TIMEOUT_MS * 1000 // 2
    rig.turns(5)
    assert rig.outcomes(reads).count("served") == 1 + KEPT_READS


def test_writes_beyond_the_queue_are_refused_at_once_unless_they_continue_or_are_patient():
    rig = Rig().overloaded()
    rig.turns(10)
    writes = [rig.write() for _ in range(QUEUED_REQUESTS_MIN + 1)]
    others = [rig.write(continues=True), rig.write(timeout_ms=10_000), rig.send(MapRequest(0))]
    others += [rig.send(StatusRequest(0)), rig.send(LockRequest(0, 1, 100, KEY, b"", 0, False))]
    rig.turns(1)
    assert rig.outcomes(writes)[-1] is Overloaded
    rig.turns(5)
    assert set(rig.outcomes(writes[:-1] + others)) == {"served"}


def test_a_flood_of_scans_does_not_make_the_host_refuse_writes():
    rig = Rig().overloaded()
    rig.turns(10)
    for _ in range(2 * QUEUED_REQUESTS_MIN):
        rig.send(ScanRequest(0, 1, 1, 10_000, Consistency.LINEARIZABLE, b"", b"", 10))
    write = rig.write()
    rig.turns(30)
    assert rig.outcomes([write]) == ["served"]
    assert rig.process.host.pending.scan_count == 0


def test_writes_that_time_out_on_a_slow_disk_are_not_overload():
    rig = Rig(busy_us=TURN_US // 10)
    rig.process.is_syncing = False
    writes = [rig.write() for _ in range(100)]
    rig.turns(40)
    assert set(rig.outcomes(writes)) == {DeadlineExceeded}
    assert not rig.overload.is_overloaded


@pytest.mark.parametrize("waited_us", [ABANDONED_US_MIN // 2, ABANDONED_US_MIN])
def test_a_router_that_has_left_the_silent_host_is_a_sign_of_overload(waited_us):
    rig = Rig()
    for _ in range(100):
        rig.read(timeout_ms=10_000)
    rig.turns(waited_us // TURN_US)
    rig.process.host.step(ConnectionClosed(rig.cluster.now_us, CLIENT))
    rig.turns(1)
    assert rig.overload.is_overloaded is (waited_us == ABANDONED_US_MIN)


@pytest.mark.parametrize(
    ("turn_us", "timeout_ms", "begins"),
    [(200_000, TIMEOUT_MS, True), (200_000, 10_000, False), (LONG_TURN_US_MIN - 1, 100, False)],
)
def test_a_turn_that_is_too_long_for_a_timeout_begins_an_overload(turn_us, timeout_ms, begins):
    rig = Rig(busy_us=0)
    rig.cluster.now_us += turn_us
    rig.overload.turn_ended(turn_us, rig.cluster.now_us)
    read = rig.read(timeout_ms)
    rig.turns(2)
    assert rig.overload.is_overloaded is begins
    assert rig.outcomes([read]) == ["served"]


def test_a_few_late_requests_among_many_raise_no_warning():
    rig = Rig()
    for _ in range(REPORTED_US_MIN // 1_000_000 + 2):
        rig.overload.record_late(rig.cluster.now_us)
        rig.turns(1_000_000 // TURN_US, reads_per_turn=1)
    assert rig.overload.is_overloaded
    assert rig.counters()["overloaded"] == 0


def test_only_a_lasting_overload_is_reported_and_the_report_ends_with_it():
    rig = Rig().overloaded()
    assert rig.counters()["overloaded"] == 0
    rig.turns(REPORTED_US_MIN // TURN_US, reads_per_turn=3)
    counters = rig.counters()
    assert counters["overloaded"] == 1
    assert 60 <= counters["overload_refused_percent"] <= 70
    assert counters["requests_shed_total"] == counters["requests_overloaded_total"] > 0
    rig.turns((CALM_US + 2 * WINDOW_US) // TURN_US)
    assert not rig.overload.is_overloaded
    rig.turns((RECURRENCE_US - CALM_US) // TURN_US)
    counters = rig.counters()
    assert (counters["overloaded"], counters["overload_refused_percent"]) == (0, 0)


@pytest.mark.parametrize(("pause_us", "reports"), [(BACKOFF_US + WINDOW_US, [0, 0, 1, 1]), (RECURRENCE_US, [0] * 4)])
def test_an_overload_that_returns_whenever_the_routers_end_their_backoff_is_reported(pause_us, reports):
    rig, seen = Rig(), []
    for _ in reports:
        rig.overloaded().turns(pause_us // TURN_US)
        assert not rig.overload.is_overloaded
        seen.append(rig.counters()["overloaded"])
    assert seen == reports
