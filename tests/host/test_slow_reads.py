"""With a state that is not cached, turns stay short on every kind of replica, and results stay the same."""

import pytest

from shardraft.host.expiry import ROUND_ROWS_MIN
from shardraft.kv.commands import ANY_REVISION, DELETE, PUT_EXPIRING, Outcome, with_ttl
from shardraft.kv.expiries import EXPIRY_BUDGET
from shardraft.kv.ranges import RangeQuery
from shardraft.kv.time_slice import TIME_SLICE_US
from shardraft.raft.entry import EntryKind
from shardraft.requests import Consistency, ScanRequest
from shardraft.requests.snapshot_reads import decode_rows
from shardraft.requests.splits import MeasureRequest
from shardraft.shards.keyspace import prefix_range
from tests.host.test_ordered_scans import request_of
from tests.host.test_range_transactions import has, snapshot_of
from tests.host.transacting import TransactingCluster, check, put

KEYS = 100
READ_US = TIME_SLICE_US // 3


class ColdCluster(TransactingCluster):
    """Three voters and a learner, whose shards have ``KEYS`` flushed keys each. Fails if a turn reads for long."""

    def __init__(self, ttl_ms=0):
        super().__init__()
        self.learner = self.add_learner(9, 1)
        self.rows = {shard: [self.key(shard, b"row/%02d/%d" % (n, shard)) for n in range(KEYS)] for shard in (1, 2, 3)}
        for keys in self.rows.values():
            self.write(*[(PUT_EXPIRING, key, with_ttl(ttl_ms, key), ANY_REVISION) for key in keys])
        self.run(0.5)
        self.flush()
        for process in self.processes.values():
            process.store.read_us = READ_US

    def flush(self):
        for process in self.processes.values():
            process.host.flusher.want()
        self.run(0.1)

    def turn(self, process):
        before_us = process.store.reading_us
        is_busy = super().turn(process)
        assert process.store.reading_us - before_us <= 6 * TIME_SLICE_US
        return is_busy or process.store.reading_us > before_us


def deletes(keys):
    return [(DELETE, key, b"", ANY_REVISION) for key in keys]


@pytest.mark.parametrize("at", [1, 9])
def test_gets_and_scans_return_their_first_keys(at):
    cluster = ColdCluster()
    keys, process = cluster.rows[1], cluster.processes[at]
    scan = ScanRequest(900, 1, 1, 5000, Consistency.STALE, b"", b"", KEYS)
    for reply in (cluster.read(*keys, consistency=Consistency.STALE, at=process), cluster.submit(scan, process)):
        assert 0 < len(reply().values) < KEYS
        assert reply().values == keys[: len(reply().values)]
    assert reply().more


@pytest.mark.heavy
def test_many_single_gets_are_spread_over_turns():
    cluster = ColdCluster()
    replies = [cluster.read(key, settle=False) for key in cluster.rows[1]]
    cluster.run(0)
    assert [reply().values[0] for reply in replies] == cluster.rows[1]


@pytest.mark.parametrize("count_only", [False, True])
@pytest.mark.parametrize("is_indexed", [False, True])
def test_ordered_scans_and_counts_find_every_key(count_only, is_indexed):
    cluster = ColdCluster()
    cluster.learner.store.states[1].is_indexed = is_indexed
    start, count = b"row", 0
    while start:
        request = request_of(cluster, Consistency.STALE, start, count_only=count_only)
        reply = cluster.submit(request, cluster.learner)()
        start, count = reply.boundary, count + reply.count
    assert count == 3 * KEYS


@pytest.mark.parametrize("size", [1, 5, 50])
def test_deletes_and_their_size_samples_are_spread_over_turns(size):
    cluster = ColdCluster()
    batches = [keys[low : low + size] for keys in cluster.rows.values() for low in range(0, 20, size)]
    replies = [cluster.write(*deletes(keys), settle=False) for keys in batches]
    cluster.finish()
    assert {reply().result.outcomes for reply in replies} == {bytes([Outcome.DELETED]) * size}
    cluster.flush()
    assert all(process.host.flusher.idle for process in cluster.processes.values())


def test_a_put_does_not_wait_for_the_disk_reads_of_another_shard():
    cluster = TransactingCluster(1)
    process = cluster.processes[1]
    process.store.read_us = READ_US
    slow = cluster.write(*deletes([cluster.key(1, b"%d" % number) for number in range(KEYS)]), settle=False)
    quick = cluster.write(put(cluster.b), settle=False)
    for _ in range(2):
        cluster.turn(process)
    assert (slow(), quick().result.outcomes) == (None, bytes([Outcome.WRITTEN]))


@pytest.mark.parametrize(("count", "outcome"), [(KEYS, Outcome.KEPT), (KEYS - 1, Outcome.CONFLICT)])
def test_a_transaction_checks_its_range_and_its_keys(count, outcome):
    cluster = ColdCluster()
    checks = [check(key, revision) for revision, key in enumerate(cluster.rows[1], 1)]
    reply = cluster.transact(has(count, prefix_range(cluster.key(2, b"row/"))), *checks, *deletes(cluster.rows[3]))
    cluster.finish()
    assert reply().result.outcomes[0] == outcome


def test_a_snapshot_read_is_complete():
    cluster = ColdCluster()
    keys = cluster.rows[1] + cluster.rows[2]
    assert list(cluster.snapshot(*keys)().values) == keys
    listed = cluster.submit(snapshot_of(RangeQuery(prefix_range(cluster.key(1, b"row/")), None, KEYS)))
    assert [key for key, _, _ in decode_rows(listed().values[0])] == cluster.rows[1]


@pytest.mark.parametrize("leader_read_us", [0, READ_US])
def test_all_replicas_expire_the_same_keys_and_a_slow_leader_proposes_small_entries(leader_read_us):
    cluster = ColdCluster(ttl_ms=1000)
    leader = cluster.leader_of(1)
    leader.store.read_us = leader_read_us
    cluster.finish()
    assert [cluster.machine(shard).revision for shard in cluster.rows] == [2 * KEYS] * 3
    log = leader.host.voters[1].log
    entries = log.entries(log.first_index, log.last_index + 1, 1 << 20)
    rows = {EXPIRY_BUDGET.unpack(entry.payload)[0] for entry in entries if entry.kind == EntryKind.KEY_EXPIRY}
    assert min(rows) == (ROUND_ROWS_MIN if leader_read_us else cluster.config.limits.expiry_rows_max)


def test_sizes_and_a_measurement_read_nothing_even_after_a_restart():
    cluster = ColdCluster()
    cluster.write(put(b"\0\1other slot"))
    reading_us = [process.store.reading_us for process in cluster.processes.values()]
    reply = cluster.submit(MeasureRequest(request_id=900, shard=1, timeout_ms=9000))
    cluster.settle()
    assert reply().keys == KEYS + 1
    process = cluster.crash(1)
    process.start(cluster.now_us)
    sizes = process.host.reporter._sizes.estimate(1 << 20, cluster.now_us)
    assert sizes[2] == sizes[3] == cluster.processes[2].host.voters[2].machine.estimate_size() > 0
    assert [process.store.reading_us for process in cluster.processes.values()] == reading_us
