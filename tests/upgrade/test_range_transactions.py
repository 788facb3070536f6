"""Hosts below feature level 4 refuse a transaction that scans, and the error names the feature level."""

import pytest

from shardraft_router.blocking import InvalidArgument, open_router
from tests.process.cluster import ProcessCluster
from tests.upgrade.conftest import in_tiers
from tests.upgrade.released import LEVELS


@pytest.mark.slow
@pytest.mark.parametrize("commit", in_tiers(each for each in LEVELS if LEVELS[each] < 4), ids=lambda commit: commit[:7])
def test_a_transaction_that_scans_is_refused_and_writes_nothing(tmp_path, released):
    def scan(transaction, prefix, writes):
        transaction.scan(prefix=prefix)
        if writes:
            transaction.put(prefix + "new", b"")

    cluster = ProcessCluster(tmp_path, hosts=1, shards=2)
    cluster.processes[1].source_tree = released
    try:
        cluster.start()
        cluster.wait_until_ready()
        with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
            for arguments in (("a/", False), ("a/", True), ("{a}/", False), ("{a}/", True)):
                with pytest.raises(InvalidArgument, match="scans needs feature level 4") as refusal:
                    router.transact(lambda transaction, arguments=arguments: scan(transaction, *arguments))
                assert refusal.value.applied == "no"
            assert router.get_many(["a/new", "{a}/new"]) == {}
    finally:
        cluster.destroy()
