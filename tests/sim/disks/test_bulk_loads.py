"""Small calls, locks and splits beside a load that is faster than the disks can merge."""

from itertools import count

import pytest

from shardraft.config import HostConfig, Limits
from shardraft.host.events import DiskSpace
from shardraft.host.splits.leader import FLUSH_US_MAX
from shardraft.host.throttling.restart_load import APPLYING_US_MAX, RECOVERED_US
from shardraft.host.turn import DiskUsage
from shardraft.kv.commands import ANY_REVISION, KEEP, PUT, PUT_EXPIRING, with_ttl
from shardraft.requests.locks import CLAIM_ID_BYTES, REPEATABLE_ID_PREFIX
from shardraft.shards.keyspace import LOCKS
from shardraft.types import NEVER_US
from shardraft_router.core import RouterLimits
from shardraft_router.core.locks.claims import Terms
from shardraft_router.core.locks.repeatable import RepeatableClaim
from shardraft_router.core.overload import write_continues
from tests.sim.cluster import Cluster

pytestmark = pytest.mark.heavy

BUFFER_BYTES, VALUE, TIMEOUT_US, TTL_MS = 4_000_000, bytes(10_000), 10_000_000, 3_000
BOUNDARY = b"\x02\x00"


class Loading(Cluster):
    def __init__(self, hosts=3, **router_limits):
        super().__init__(
            hosts=hosts, splits=True, config=HostConfig(limits=Limits(write_buffer_bytes_max=BUFFER_BYTES))
        )
        self.loader, self.loads, self.numbers = self.world.add_client(RouterLimits(**router_limits)), [], count()
        self.settle()
        self.run(seconds=7)
        self.write(b"small", b"")

    def deadline_us(self):
        return self.loader.clock.now_us() + TIMEOUT_US

    def claim(self, name):
        claim = self.loader.core.locks.claim(name, b"", TTL_MS, TIMEOUT_US, NEVER_US, lambda: None)
        self.loader.pump()
        return claim

    def load(self, writers=4, claim=None):
        """Start writers, and run until their replies are delayed. No flush ends from now on."""

        def write():
            while True:
                put = (PUT, b"%d" % next(self.numbers), VALUE, ANY_REVISION)
                deadline_us = self.deadline_us()
                self.loads.append(
                    claim.write([put], deadline_us) if claim else self.loader.core.write(*put, deadline_us)
                )
                yield self.loads[-1]

        for process in self.world.voters():
            process.disk.hang(log=False, state=True)
        for _ in range(writers):
            self.loader.core.tasks.spawn(write())
            self.loader.pump()
        self.run_until(lambda: self.host(self.leader()).outbox.counters.delayed_replies >= writers)

    def call_steadily(self, seconds):
        """Put and get small keys. Each call has far less time than a delay or a merge takes."""
        end_ms = self.now_ms + 1000 * seconds
        while self.now_ms < end_ms:
            key = b"small/%d" % next(self.numbers)
            calls = self.put(key, b"", timeout_seconds=0.3), self.get(key, timeout_seconds=0.3)
            self.wait(*calls)
            assert [call.error for call in calls] == [None, None]
            self.run(seconds=0.1)
        assert not any(call.error for call in self.loads)

    def begin_long_merge(self):
        for process in self.world.voters():
            process.disk.merge_steps = 10_000
        for number in range(4):
            self.write(b"large/%d" % number, bytes(BUFFER_BYTES // 4))


def test_small_calls_continue_and_the_loader_resends_nothing():
    cluster = Loading()
    cluster.load()
    exchange = cluster.loader.core.locks.exchange
    retried = exchange.writes_retried
    cluster.call_steadily(seconds=6)
    assert (exchange.writes_retried, cluster.loader.hosts_dropped) == (retried, 0)


def test_the_router_of_a_loader_acquires_and_keeps_500_locks():
    cluster = Loading(hosts=1)
    claims = [cluster.claim(b"lock/%d" % number) for number in range(400)]
    cluster.load(writers=2)
    claims += [cluster.claim(b"later/%0100d" % number) for number in range(100)]
    cluster.call_steadily(seconds=4)
    assert all(claim.is_acquired and not claim.is_ended for claim in claims)


def test_a_load_through_a_lease_is_slowed_and_keeps_its_lock():
    cluster = Loading()
    claim = cluster.claim(b"lock")
    cluster.run_until(lambda: claim.is_acquired)
    cluster.load(claim=claim)
    cluster.call_steadily(seconds=6)
    assert not claim.is_ended


def test_a_renewal_that_shares_the_queue_of_a_loader_arrives_in_time():
    """``Router.keep`` is an ordinary write."""
    cluster = Loading()

    def write(kind):
        call = cluster.loader.core.write(kind, b"claim", with_ttl(TTL_MS), ANY_REVISION, cluster.deadline_us())
        cluster.loader.pump()
        cluster.wait(call)
        assert call.error is None

    cluster.load(writers=RouterLimits().batches_in_flight_max + 1)
    write(PUT_EXPIRING)
    for _ in range(3):
        write(KEEP)
        cluster.call_steadily(seconds=TTL_MS / 3000)
    assert cluster.read(b"claim") is not None


@pytest.mark.parametrize("id_prefix", [b"", REPEATABLE_ID_PREFIX], ids=["without an id", "with an id"])
def test_the_gateway_of_a_loader_renews_a_lock_ahead_of_the_load(id_prefix):
    cluster = Loading(batches_in_flight_max=1)
    core = cluster.loader.core
    key = LOCKS + b"{lock}/" + id_prefix.ljust(CLAIM_ID_BYTES, b"0")
    put = core.write(PUT_EXPIRING, key, with_ttl(60_000), ANY_REVISION, cluster.deadline_us())
    cluster.loader.pump()
    cluster.wait(put)
    cluster.load(writers=1)
    cluster.run(seconds=0.1)

    renewal = core.locks.renew(key, TTL_MS, put.revision, cluster.loader.clock.now_us() + 300_000)
    cluster.loader.pump()
    cluster.wait(renewal)
    assert renewal.error is None
    assert write_continues(renewal), "an overloaded host must not refuse it"


def test_a_waiter_with_an_id_renews_its_claim_ahead_of_the_load():
    cluster = Loading(batches_in_flight_max=1)
    holder = cluster.claim(b"{lock}")
    cluster.run_until(lambda: holder.is_acquired)
    waiter = RepeatableClaim(cluster.loader.core.locks, Terms(b"{lock}", b"", 1_500, TIMEOUT_US, NEVER_US), list, b"id")
    cluster.loader.pump()
    cluster.run(seconds=0.1)
    cluster.load(writers=1)
    for _ in range(15):
        cluster.run(seconds=0.1)
        assert waiter.until_us - cluster.loader.clock.now_us() > 600_000, "a renewal has waited for a delayed reply"
    assert not waiter.is_ended


@pytest.mark.parametrize("is_applied", [True, False], ids=["until it is applied", "for a limited time"])
def test_a_restarted_host_gets_no_leadership_while_it_has_a_backlog(is_applied):
    cluster = Loading()
    host = cluster.leader()
    cluster.crash(host)
    for number in range(12):
        cluster.write(b"large/%d" % number, bytes(BUFFER_BYTES // 4))
    cluster.restart(host)
    cluster.process(host).disk.hang(log=False, state=True)

    throttling, clock = cluster.host(host).throttling, cluster.process(host).clock

    def poll(seconds):
        """Act as the host's driver."""
        for _ in range(seconds):
            throttling.restart.check_unapplied(clock.now_us())
            cluster.call_steadily(seconds=1)

    throttling.restart.check_unapplied(clock.now_us() - APPLYING_US_MAX + 30_000_000)
    poll(15)
    assert cluster.leader() != host
    if is_applied:
        cluster.process(host).disk.release()
        poll(10)
        assert cluster.leader() == host
    else:
        cluster.run(seconds=15)
        throttling.restart.check_unapplied(clock.now_us())
        assert not throttling.declines_leadership


@pytest.mark.parametrize("leads", [True, False])
def test_a_host_that_has_recovered_does_not_decline_leaderships_during_a_later_backlog(leads):
    cluster = Loading()
    host = cluster.leader() if leads else cluster.leader() % 3 + 1
    throttling, clock = cluster.host(host).throttling, cluster.process(host).clock
    throttling.restart.check_unapplied(clock.now_us() - (0 if leads else RECOVERED_US))
    cluster.process(host).disk.hang(log=False, state=True)
    for number in range(12):
        cluster.put(b"large/%d" % number, bytes(BUFFER_BYTES // 4))
        cluster.run(seconds=0.1)
    cluster.run_until(lambda: cluster.host(host).flusher.stalled)
    for _ in range(3):
        cluster.run(seconds=1)
        assert not throttling.restart.check_unapplied(clock.now_us())


def test_a_split_does_not_pause_its_shard_until_a_merge_ends():
    cluster = Loading()
    cluster.begin_long_merge()
    cluster.world.splitter.split(1, BOUNDARY)
    cluster.call_steadily(seconds=FLUSH_US_MAX / 1e6 + 2)
    assert all(len(process.host.voters) == 2 for process in cluster.world.voters())


def test_a_shard_serves_calls_while_its_split_waits_for_spare_runs():
    cluster = Loading(hosts=1)
    disk = cluster.process(1).disk
    disk.on_event(DiskSpace, DiskUsage(1 << 40, 0, 0, 0, has_spare_runs=False))
    disk.hang(log=False, state=True)  # With all runs in use, a flush begins with a whole merge.
    cluster.world.splitter.split(1, BOUNDARY)
    cluster.call_steadily(seconds=FLUSH_US_MAX / 1e6 + 2)
    disk.release()
    disk.on_event(DiskSpace, DiskUsage(1 << 40, 0, 0, 0))
    cluster.call_steadily(seconds=1)
    assert len(cluster.host(1).voters) == 2
