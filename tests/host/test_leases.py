"""With leader leases on, a linearizable read may use a heartbeat round that was acknowledged before the read
arrived.
"""

from __future__ import annotations

import pytest

from shardraft.config import HostConfig, RaftConfig
from shardraft.requests import Consistency, ReadReply, ReadRequest
from tests.host.cluster import Cluster

SHARD = 1


@pytest.mark.parametrize("lease_ms", [0, 300])
def test_a_linearizable_read_skips_the_heartbeat_round_only_under_a_lease(lease_ms: int) -> None:
    cluster = Cluster(config=HostConfig(raft=RaftConfig(lease_ms=lease_ms)))
    cluster.run(3)
    leader = cluster.leader_of(SHARD)
    found = cluster.shard_map.shard_by_id(SHARD)
    assert found is not None
    key = (found.key_range.start or b"\0\0") + b"k"
    cluster.send_request(leader, ReadRequest(2, SHARD, 1, 5_000, Consistency.LINEARIZABLE, (key,)))
    cluster.settle()  # The lease had lapsed, and this read has renewed it.
    cluster.send_request(leader, ReadRequest(1, SHARD, 1, 5_000, Consistency.LINEARIZABLE, (key,)))
    cluster.turn(leader)  # No follower takes a turn, so none of the leader's messages is acknowledged.
    assert isinstance(cluster.reply_to(leader, 1), ReadReply) == bool(lease_ms)
    cluster.settle()
    assert isinstance(cluster.reply_to(leader, 1), ReadReply)
