"""All parts of a transaction carry the same lock point, and its reply has the index of each part."""

from unittest.mock import patch

import pytest

from shardraft.host.transactions.messages import Receipt, Vote, decode_items
from shardraft.kv.transactions.steps import Apply, Commit, decode_steps
from shardraft.levels import LEVEL_CUTS, LEVEL_MIN
from shardraft.raft.entry import EntryKind
from shardraft.requests import HoldLevelRequest
from shardraft.types import LEVEL_NOT_HELD
from tests.host.test_parallel_commits import transfer_leadership
from tests.host.transacting import TransactingCluster, batch_of, check, put

SHARDS = (1, 2, 3)


def parts(cluster):
    """Return the index and the lock point of each shard's first ``Commit`` or ``Apply``."""
    found = {}
    for shard in SHARDS:
        log = cluster.leader_of(shard).host.voters[shard].log
        for entry in log.entries(log.first_index, log.last_index + 1, 1 << 20):
            for step in decode_steps(entry.payload) if entry.kind == EntryKind.TRANSACTION else ():
                if isinstance(step, Commit | Apply):
                    found.setdefault(shard, (entry.index, step.lock_point))
    return found


def hold_indexes(cluster):
    machines = [cluster.machine(shard) for shard in SHARDS]
    return tuple((each.key_range.start, hold.index) for each in machines for hold in each.transactions.holds.values())


def held_transaction(cluster):
    """Return a batch that holds its keys in all shards, and has no votes. It only reads in shard 3."""
    batch = batch_of(1, [put(cluster.a), put(cluster.b), check(cluster.c)])
    cluster.lose(Vote)
    cluster.send(batch)
    return batch


def part_indexes(reply):
    numbers = reply.result.part_indexes
    return dict(zip(numbers[::2], numbers[1::2], strict=True))


def cluster_at_level_7():
    with patch("tests.host.cluster.LEVEL_NOT_HELD", LEVEL_MIN):  # The hold with which each process starts.
        cluster = TransactingCluster(raised=LEVEL_MIN)
    assert {process.host.levels.in_use for process in cluster.processes.values()} == {LEVEL_MIN}
    return cluster


@pytest.mark.parametrize("lost", [{"to": 3}, {"to": 2}, {}])
@pytest.mark.parametrize("changes_leader", [False, True])
def test_every_part_has_the_index_of_every_hold(lost, changes_leader):
    cluster = TransactingCluster()
    batch = held_transaction(cluster)
    holds = hold_indexes(cluster)
    cluster.lose(Apply, **lost)
    cluster.run(0.3)
    if changes_leader:
        transfer_leadership(cluster)
    retried = cluster.send(batch)
    cluster.finish()
    written = parts(cluster)
    assert len(holds) == 3
    assert [written[shard][1] for shard in SHARDS] == [holds] * 3
    assert [cluster.machine(shard).transactions.needs for shard in SHARDS] == [dict(holds), dict(holds), {}]
    assert cluster.machine(3).past.size_bytes == 0
    assert not any(cluster.machine(shard).transactions.lock_points for shard in SHARDS)
    assert part_indexes(retried()) == {shard: written[shard][0] for shard in SHARDS}


def test_a_repeated_receipt_and_a_stored_result_have_the_index_of_the_write():
    cluster = TransactingCluster()
    batch = batch_of(1, [put(cluster.a), put(cluster.b), put(cluster.c)])
    cluster.lose(Receipt)
    first = cluster.send(batch)
    cluster.write(put(cluster.b, b"later"))
    cluster.finish()
    retried = cluster.send(batch)
    assert part_indexes(first()) == part_indexes(retried()) == {shard: at for shard, (at, _) in parts(cluster).items()}


def test_level_7_has_no_lock_points():
    cluster = cluster_at_level_7()
    sent = []
    cluster.loses = lambda source, target, message: sent.append(getattr(message, "payload", b""))
    reply = cluster.transact(put(cluster.a), put(cluster.b), put(cluster.c))
    votes = [item for payload in sent for item in decode_items(payload) if isinstance(item, Vote)]
    assert [vote.lock_point for vote in votes] == [(), ()]
    assert [lock_point for _, lock_point in parts(cluster).values()] == [()] * 3
    assert reply().result.part_indexes == ()
    assert not any(cluster.machine(shard).transactions.needs for shard in SHARDS)


def test_a_transaction_that_began_at_level_7_gets_no_lock_point_from_a_later_leader():
    cluster = cluster_at_level_7()
    batch = held_transaction(cluster)
    for process in cluster.processes.values():
        cluster.send_request(process, HoldLevelRequest(next(cluster.ids), LEVEL_NOT_HELD))
    cluster.run(0.6)
    assert {process.host.levels.in_use for process in cluster.processes.values()} == {LEVEL_CUTS}
    transfer_leadership(cluster)
    retried = cluster.send(batch)
    cluster.finish()
    assert [lock_point for _, lock_point in parts(cluster).values()] == [()] * 3
    assert retried().result.part_indexes == ()
