"""With range partitioning, a short list depends only on the shards near its rows."""

import pytest

from shardraft import testing
from shardraft_router.blocking import open_router

pytestmark = pytest.mark.slow

KEYS_PER_SHARD = 6


def test_a_page_that_crosses_into_the_next_shard_does_not_need_the_later_ones():
    with (
        testing.cluster(hosts=5, shards=5, partitioning="range") as cluster,
        open_router(cluster.endpoints, timeout_seconds=30) as router,
    ):
        router.get("any")
        shards = router._find()[1]._core.shard_map.shards
        keys = [b"%s\0%d" % (shard.key_range.start, number) for shard in shards for number in range(KEYS_PER_SHARD)]
        router.put_many(dict.fromkeys(keys, b""))
        for limit in range(1, len(keys) + 2):
            assert [key for key, _ in router.scan(limit=limit)] == keys[:limit]
            assert [key for key, _ in router.scan(limit=limit, reverse=True)] == keys[::-1][:limit]

        down = {3, 4}
        losses = [len(down.intersection(member.host for member in shard.membership.members)) for shard in shards]
        assert losses[:3] == [1, 1, 2], "only the third of these shards loses its majority"
        for host in down:
            cluster.kill(host)
        limit = KEYS_PER_SHARD + 2
        assert [item.key for item in router.scan_page(limit=limit).items] == keys[:limit]
