"""How split requests are handled by the leaders of the register (shard 1, which records splits) and of the parent."""

from itertools import pairwise

import attrs
import pytest

from shardraft.config import HostConfig, Limits
from shardraft.errors import Conflict, InvalidArgument, Overloaded, WrongShard
from shardraft.host.splits.durations import DRAIN_US_MAX, DRAIN_US_MIN, DURATION_MEMORY_US, TransactionDurations
from shardraft.host.splits.leader import FLUSH_US_MAX, SESSION_BYTES_FACTOR_MAX
from shardraft.host.splits.local import FILL_WAIT_US_MAX
from shardraft.host.transactions.messages import Vote
from shardraft.host.transactions.restarts import DELAY_US, RETRY_WAIT_US
from shardraft.kv.commands import CHECK_RANGE, RANGE_DIVIDED
from shardraft.kv.ranges import RangeQuery, encode_query
from shardraft.kv.transactions.steps import Apply, Prepare
from shardraft.requests import Consistency, ReadRequest, WriteReply
from shardraft.requests.placement import PushMapRequest
from shardraft.requests.snapshot_reads import encode_item
from shardraft.requests.splits import RecordSplitRequest, SplitReply, SplitRequest
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.splits import Split, encode_splits
from tests.host.cluster import write_request
from tests.host.transacting import TransactingCluster, batch_of, put

LOWER, UPPER = b"\x01\x80", b"\x02\x00"
"""Two boundaries inside shard 2."""
FIRST = Split(2, 2, 4, UPPER)


class SplittingCluster(TransactingCluster):
    def record(self, *splits, previous_epoch=0):
        return self.submit(RecordSplitRequest(next(self.ids), 1, 20_000, previous_epoch, encode_splits(splits)))

    def split(self, *splits):
        return self.submit(SplitRequest(next(self.ids), splits[-1].parent, 20_000, encode_splits(splits)))

    def write_in(self, shard, session, key=UPPER + b"key"):
        """Write the first batch of ``session`` to ``shard``, and return the reply."""
        batch = attrs.evolve(batch_of(0, [put(key)], cross_shard=False), session=b"%16d" % session)
        return self.outcome(self.submit(write_request(next(self.ids), shard, batch)), 0)

    def lose_shard(self, shard, to=None):
        self.loses = lambda source, target, message: getattr(message, "shard", None) == shard and to in (None, target)

    def shard_counts(self):
        return {len(process.host.replicas) for process in self.processes.values()}

    def outcome(self, reply, seconds=0.1):
        self.run(seconds)
        return reply()


def is_error(reply, kind, text):
    return isinstance(reply.error, kind) and text in str(reply.error)


def test_the_register_accepts_only_one_of_two_competing_intents():
    cluster = SplittingCluster()
    first, second = cluster.record(FIRST), cluster.record(Split(2, 2, 4, LOWER))
    assert isinstance(cluster.outcome(first), SplitReply)
    assert is_error(second(), Conflict, "another split was started")
    assert isinstance(cluster.outcome(cluster.record(FIRST)), SplitReply), "a repeated request gets the same answer"


def test_an_invalid_intent_never_enters_a_log():
    cluster = SplittingCluster()
    applied = [cluster.machine(shard).last_applied for shard in (1, 2)]
    outside = Split(2, 2, 4, b"\x00\x01")
    malformed = cluster.submit(SplitRequest(next(cluster.ids), 2, 5_000, b"junk"))
    for reply in (cluster.record(), cluster.record(outside), cluster.split(outside), malformed):
        assert is_error(cluster.outcome(reply), InvalidArgument, "invalid split")
    assert [cluster.machine(shard).last_applied for shard in (1, 2)] == applied


