"""Which replies wait while the write buffers are nearly full, and what ends their wait."""

import attrs
import pytest

from shardraft.config import HostConfig, Limits
from shardraft.host.disk.flushing import NEARLY_FULL_PERCENT
from shardraft.host.events import StateFlushed, StopRequested
from shardraft.host.outbox import Outbox
from shardraft.host.serving.delayed_replies import (
    DELAY_US_MAX,
    DELAYED_OPERATIONS_MAX,
    DELAYED_TTL_MS_MIN,
    LARGE_WRITE_BYTES,
    LARGE_WRITES_PER_BUFFER,
    REPLY_OPERATIONS,
    DelayedReplies,
)
from shardraft.kv.commands import KEEP, PUT, PUT_EXPIRING, BatchResult, with_ttl
from shardraft.requests import WriteReply
from tests.host.cluster import Cluster, put_batch, write_request

BUFFER_BYTES = 400_000
LARGE = (PUT, bytes(LARGE_WRITE_BYTES))


class Loaded:
    """A host whose flushes end only when the test reports them."""

    def __init__(self, buffer_bytes=BUFFER_BYTES, percent=NEARLY_FULL_PERCENT):
        config = HostConfig(limits=Limits(write_buffer_bytes_max=buffer_bytes))
        self.cluster, self.number = Cluster(hosts=1, shards=1, config=config), 0
        self.cluster.run(3)
        self.process = self.cluster.leader_of(1)
        self.host, self.process.unreported_flushes = self.process.host, []
        self.write((PUT, bytes(buffer_bytes * percent // 100)))

    def write(self, *operations, timeout_ms=10_000):
        self.number += 1
        items = {b"\0\0%d/%d" % (self.number, index): value for index, (_, value) in enumerate(operations)}
        batch = attrs.evolve(put_batch(self.number, items), kinds=bytes(kind for kind, _ in operations))
        request = attrs.evolve(write_request(self.number, 1, batch), timeout_ms=timeout_ms)
        self.cluster.send_request(self.process, request)
        self.cluster.settle()

    @property
    def is_answered(self):
        reply = self.cluster.reply_to(self.process, self.number)
        assert reply is None or isinstance(reply, WriteReply)
        return reply is not None

    def step(self, kind, *fields):
        self.host.step(kind(self.cluster.now_us, *fields))
        self.cluster.settle()


def test_a_large_write_is_applied_at_once_and_answered_when_the_buffers_have_room():
    loaded = Loaded()
    loaded.write(LARGE)
    assert (loaded.host.voters[1].machine.revision, loaded.is_answered) == (2, False)
    loaded.step(StateFlushed, loaded.process.unreported_flushes.pop())
    assert loaded.is_answered
    assert dict(loaded.host.outbox.counters.named({}))["write_replies_delayed_total"] == 1


def test_a_flush_alone_delays_nothing():
    loaded = Loaded(percent=NEARLY_FULL_PERCENT - 1)
    loaded.write(LARGE)
    assert loaded.is_answered


@pytest.mark.parametrize(
    ("operations", "is_delayed"),
    [
        pytest.param([(PUT, bytes(LARGE_WRITE_BYTES - 500))], False, id="small"),
        pytest.param([(KEEP, with_ttl(10**6))] * 500, False, id="many renewals"),
        pytest.param([LARGE, (KEEP, with_ttl(10**6))], False, id="a renewal among puts"),
        pytest.param([LARGE, (PUT_EXPIRING, with_ttl(DELAYED_TTL_MS_MIN - 1))], False, id="a claim among puts"),
        pytest.param([LARGE, (PUT_EXPIRING, with_ttl(DELAYED_TTL_MS_MIN))], True, id="a long TTL"),
        pytest.param([LARGE, (PUT_EXPIRING, with_ttl(0))], True, id="a preserved TTL"),
        pytest.param([(KEEP, b""), LARGE], True, id="the condition of a lease"),
    ],
)
def test_only_large_writes_that_keep_nothing_alive_are_delayed(operations, is_delayed):
    loaded = Loaded()
    loaded.write(*operations)
    assert loaded.is_answered is not is_delayed


def test_smaller_writes_are_large_for_a_tiny_buffer():
    loaded = Loaded(buffer_bytes=1000 * LARGE_WRITES_PER_BUFFER)
    loaded.write((PUT, bytes(1000)))
    assert not loaded.is_answered


@pytest.mark.parametrize(("timeout_ms", "delay_us"), [(60_000, DELAY_US_MAX), (400, 100_000)])
def test_a_delay_ends_well_within_the_timeout_and_starts_no_overload(timeout_ms, delay_us):
    loaded = Loaded()
    loaded.write(LARGE, timeout_ms=timeout_ms)
    due_us, pending = loaded.cluster.now_us + delay_us, loaded.host.pending
    pending.overload.turn_ended(10**6, loaded.cluster.now_us)
    loaded.cluster.now_us = due_us - 1
    assert not loaded.host.begin_turn(due_us - 1).replies
    assert (loaded.host.next_deadline_us, pending.count) == (due_us, 0)
    assert loaded.host.begin_turn(due_us).replies
    assert not pending.overload.is_overloaded


def test_a_stopping_host_sends_its_delayed_replies_and_delays_no_more():
    loaded = Loaded()
    loaded.write(LARGE)
    loaded.step(StopRequested)
    assert loaded.is_answered
    loaded.write(LARGE)
    assert loaded.is_answered


def test_a_lone_put_that_overfills_a_small_buffer_is_not_delayed():
    assert Loaded(buffer_bytes=10_000, percent=1000).is_answered


@pytest.mark.parametrize("fitting_bytes", [-1, 10**6])
def test_a_lone_put_is_not_delayed_after_low_disk_space_has_reduced_the_buffer(fitting_bytes):
    loaded = Loaded(percent=16 if fitting_bytes < 0 else 0)
    loaded.host.flusher.limit_flushes(BUFFER_BYTES // 10, fitting_bytes)
    loaded.write((PUT, bytes(BUFFER_BYTES)))
    assert loaded.is_answered


def test_the_memory_of_delayed_replies_is_bounded():
    delayed, batch = DelayedReplies(Limits(), Outbox()), put_batch(1, {b"key": LARGE[1]})
    reply = WriteReply(1, BatchResult(1, bytes(DELAYED_OPERATIONS_MAX // 4 - REPLY_OPERATIONS)), 1)
    for _ in range(2):
        assert [delayed.delay(1, write_request(1, 1, batch), batch, reply, 0) for _ in range(5)] == [True] * 4 + [False]
        delayed.update(False, 0)
