"""Transactions share the time slice of a host whose state is not cached."""

from shardraft.requests import Consistency
from tests.host.test_slow_reads import KEYS, READ_US, ColdCluster
from tests.host.transacting import TransactingCluster, check, put


def test_a_snapshot_read_does_not_wait_for_all_disk_reads_of_another_shard():
    cluster = TransactingCluster(1)
    process = cluster.processes[1]
    process.store.read_us = READ_US
    keys = [cluster.key(1, b"%d" % number) for number in range(KEYS)]
    slow = cluster.read(*keys, consistency=Consistency.SNAPSHOT, settle=False)
    quick = cluster.read(cluster.b, consistency=Consistency.SNAPSHOT, settle=False)
    for _ in range(12):
        cluster.turn(process)
    assert slow() is None
    assert list(quick().values) == [None]


def test_the_conditions_of_many_transactions_are_not_predicted_in_one_turn():
    cluster = ColdCluster()
    replies = [cluster.transact(check(key, KEYS + 1), put(cluster.b), settle=False) for key in cluster.rows[1][:40]]
    cluster.finish()
    assert all(reply().result.found_revisions for reply in replies)