def test_a_repeated_request_splits_once():
    cluster = SplittingCluster()
    cluster.write(put(UPPER + b"key", b"kept"))
    for _ in range(2):
        assert isinstance(cluster.outcome(cluster.split(FIRST)), SplitReply)
        assert cluster.shard_counts() == {4}
    assert cluster.machine(4).get(UPPER + b"key").value == b"kept"
    assert isinstance(cluster.read(UPPER + b"key")().error, WrongShard)


def test_a_split_waits_for_an_open_transaction():
    cluster = SplittingCluster()
    cluster.lose(Vote)
    written = cluster.transact(put(cluster.a), put(UPPER + b"key"))
    split = cluster.split(FIRST)
    assert cluster.outcome(split, DRAIN_US_MIN / 2e6) is None
    cluster.lose()
    assert isinstance(cluster.outcome(split, 1), SplitReply)
    assert isinstance(written(), WriteReply)
    assert cluster.machine(4).get(UPPER + b"key").value == b"new"


def test_a_split_is_cancelled_if_a_transaction_stays_open():
    cluster = SplittingCluster()
    cluster.lose(Apply)
    cluster.transact(put(cluster.a), put(UPPER + b"key"))
    assert is_error(cluster.outcome(cluster.split(FIRST), DRAIN_US_MIN / 1e6 + 0.1), Conflict, "open transactions")
    cluster.finish()
    assert is_error(cluster.outcome(cluster.split(FIRST)), Conflict, "was cancelled")
    assert cluster.shard_counts() == {3}
    assert isinstance(cluster.outcome(cluster.split(Split(3, 2, 4, UPPER))), SplitReply)


def test_a_parent_is_not_split_again_while_its_child_has_no_leader():
    cluster = SplittingCluster()
    cluster.lose_shard(4)
    cluster.outcome(cluster.split(FIRST))
    second = cluster.split(FIRST, Split(3, 2, 5, LOWER))
    assert cluster.outcome(second, FLUSH_US_MAX / 1e6 - 0.1) is None
    assert is_error(cluster.outcome(second, 0.2), Conflict, "shard 4 from its last split has no leader")


def test_an_empty_child_accepts_a_snapshot_if_its_local_parent_stays_behind():
    cluster = SplittingCluster()
    cluster.write(put(UPPER + b"key", b"kept"))
    behind = next(process for process in cluster.processes.values() if 2 not in process.host.leads())
    cluster.lose_shard(2, to=behind.host.host)
    cluster.outcome(cluster.split(FIRST))
    cluster.submit(PushMapRequest(next(cluster.ids), cluster.shard_map.with_splits((FIRST,))), behind)
    cluster.run(FILL_WAIT_US_MAX / 1e6 - 0.5)
    assert behind.host.replicas[4].awaits_split_state
    cluster.run(4)
    assert behind.host.replicas[4].machine.get(UPPER + b"key").value == b"kept"


def has_overdue(durations, age_us, now_us):
    durations.observe({(1, now_us): age_us}, now_us)
    return durations.has_overdue


@pytest.mark.parametrize(
    ("finished_us", "limit_us"), [(0, DRAIN_US_MIN), (3_000_000, 7_000_000), (10**9, DRAIN_US_MAX)]
)
def test_the_wait_for_a_transaction_depends_on_the_duration_of_finished_ones(finished_us, limit_us):
    for age_us in (limit_us, limit_us + 1):
        durations = TransactionDurations()
        has_overdue(durations, finished_us, 1)
        assert has_overdue(durations, age_us, 2) == (age_us > limit_us)


def test_the_duration_of_a_slow_transaction_is_forgotten():
    durations = TransactionDurations()
    has_overdue(durations, 9_000_000, 1)
    has_overdue(durations, 0, 2)
    assert has_overdue(durations, 2 * DRAIN_US_MIN, 2 + DURATION_MEMORY_US)


def abort_by_a_split(cluster):
    """Split shard 2 before a snapshot read of its upper half, which shard 1 coordinates, is prepared there."""
    assert isinstance(cluster.outcome(cluster.record(FIRST)), SplitReply)
    cluster.lose(Prepare)
    read = cluster.snapshot(cluster.a, UPPER + b"key")
    assert isinstance(cluster.outcome(cluster.split(FIRST)), SplitReply)
    cluster.lose()
    assert isinstance(cluster.outcome(read, 0.5).error, WrongShard)


