"""Reads of several keys are whole beside a host of the last release, and stay so when the feature level rises."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from random import Random

import pytest

from shardraft.levels import FEATURE_LEVEL, LEVEL_MIN
from shardraft_router import Delete, Put
from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster
from tests.upgrade.conftest import ROLLING, versions

KEYS = [b"token/%02d" % number for number in range(24)]
TOKENS = 12
MOVES = 100
"""Enough for several wrong results, if the reads are not whole."""


def count_in_each_way(router):
    return {
        "get_many": len(router.get_many(KEYS)),
        "scan": len(list(router.scan(prefix="token/"))),
        "reverse scan": len(list(router.scan(prefix="token/", reverse=True))),
        "scan_page": len(router.scan_page(prefix="token/").items),
        "count": router.count(prefix="token/"),
    }


def move_tokens(router):
    """Delete one key and create another in each batch, so that their number stays the same."""
    random, present = Random(1), set(router.get_many(KEYS))
    for _ in range(MOVES):
        source, target = random.choice(sorted(present)), random.choice(sorted(set(KEYS) - present))
        router.batch([Delete(source), Put(target, b"")])
        present ^= {source, target}


def counts_during_moves(reader, writer):
    """Return each way of counting with each of its results."""
    with ThreadPoolExecutor() as pool:
        moving = pool.submit(move_tokens, writer)
        results = set(count_in_each_way(reader).items())
        while not moving.done():
            results.update(count_in_each_way(reader).items())
        moving.result()
    return results


def levels_in_use(cluster):
    return {status and status.level.in_use for status in map(cluster.status, cluster.hosts)}


@pytest.mark.slow
@versions(ROLLING[-1])
def test_reads_are_whole_in_a_mixed_cluster_and_after_its_upgrade(tmp_path, released):
    cluster = ProcessCluster(tmp_path, shards=6)
    old_host = cluster.processes[1]
    old_host.source_tree = released
    with ExitStack() as stack:
        stack.callback(cluster.destroy)
        cluster.start()
        cluster.wait_until_ready()
        eventually(lambda: levels_in_use(cluster) == {LEVEL_MIN})
        eventually(lambda: {each.leader for each in cluster.view().shards} == set(cluster.hosts), within_seconds=60)
        reader, writer = [stack.enter_context(open_router(cluster.voter_endpoints, timeout_seconds=60)) for _ in "rw"]
        writer.put_many(dict.fromkeys(KEYS[:TOKENS], b""))
        assert [result for result in counts_during_moves(reader, writer) if result[1] != TOKENS] == []

        assert old_host.stop() == 0
        old_host.source_tree = None
        old_host.start()
        cluster.wait_until_ready()
        eventually(lambda: levels_in_use(cluster) == {FEATURE_LEVEL}, within_seconds=60)
        assert [result for result in counts_during_moves(reader, writer) if result[1] != TOKENS] == []
