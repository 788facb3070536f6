"""Invalid addresses in the shard map must not affect a router's connections to the other hosts."""

from __future__ import annotations

import attrs
import pytest

from shardraft.requests import LearnerAddress
from shardraft.shards.shard_map import HostAddress
from shardraft_router import HostUnreachable, Stale, open_router
from tests.router.server import serving


@pytest.mark.anyio
async def test_hosts_with_invalid_addresses_are_reported_as_unreachable() -> None:
    async with serving() as server:
        cluster = server.cluster
        # The last three parse as addresses, and fail only in the resolver.
        texts = (
            "http://a:1",
            "[http://a]:1",
            "ü..b:1",
            "a",
            "",
            "a\0:1",
            "\N{GRINNING FACE}.invalid:1",
            "[fe80::1%x_y]:1",
            "[::1%99999999999]:1",
        )
        hosts = (*cluster.shard_map.hosts, *(HostAddress(host, text) for host, text in enumerate(texts, 50)))
        cluster.shard_map = attrs.evolve(cluster.shard_map, hosts=hosts)
        cluster.learners = (*cluster.learners, LearnerAddress(101, "http://b:1", 1, 1))
        async with open_router(server.endpoints[:1], timeout_seconds=5) as router:
            for number in range(20):
                await router.put(b"%d" % number, b"value")
            assert (await router.read(b"1", Stale())).value == b"value"
            found = await router.status()
            assert {each.endpoint for each in found if isinstance(each, HostUnreachable)} == {*texts, "http://b:1"}
            await router.put(b"key", b"value")