def is_next_split_recorded(cluster):
    return isinstance(cluster.outcome(cluster.record(FIRST, Split(3, 2, 5, LOWER), previous_epoch=2)), SplitReply)


def test_splits_wait_until_the_retry_of_an_aborted_transaction_is_prepared():
    cluster = SplittingCluster()
    abort_by_a_split(cluster)
    assert not is_next_split_recorded(cluster)
    assert cluster.outcome(cluster.snapshot(cluster.a, UPPER + b"key")).values == [None, None]
    assert is_next_split_recorded(cluster)


@pytest.mark.parametrize("is_read", [False, True])
def test_splits_wait_for_the_retry_of_a_transaction_whose_range_was_divided(is_read):
    cluster = SplittingCluster()
    first, second = (cluster.shard_map.shard_by_id(shard).key_range for shard in (1, 2))

    def send(*bounds):
        spans = [KeyRange(cluster.a, first.end), *(KeyRange(start + b"k", end) for start, end in pairwise(bounds))]
        if not is_read:
            checks = [(CHECK_RANGE, span.start, encode_query(RangeQuery(span)), 0) for span in spans]
            return cluster.outcome(cluster.transact(*checks, put(cluster.a)))
        items = [encode_item(span.start, encode_query(RangeQuery(span, None, 1))) for span in spans]
        return cluster.outcome(
            cluster.submit(ReadRequest(next(cluster.ids), 1, 1, 5000, Consistency.RANGE_SNAPSHOT, items))
        )

    assert isinstance(cluster.outcome(cluster.record(FIRST)), SplitReply)
    assert isinstance(cluster.outcome(cluster.split(FIRST), 1), SplitReply)
    divided = send(second.start, second.end)
    assert divided.values[1] is None if is_read else divided.result.found_revisions == (RANGE_DIVIDED,)
    assert not is_next_split_recorded(cluster)
    send(second.start, UPPER, second.end)
    assert is_next_split_recorded(cluster)


def test_splits_wait_only_briefly_for_a_retry_that_never_comes():
    cluster = SplittingCluster()
    abort_by_a_split(cluster)
    cluster.run((RETRY_WAIT_US + DELAY_US) / 1e6)
    assert is_next_split_recorded(cluster)


@pytest.mark.parametrize("limits", [Limits(sessions_max=2), Limits(session_results_bytes_max=100)])
def test_inherited_sessions_answer_retries_and_do_not_count_towards_the_limits(limits):
    cluster = SplittingCluster(config=HostConfig(limits=limits))
    first = [cluster.write_in(2, session).result for session in (1, 2)]
    cluster.outcome(cluster.split(FIRST))
    assert [cluster.write_in(4, session).result for session in (1, 2)] == first
    assert all(isinstance(cluster.write_in(4, session), WriteReply) for session in (3, 4))
    assert isinstance(cluster.write_in(4, 5).error, Overloaded)
    cluster.finish()


def test_a_shard_is_not_split_while_it_holds_too_many_inherited_sessions():
    cluster = SplittingCluster(hosts=1, config=HostConfig(limits=Limits(session_results_bytes_max=60)))
    splits, shard = [], 2
    for number in range(SESSION_BYTES_FACTOR_MAX):
        assert isinstance(cluster.write_in(shard, number, UPPER + b"key"), WriteReply)
        splits.append(Split(2 + number, shard, 4 + number, bytes([1, 0xF0 + number])))
        reply, shard = cluster.outcome(cluster.split(*splits)), 4 + number
        assert isinstance(reply, SplitReply) == (number < SESSION_BYTES_FACTOR_MAX - 1)
    assert is_error(reply, Conflict, "too many sessions")
