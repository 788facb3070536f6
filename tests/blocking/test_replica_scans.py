"""``scan`` of an in-memory replica, in both clients and in buckets."""

import pytest

import shardraft_router
from shardraft_router.blocking import DeadlineExceeded, Delete, InvalidArgument, Linearizable, Put, Stale, open_router
from tests.blocking.conftest import paused


def keys_of(pairs):
    return [key for key, _ in pairs]


def test_a_scan_from_memory_equals_that_of_the_router_also_after_changes(cluster, router):
    router.put_many({f"t/{tenant}/{number}": b"%d" % number for tenant in "abc" for number in range(3)})
    selections = [
        {"prefix": "t/b/"},
        {"prefix": "t/", "start": "t/a/2", "end": "t/c/1", "limit": 4, "reverse": True},
        {"prefix": "t/none/"},
        {"prefix": "t/", "start": "t/c", "end": "t/a"},
        {"prefix": "t/", "limit": 0},
    ]
    with router.open_replica("t/", Stale()) as replica:
        for batch in [Put("t/b/1", b"new")], [Delete("t/b/0"), Put("t/b/", b""), Put("t/b/9", b"")]:
            router.batch(batch)
            expected = [list(router.scan(**selection)) for selection in selections]
            everything = dict(router.scan(prefix="t/"))
            while (seen := replica.version) and replica.get_all() != everything:
                assert replica.wait_for_change(seen, timeout_seconds=60)
            with paused(cluster):
                assert [replica.scan(**selection) for selection in selections] == expected
                assert replica.scan() == list(everything.items())


def test_the_cluster_answers_for_other_keys_and_stricter_policies(cluster, router):
    router.put_many({"in/a/1": b"", "in/a/2": b"", "in/b": b""})
    with router.open_replica("in/a/", Stale()) as replica:
        assert keys_of(replica.scan(prefix="in/")) == [b"in/a/1", b"in/a/2", b"in/b"]
        assert keys_of(replica.scan(start="in/a/2")) == [b"in/a/2"]
        router.put("in/a/3", b"")
        assert keys_of(replica.scan(limit=2, reverse=True, policy=Linearizable())) == [b"in/a/3", b"in/a/2"]
        with pytest.raises(InvalidArgument, match="below 0"):
            replica.scan(limit=-1)
        with paused(cluster), pytest.raises(DeadlineExceeded):
            replica.scan(policy=Linearizable(), timeout_seconds=0.05)
    with pytest.raises(RuntimeError, match="not open"):
        replica.scan()


def test_a_scan_is_answered_from_the_cache_file(cluster, router, tmp_path, monkeypatch):
    monkeypatch.setattr("shardraft_router.replica.ANSWER_WAIT_US", 20_000)
    router.put_many({"cached/b": b"2", "cached/a": b"1"})
    router.open_replica("cached/", Stale(), cache_file=tmp_path / "cache").open().close()
    with paused(cluster), open_router(cluster.endpoints) as other:
        replica = other.open_replica("cached/", Stale(), cache_file=tmp_path / "cache").open()
        assert replica.scan() == [(b"cached/a", b"1"), (b"cached/b", b"2")]


def test_the_replica_of_a_part_of_a_bucket_scans_that_part(router):
    bucket = router.bucket("parts/")
    bucket.put_many({"eu/b": [2], "eu/a": [1], "us/a": [3]})
    with bucket.open_replica(prefix="eu/") as replica:
        assert replica.scan() == [("eu/a", [1]), ("eu/b", [2])]
        assert replica.scan(start="eu/b") == replica.scan(prefix="eu/b") == [("eu/b", [2])]


@pytest.mark.anyio
async def test_async_replicas_scan(cluster):
    async with shardraft_router.open_router(cluster.endpoints, timeout_seconds=60) as router:
        bucket = router.bucket("async/")
        await bucket.put_many({"b": 2, "a": 1})
        async with router.open_replica("async/") as raw, bucket.open_replica() as decoded:
            assert await raw.scan(limit=1) == [(b"async/a", b"1")]
            assert await decoded.scan(reverse=True) == [("b", 2), ("a", 1)]
