"""How split requests are handled by the leaders of the register (shard 1, which records splits) and of the parent."""

from shardraft.errors import Conflict, InvalidArgument, WrongShard
from shardraft.host.splits.leader import DRAIN_US_MAX, FLUSH_US_MAX
from shardraft.host.splits.local import FILL_WAIT_US_MAX
from shardraft.host.transactions.messages import Vote
from shardraft.requests import WriteReply
from shardraft.requests.placement import PushMapRequest
from shardraft.requests.splits import RecordSplitRequest, SplitReply, SplitRequest
from shardraft.shards.splits import Split, encode_splits
from tests.host.transacting import TransactingCluster, put

LOWER, UPPER = b"\x01\x80", b"\x02\x00"
"""Two boundaries inside shard 2."""
FIRST = Split(2, 2, 4, UPPER)


class SplittingCluster(TransactingCluster):
    def record(self, *splits, previous_epoch=0):
        return self.submit(RecordSplitRequest(next(self.ids), 1, 20_000, previous_epoch, encode_splits(splits)))

    def split(self, *splits):
        return self.submit(SplitRequest(next(self.ids), splits[-1].parent, 20_000, encode_splits(splits)))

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
    assert cluster.outcome(split, DRAIN_US_MAX / 4e6) is None
    cluster.lose()
    assert isinstance(cluster.outcome(split, 1), SplitReply)
    assert isinstance(written(), WriteReply)
    assert cluster.machine(4).get(UPPER + b"key").value == b"new"


def test_a_split_is_cancelled_if_a_transaction_stays_open():
    cluster = SplittingCluster()
    cluster.lose(Vote)
    cluster.transact(put(cluster.a), put(UPPER + b"key"))
    assert is_error(cluster.outcome(cluster.split(FIRST), DRAIN_US_MAX / 1e6 + 0.05), Conflict, "open transactions")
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
