"""The core's table of links."""

from random import Random

from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft_router.core.routing.links import Links


def test_a_host_stays_reachable_when_a_balanced_address_leads_to_another():
    links = Links(["service:7400"], Random(0))
    seed = links.connected("service:7400", 2, 0, 0)
    links.adopt(ShardMap.bootstrap(bytes(16), tuple(HostAddress(host, f"node{host}:7400") for host in (1, 2, 3)), 1))
    links.disconnected(seed, "not needed")
    links.connected("service:7400", 3, 0, 0)
    assert [links.of(host).endpoint for host in (2, 3)] == ["node2:7400", "service:7400"]
