"""A coordinator's log write waits briefly for the participants' entries."""

import pytest

from shardraft.host.disk.commits import SHARED_SYNC_WAIT_US_MAX
from shardraft.kv.transactions.steps import Prepare
from tests.host.transacting import TransactingCluster, put

WAIT_SECONDS = SHARED_SYNC_WAIT_US_MAX / 1e6


def coordinator_after_a_sync(cluster, seconds=2 * WAIT_SECONDS):
    """Return the leader of shard 1, whose last sync took ``seconds``, and whose later writes stay in ``unsynced``."""
    cluster.transact(put(cluster.a, condition=7), put(cluster.b))  # This fills the number gap.
    leader = cluster.leader_of(1)
    leader.is_syncing = False
    cluster.write(put(cluster.a))
    cluster.run(seconds)
    cluster.sync(leader)
    cluster.run(0)
    return leader


def shards_of_batches(process):
    return [{write.shard for write in turn.log_batch.writes if write.entries} for turn in process.unsynced]


@pytest.mark.parametrize(("seconds", "shards"), [(2 * WAIT_SECONDS, {1, 2}), (WAIT_SECONDS, {1})])
def test_begin_and_prepare_share_a_sync_only_on_a_slow_disk(seconds, shards):
    cluster = TransactingCluster()
    leader = coordinator_after_a_sync(cluster, seconds)
    cluster.transact(put(cluster.a), put(cluster.b))
    assert shards_of_batches(leader)[0] == shards


def test_a_second_transaction_does_not_extend_the_wait():
    cluster = TransactingCluster()
    leader = coordinator_after_a_sync(cluster)
    cluster.lose(Prepare)
    for name in (b"first", b"second"):
        cluster.transact(put(cluster.key(1, name)), put(cluster.key(2, name)))
        assert not leader.unsynced
        cluster.run(WAIT_SECONDS / 2)
    assert shards_of_batches(leader) == [{1}]


@pytest.mark.parametrize("shard", [1, 3], ids=["as leader", "as follower"])
def test_a_plain_write_ends_the_wait(shard):
    cluster = TransactingCluster()
    leader = coordinator_after_a_sync(cluster)
    cluster.lose(Prepare)
    cluster.transact(put(cluster.a), put(cluster.b))
    cluster.write(put(cluster.key(shard, b"other")))
    assert shards_of_batches(leader) == [{1, shard}]


def test_nothing_waits_for_a_participant_without_a_local_replica():
    cluster = TransactingCluster(voters_max=1)
    leader = coordinator_after_a_sync(cluster)
    cluster.transact(put(cluster.a), put(cluster.b))
    assert shards_of_batches(leader)[0] == {1}
