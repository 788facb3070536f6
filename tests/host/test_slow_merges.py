"""While the store merges for a flush, the host applies entries in step with that merge."""

from itertools import count

import pytest

from shardraft.config import HostConfig, Limits
from shardraft.host.events import MergeAdvanced, StateFlushed
from tests.host.cluster import Cluster, put_batch, write_request

BUFFER_BYTES, VALUE_BYTES = 100_000, 2_000
BUSY, OTHER = 1, 2


class Merging:
    """A host with full buffers, whose first flush is durable but not merged. Later flushes wait behind that merge."""

    def __init__(self):
        config = HostConfig(limits=Limits(write_buffer_bytes_max=BUFFER_BYTES))
        self.cluster, self.numbers = Cluster(hosts=1, shards=2, config=config), count(1)
        self.cluster.run(3)
        self.process = self.cluster.leader_of(BUSY)
        self.host, self.flushes = self.process.host, []
        self.process.unreported_flushes = self.flushes
        self.fill()
        self.step(StateFlushed, self.flushes.pop(), True)

    def step(self, kind, *fields):
        self.host.step(kind(self.cluster.now_us, *fields))
        self.cluster.settle()

    def put(self, shard):
        number = next(self.numbers)
        key = self.host.voters[shard].machine.key_range.start.ljust(2, b"\0") + b"%d" % number
        self.cluster.send_request(
            self.process, write_request(number, shard, put_batch(number, {key: bytes(VALUE_BYTES)}))
        )
        self.cluster.settle()

    def fill(self):
        for _ in range(3 * BUFFER_BYTES // VALUE_BYTES):
            if not self.host.flusher.stalled:
                self.put(BUSY)
        assert self.host.flusher.stalled


def test_the_room_of_a_flushed_buffer_is_released_in_step_with_its_merge():
    merging = Merging()
    for remaining_percent in 100, 75, 30, 0:
        merging.step(MergeAdvanced, remaining_percent)
        merging.fill()
        expected = BUFFER_BYTES * (2 - remaining_percent / 100)
        assert merging.host.flusher.buffer_bytes == pytest.approx(expected, abs=2 * VALUE_BYTES)


def test_a_busy_shard_does_not_take_all_released_room():
    merging = Merging()
    for shard in [BUSY] * 5 + [OTHER]:
        merging.put(shard)
    merging.step(MergeAdvanced, 90)
    assert merging.host.voters[OTHER].applied_behind
    for _ in range(10):
        merging.put(BUSY)
    merging.step(MergeAdvanced, 80)
    assert not merging.host.voters[OTHER].applied_behind


def test_the_next_flush_is_submitted_when_the_merge_ends():
    merging = Merging()
    merging.step(MergeAdvanced, 1)
    merging.fill()
    assert not merging.flushes
    merging.step(MergeAdvanced, 0)
    assert len(merging.flushes) == 1


def test_a_host_is_not_idle_until_the_last_merge_ends():
    merging = Merging()
    merging.host.flusher.want()
    merging.step(MergeAdvanced, 0)
    merging.step(StateFlushed, merging.flushes.pop(), True)
    assert (merging.host.flusher.buffer_bytes, merging.host.flusher.idle) == (0, False)
    merging.step(MergeAdvanced, 0)
    assert merging.host.flusher.idle


@pytest.mark.parametrize("cause", ["wanted", "age"])
def test_a_flush_that_becomes_due_during_a_merge_includes_the_writes_until_its_end(cause):
    merging = Merging()
    flusher = merging.host.flusher
    flusher.want()
    merging.step(MergeAdvanced, 0)
    merging.step(StateFlushed, merging.flushes.pop(), True)
    merging.put(BUSY)
    if cause == "wanted":
        flusher.want()
    else:
        merging.cluster.now_us += 1000 * Limits().flush_age_ms_max
    merging.step(MergeAdvanced, 50)
    assert flusher.deadline_us is None
    for _ in range(10):
        merging.put(BUSY)
    merging.step(MergeAdvanced, 0)
    merging.step(StateFlushed, merging.flushes.pop(), True)
    assert flusher.buffer_bytes == 0
