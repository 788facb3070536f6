"""The log's time in a local store, which continues while the host is stopped."""

import pytest

from shardraft.config import HostConfig
from shardraft.host.local_time import LocalTime
from shardraft.kv.commands import ANY_REVISION, PUT_EXPIRING, with_ttl
from shardraft.requests.splits import SplitRequest
from shardraft.shards.splits import Split, encode_splits
from tests.host.test_splitting import UPPER, SplittingCluster


class LocalCluster(SplittingCluster):
    def __init__(self, **options):
        super().__init__(1, **options)
        self.process = self.processes[1]

    def reopen(self, closed_seconds=0, offsets_us=None):
        """Restart the host, and run it only until it would begin to serve."""
        previous = self.process.local_time
        if offsets_us is None:
            offsets_us = {} if previous is None else previous.offsets_us
        self.now_us += round(closed_seconds * 1e6)
        time = self.process.local_time = LocalTime(offsets_us, self.now_us)
        self.process.start(self.now_us)
        for _ in range(1000):
            if not time.has_overdue_keys(self.process.host.voters.values()):
                return
            self.now_us = max(self.now_us, self.process.host.next_deadline_us)
            self.turn(self.process)
        pytest.fail("the host never finished expiring keys")

    def put_expiring(self, seconds, *keys):
        self.write(*((PUT_EXPIRING, key, with_ttl(1000 * seconds, b"v"), ANY_REVISION) for key in keys))


def test_keys_that_fell_due_while_closed_are_gone_before_the_host_serves():
    config = HostConfig()
    cluster = LocalCluster(config=HostConfig(limits=config.limits.replace(expiry_rows_max=2)))
    cluster.reopen()
    due = [cluster.a + b"%d" % number for number in range(100)]
    cluster.put_expiring(50, *due)
    cluster.put_expiring(50, cluster.b)
    cluster.put_expiring(70, cluster.c)
    cluster.reopen(60)
    assert {cluster.value(key) for key in [*due, cluster.b]} == {None}
    cluster.run(9)
    assert cluster.value(cluster.c) == b"v"
    cluster.run(2)
    assert cluster.value(cluster.c) is None


def test_short_runs_count():
    cluster = LocalCluster()
    cluster.reopen()
    cluster.put_expiring(3, cluster.a)
    for expected in (b"v", b"v", b"v", None):
        cluster.run(0.8)
        cluster.reopen()
        assert cluster.value(cluster.a) == expected


@pytest.mark.parametrize("offsets_us", [{}, {1: -(10**15)}], ids=["unknown", "behind the log"])
def test_without_a_usable_offset_a_key_has_its_remaining_ttl(offsets_us):
    cluster = LocalCluster()
    cluster.put_expiring(5, cluster.a)
    cluster.reopen(3600, offsets_us)
    cluster.run(4)
    assert cluster.value(cluster.a) == b"v"
    cluster.reopen(2)
    assert cluster.value(cluster.a) is None


def test_the_child_of_a_split_keeps_the_time_of_its_parent():
    cluster = LocalCluster()
    cluster.reopen()
    cluster.reopen(3600)
    recorded = dict(cluster.process.local_time.offsets_us)
    cluster.put_expiring(50, UPPER + b"short")
    cluster.put_expiring(70, UPPER + b"long")
    cluster.outcome(cluster.split(Split(2, 2, 4, UPPER)))
    assert cluster.process.local_time.offsets_us[4] == recorded[2]
    cluster.reopen(60, recorded)
    assert cluster.machine(4).get(UPPER + b"short") is None
    assert cluster.machine(4).get(UPPER + b"long").value == b"v"


@pytest.mark.parametrize("turns", range(12))
def test_a_split_that_a_crash_interrupted_finishes_before_the_host_serves(turns):
    cluster = LocalCluster()
    cluster.reopen()
    cluster.put_expiring(50, UPPER + b"short")
    cluster.put_expiring(70, UPPER + b"long")
    cluster.submit(SplitRequest(next(cluster.ids), 2, 20_000, encode_splits((Split(2, 2, 4, UPPER),))), settle=False)
    for _ in range(turns):
        cluster.turn(cluster.process)
    cluster.reopen(60)
    machine = cluster.machine(4 if 4 in cluster.process.host.voters else 2)
    assert (machine.get(UPPER + b"short"), machine.get(UPPER + b"long").value) == (None, b"v")


def test_the_time_while_a_cluster_is_stopped_does_not_count():
    cluster = LocalCluster()
    cluster.put_expiring(5, cluster.a)
    cluster.now_us += 3_600_000_000
    cluster.process.start(cluster.now_us)
    cluster.run(4)
    assert cluster.value(cluster.a) == b"v"
