"""Participants that are prepared before the coordinator's ``Begin`` is in its log."""

from __future__ import annotations

import pytest

from shardraft.errors import NotLeader
from shardraft.host.messages import TransactionMessage
from shardraft.host.transactions import proposals
from shardraft.host.transactions.messages import Vote
from shardraft.host.transactions.service import TICK_US
from shardraft.kv.commands import Outcome
from shardraft.kv.transactions.steps import Apply, OpenList
from shardraft.raft.entry import EntryKind
from tests.host.transacting import TransactingCluster, batch_of, put


@pytest.fixture
def cluster():
    cluster = TransactingCluster()
    yield cluster
    cluster.finish()


def entries(cluster):
    return sum(cluster.machine(shard).last_applied for shard in (1, 2, 3))


def holds(cluster, shard):
    return list(cluster.machine(shard).transactions.holds)


def prepare_only(cluster, batch):
    """Send a transaction and lose its vote, so that only the participant has a hold. Returns the reply function."""
    cluster.lose(Vote)
    reply = cluster.send(batch)
    assert (len(holds(cluster, 1)), len(holds(cluster, 2))) == (0, 1)
    cluster.lose()
    return reply


def transfer_leadership(cluster):
    """Move the leadership of shard 1, without advancing the clock."""
    former = cluster.leader_of(1)
    former.host.voters[1].raft.transfer(None, cluster.now_us, keep=True)
    cluster.read(cluster.a)  # A request makes the host collect Raft's output.
    assert cluster.leader_of(1) is not former


@pytest.mark.parametrize(("shards", "expected"), [(2, 3), (3, 5)])
def test_begin_and_commit_share_an_entry(cluster, shards, expected):
    before, keys = entries(cluster), (cluster.a, cluster.b, cluster.c)[:shards]
    assert cluster.transact(*map(put, keys))().result.revisions == (1,) * shards
    assert entries(cluster) - before == expected


@pytest.mark.parametrize(("keys", "expected"), [(2, 3), (8, 3), (9, 4)])
def test_only_a_small_part_at_the_coordinator_is_prepared_early(cluster, keys, expected):
    before, own = entries(cluster), [cluster.key(1, b"%d" % number) for number in range(keys)]
    assert cluster.transact(*map(put, own), put(cluster.b))().result.revisions
    assert entries(cluster) - before == expected


def test_begin_and_abort_share_an_entry(cluster):
    before = entries(cluster)
    reply = cluster.transact(put(cluster.a), put(cluster.b, condition=7))
    assert list(reply().result.outcomes) == [Outcome.ABORTED, Outcome.CONFLICT]
    assert entries(cluster) - before == 2


def test_a_conflict_at_the_coordinator_involves_no_participant(cluster):
    before = entries(cluster)
    assert cluster.transact(put(cluster.a, condition=7), put(cluster.b))().result.outcomes[0] == Outcome.CONFLICT
    assert entries(cluster) - before == 1


def test_begin_waits_for_the_vote_at_most_two_ticks(cluster):
    reply = prepare_only(cluster, batch_of(100, [put(cluster.a), put(cluster.b)]))
    cluster.lose(Vote)
    cluster.run(2 * TICK_US / 1e6)
    assert holds(cluster, 1) == holds(cluster, 2) != []
    cluster.finish()
    assert reply().result.revisions == (1, 1)


def test_cleanup_steps_share_the_entries_of_transactions_that_follow_within_a_tick(cluster):
    before = entries(cluster)
    for _ in range(10):
        assert cluster.transact(put(cluster.a), put(cluster.b))().result.revisions
        cluster.run(0.9 * TICK_US / 1e6)
    assert entries(cluster) - before == 30


def test_a_pause_for_a_backup_appends_the_queued_steps_at_once(cluster):
    """A backup waits only for records. A later ``Begin`` would restart it, and a later ``End`` lengthens the pause."""
    prepare_only(cluster, batch_of(100, [put(cluster.a), put(cluster.b)]))
    leader = cluster.leader_of(1)
    leader.host.transactions.pause(1, cluster.now_us + 500_000)
    cluster.turn(leader)
    cluster.run(0)
    assert cluster.machine(1).transactions.open_writes == 1


def test_a_plain_write_does_not_take_the_reserved_index(cluster):
    prepare_only(cluster, batch_of(100, [put(cluster.a), put(cluster.b)]))
    assert cluster.write(put(cluster.key(1, b"other")))().result.first_revision == 1
    assert holds(cluster, 1) == holds(cluster, 2) != []


@pytest.mark.parametrize("lost", [(), (OpenList,)])
def test_a_transaction_prepares_again_if_another_entry_takes_the_reserved_index(cluster, lost):
    leader = cluster.leader_of(1)
    reply = cluster.transact(put(cluster.a), put(cluster.b), settle=False)
    cluster.turn(leader)
    leader.host.voters[1].raft.propose(EntryKind.NOOP, b"", cluster.now_us)
    cluster.lose(*lost)
    cluster.run(0)
    assert (reply() is None) == bool(lost)
    cluster.finish()
    assert reply().result.revisions == (1, 1)


def test_no_number_is_reserved_behind_an_uncommitted_entry(cluster):
    """The next leader could lack that entry, and would then give the number to another transaction."""
    source = cluster.leader_of(1).host.host
    cluster.loses = lambda sender, target, message: (
        sender == source and getattr(message, "shard", 0) == 1 and not isinstance(message, TransactionMessage)
    )
    write = cluster.write(put(cluster.key(1, b"other")))
    reply = cluster.transact(put(cluster.a), put(cluster.b))
    assert write() is None
    assert not holds(cluster, 2)
    cluster.finish()
    assert reply().result.revisions == (2, 1)


@pytest.mark.replaces_code
def test_no_number_is_reserved_beyond_the_steps_of_one_entry(cluster, monkeypatch):
    monkeypatch.setattr(proposals, "ENTRY_STEPS_MAX", 2)
    keys = [(cluster.key(1, b"%d" % n), cluster.key(2, b"%d" % n)) for n in range(5)]
    replies = [cluster.transact(put(a), put(b), settle=False) for a, b in keys]
    cluster.turn(cluster.leader_of(1))
    assert len(cluster.leader_of(1).host.transactions._leaders[1].coordinator.open) == 2
    cluster.run(0)
    assert sorted(reply().result.revisions[1] for reply in replies) == [1, 2, 3, 4, 5]


def test_the_next_leader_does_not_reuse_the_number_of_a_lost_begin(cluster):
    reply = prepare_only(cluster, batch_of(100, [put(cluster.a), put(cluster.b)]))
    lost = holds(cluster, 2)
    transfer_leadership(cluster)
    cluster.lose(Apply)
    cluster.transact(put(cluster.a), put(cluster.key(2, b"other")))
    assert list(cluster.machine(1).transactions.receipts) not in ([], lost)
    cluster.finish()
    assert isinstance(reply().error, NotLeader)
    assert cluster.value(cluster.b) is None


def test_a_retry_at_the_next_leader_does_not_wait_for_its_own_early_hold(cluster):
    batch = batch_of(100, [put(cluster.a), put(cluster.b)])
    prepare_only(cluster, batch)
    transfer_leadership(cluster)
    assert cluster.send(batch)().result.revisions == (1, 1)


def test_the_early_hold_of_a_lost_begin_is_released_without_a_retry(cluster):
    prepare_only(cluster, batch_of(100, [put(cluster.a), put(cluster.b)]))
    transfer_leadership(cluster)
    cluster.run(0.6)
    assert not holds(cluster, 2)
    assert cluster.value(cluster.a) is cluster.value(cluster.b) is None
