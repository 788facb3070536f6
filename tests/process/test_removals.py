"""The id of a removed host can be used again, although the removal is stored."""

import attrs
import pytest

from shardraft.storage.identity_record import read_record, write_record
from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.host.guards import OURS
from tests.process.cluster import ProcessCluster

pytestmark = pytest.mark.slow


def test_a_host_that_was_removed_before_it_joined_can_join(tmp_path):
    cluster = ProcessCluster(tmp_path, shards=1)
    try:
        # Hosts 1 and 2 get the records of a founding that host 3 has answered, but not lived to join.
        for process in (cluster.processes[1], cluster.processes[2]):
            process.start()
            process.wait_for_event("founding-waits")
            process.kill()
            write_record(process.data_dir, attrs.evolve(read_record(process.data_dir), founding_id=OURS))
        cluster.start(1, 2)
        with open_router(str(cluster.endpoints[1]), timeout_seconds=60) as router:
            router.put("key", b"value")
            router.admin.remove_host(3)
            assert router.admin.view().shard_map.removed_hosts() == {3}
            cluster.processes[3].start()
            eventually(lambda: len(router.admin.view().hosts) == 3, within_seconds=60)
    finally:
        cluster.destroy()
