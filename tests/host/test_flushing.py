"""Applied state is flushed atomically, and a log is never compacted beyond the flushed index."""

from __future__ import annotations

from itertools import pairwise

import attrs
import pytest

from shardraft.config import HostConfig, Limits
from shardraft.host.disk.flushing import EARLY_FLUSH_PAUSE_US_MIN, EARLY_FLUSH_PAUSES, Flusher
from shardraft.kv.commands import DELETE
from shardraft.kv.dead_rows import DEAD_ROWS_MIN
from tests.host.cluster import Cluster, put_batch, write_request
from tests.host.test_host import SHARD, put


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster()
    cluster.run(3)
    return cluster


def test_applied_state_is_flushed_within_the_maximum_flush_age(cluster: Cluster) -> None:
    leader = cluster.leader_of(SHARD)
    put(cluster, leader, 1, b"k")
    cluster.run(1 + Limits().flush_age_ms_max // 1000)
    machine = leader.host.replicas[SHARD].machine
    assert machine.flushed_index == machine.last_applied > 0
    assert machine.buffer_bytes == 0
    assert leader.host.flusher.buffer_bytes == 0


def test_applying_stalls_while_the_write_buffer_is_at_twice_its_limit() -> None:
    limits = Limits(write_buffer_bytes_max=2_000)
    cluster = Cluster(hosts=1, shards=1, config=HostConfig(limits=limits))
    cluster.run(3)
    leader = cluster.leader_of(SHARD)
    flushes = leader.unreported_flushes = []
    for request_id in range(1, 40):
        put(cluster, leader, request_id, b"k%d" % request_id, b"v" * 200)
        cluster.settle()
    assert flushes
    assert leader.host.flusher.stalled
    assert leader.host.voters[SHARD].applied_behind


def test_a_log_is_never_compacted_beyond_the_flushed_index() -> None:
    limits = Limits(log_bytes_max=20_000, flush_age_ms_max=60_000)
    cluster = Cluster(hosts=1, shards=1, config=HostConfig(limits=limits))
    cluster.run(3)
    leader = cluster.leader_of(SHARD)
    for request_id in range(1, 300):
        put(cluster, leader, request_id, b"k%d" % request_id, b"v" * 200)
        cluster.settle()
        replica = leader.host.replicas[SHARD]
        assert replica.log.first_index - 1 <= replica.machine.flushed_index
    assert replica.log.log_bytes <= limits.log_bytes_max + 1_000
    leader.store.crash()
    leader.start(cluster.now_us)
    cluster.run(3)
    assert leader.host.replicas[SHARD].machine.revision == 299


def test_applying_deletes_is_limited_by_the_number_of_lookups_per_turn() -> None:
    cluster = Cluster(hosts=1, shards=1, config=HostConfig(limits=Limits(flush_age_ms_max=10)))
    cluster.run(3)
    process = cluster.leader_of(SHARD)
    keys = [b"\0\0%05d" % number for number in range(4_000)]
    cluster.send_request(process, write_request(1, SHARD, put_batch(1, dict.fromkeys(keys, b"v"))))
    cluster.run(1)
    machine = process.host.replicas[SHARD].machine
    assert machine.flushed_index == machine.last_applied
    process.is_syncing = False
    for number in range(2, 18):
        deleted = dict.fromkeys(keys[250 * (number - 2) :][:250], b"")
        batch = attrs.evolve(put_batch(number, deleted), kinds=bytes([DELETE]) * 250)
        cluster.send_request(process, write_request(number, SHARD, batch))
    cluster.turn(process)
    cluster.sync(process)
    lookups = [machine.lookups]
    while process.host.voters[SHARD].applied_behind:
        cluster.turn(process)
        lookups.append(machine.lookups)
    assert lookups[-1] == len(keys)
    assert max(after - before for before, after in pairwise(lookups)) < 1024 + 250
    assert machine.scan(b"", b"", 1, 1 << 30).rows == []


def test_reads_that_keep_skipping_buffered_deletions_cause_a_flush() -> None:
    cluster = Cluster(hosts=1, shards=1)
    cluster.run(3)
    process, keys = cluster.leader_of(SHARD), dict.fromkeys([b"\0\0%03d" % number for number in range(500)], b"")
    for number, batch in enumerate((put_batch(1, keys), attrs.evolve(put_batch(2, keys), kinds=bytes([DELETE]) * 500))):
        cluster.send_request(process, write_request(1 + number, SHARD, batch))
    cluster.settle()
    machine = process.host.replicas[SHARD].machine
    for is_flushed in (False, True):
        for _ in range(DEAD_ROWS_MIN // len(keys)):
            assert machine.scan(b"", b"", 1, 1 << 30).buffered_deletions == len(keys)
        cluster.run(1)
        assert (machine.flushed_index == machine.last_applied) is is_flushed
    assert machine.scan(b"", b"", 1, 1 << 30).spent_bytes == machine.dead_rows.skipped == 0


@pytest.mark.parametrize(("took_us", "pause_us"), [(1, EARLY_FLUSH_PAUSE_US_MIN), (10**6, EARLY_FLUSH_PAUSES * 10**6)])
def test_flushes_that_reads_cause_are_rate_limited(cluster: Cluster, took_us: int, pause_us: int) -> None:
    flusher, replica = Flusher(Limits()), cluster.leader_of(SHARD).host.replicas[SHARD]
    flusher.mark_dirty(replica, 0)
    flusher.dead_rows.skipped = 2 * DEAD_ROWS_MIN
    assert flusher.take(0) is not None
    flusher.flushed(1, took_us)
    flusher.mark_dirty(replica, took_us)
    flusher.dead_rows.skipped = 2 * DEAD_ROWS_MIN
    assert flusher.deadline_us == took_us + pause_us
    assert flusher.take(took_us + pause_us - 1) is None
    assert flusher.take(took_us + pause_us) is not None


def test_a_slow_merge_counts_towards_the_pause_after_a_flush_that_reads_caused(cluster: Cluster) -> None:
    flusher, replica = Flusher(Limits()), cluster.leader_of(SHARD).host.replicas[SHARD]
    flusher.mark_dirty(replica, 0)
    flusher.dead_rows.skipped = 2 * DEAD_ROWS_MIN
    assert flusher.take(0) is not None
    flusher.flushed(1, 1, is_merging=True)
    flusher.mark_dirty(replica, 1)
    flusher.dead_rows.skipped = 2 * DEAD_ROWS_MIN
    assert flusher.take(10**6) is None
    flusher.merge_advanced(0, 10**6)
    assert flusher.deadline_us == (1 + EARLY_FLUSH_PAUSES) * 10**6
