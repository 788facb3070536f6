"""Buckets, text keys, conditions and TTLs against a real host, in both clients."""

import asyncio
import json
import pickle
from decimal import Decimal

import pytest

import shardraft_router
from shardraft import errors
from shardraft_router import blocking
from shardraft_router.blocking import (
    BYTES,
    TEXT,
    UNCONDITIONAL,
    Codec,
    Conflict,
    Delete,
    InvalidArgument,
    Keep,
    Put,
    Stale,
)


def test_if_unchanged_fails_once_the_key_has_changed_even_if_it_was_absent(router):
    key, bucket = "{seat}/1", router.bucket("{seat}/")
    absent = router.read(key)
    router.put(key, b"1", if_unchanged=absent)
    outdated = [absent, router.read(key), bucket.read("1"), *router.scan(prefix=key).items()]
    revision = router.put(key, b"2", if_unchanged=outdated[1])
    with router.lock("seat", ttl_seconds=60) as lease:
        for write in (
            lambda seen: router.put(key, b"", if_unchanged=seen),
            lambda seen: router.delete(key, if_unchanged=seen),
            lambda seen: router.keep(key, 60, if_unchanged=seen),
            lambda seen: router.batch([Put("{seat}/other", b""), Put(key, b"", if_unchanged=seen)]),
            lambda seen: router.batch([Delete(key, if_unchanged=seen)]),
            lambda seen: router.batch([Keep(key, if_unchanged=seen)]),
            lambda seen: lease.put(key, b"", if_unchanged=seen),
            lambda seen: bucket.put("1", 3, if_unchanged=seen),
            lambda seen: bucket.delete("1", if_unchanged=seen),
            lambda seen: bucket.keep("1", 60, if_unchanged=seen),
        ):
            for reading in outdated:
                with pytest.raises(Conflict, match=r"\{seat}/1") as caught:
                    write(reading)
                conflict = pickle.loads(pickle.dumps(caught.value))
                assert (conflict.key, conflict.found_revision) == (key.encode(), revision)


def test_if_unchanged_refuses_a_reading_of_another_key(router):
    bucket = router.bucket("swapped/")
    bucket.put("a", 1)
    items = [*bucket.scan().items(), *router.scan(prefix="swapped/").items()]
    for other in (router.read("swapped/absent"), bucket.read("absent"), *items):
        with pytest.raises(InvalidArgument, match="not of b'swapped/b'"):
            bucket.put("b", 2, if_unchanged=other)
        with pytest.raises(InvalidArgument, match="not of b'swapped/b'"):
            router.batch([Delete("swapped/b", if_unchanged=other)])
    assert bucket.get("b") is None


def test_if_unchanged_refuses_anything_but_a_reading(router):
    for wrong in (None, b"value", 7):
        with pytest.raises(TypeError, match="result of read"):
            router.put("unwritten", b"", if_unchanged=wrong)
    with pytest.raises(InvalidArgument, match="cannot be combined"):
        router.put("unwritten", b"", if_unchanged=router.read("unwritten"), if_revision=3)
    assert router.get("unwritten") is None


def test_if_revision_none_is_refused_before_anything_is_written(router):
    revision = router.put("{none}", b"old")
    with router.lock("none", ttl_seconds=60) as lease:
        for write in (
            lambda: router.put("{none}", b"", if_revision=None),
            lambda: router.keep("{none}", 60, if_revision=None),
            lambda: router.batch([Keep("{none}", if_revision=None, ttl_seconds=60)]),
            lambda: router.delete("{none}", if_revision=None),
            lambda: router.batch([Delete("{none}", if_revision=None)]),
            lambda: lease.put("{none}", b"", if_revision=None),
            lambda: router.bucket("{none}").put("", 1, if_revision=None),
        ):
            with pytest.raises(TypeError, match=r"if_unchanged=reading.*UNCONDITIONAL"):
                write()
    reading = router.read("{none}")
    assert (reading.revision, reading.ttl_seconds) == (revision, None)


def test_of_two_buyers_who_read_an_absent_key_only_one_succeeds(router):
    reading = router.read("seat")
    router.put("seat", b"ann", if_unchanged=reading)
    with pytest.raises(Conflict):
        router.put("seat", b"bob", if_unchanged=reading)


@pytest.mark.parametrize("prefix", ["tenant1", "users/ann", "caf\u00e9", "cafe\u0301", "\u79df\u6237"])
def test_a_text_prefix_needs_a_separator_and_bytes_keep_the_existing_keys(router, prefix):
    router.put(prefix + "key", b"1")
    with pytest.raises(InvalidArgument, match="separator") as raised:
        router.bucket(prefix)
    assert repr(prefix + "/") in str(raised.value)
    assert repr(prefix.encode()) in str(raised.value)
    assert router.bucket(prefix + "/").count() == 0
    assert list(router.bucket(prefix.encode()).scan(keys_only=True)) == [("key", None)]


@pytest.mark.parametrize("prefix", ["a/", "a:", "{a}", "a.", "a_", "a-", "a ", "a\0"])
def test_any_punctuation_is_a_separator(router, prefix):
    assert router.bucket(prefix).raw_key("key") == prefix.encode() + b"key"


def test_unambiguous_conditions_are_accepted(router):
    router.put("quiet", b"", if_revision=None, if_absent=True)
    router.put("quiet", b"", if_revision=UNCONDITIONAL)
    write = pickle.loads(pickle.dumps(Put("quiet", b"")))
    router.batch([write])
    assert write.if_revision is None


def test_text_keys_are_utf8_and_come_back_as_bytes(router):
    raw = "é/1".encode()
    with router.watch(key="é/1") as changes:
        assert list(router.put_many({raw: b"0", "é/1": b"1"})) == [raw]
        assert next(changes).key == raw
    assert router.add("é/1") == 2
    router.transact(lambda transaction: transaction.put("é/1", transaction.get("é/1") + b"0"))
    assert router.get_many(["é/1", raw]) == dict(router.scan(start="é/", end="é0")) == {raw: b"20"}
    assert router.scan_page(prefix="é/").items[0].key == raw
    assert router.admin.shard_of("é/1") == router.admin.shard_of(raw)
    assert router.causal().token_for("é/1") == router.causal().token_for(raw)
    with router.election("é", name="me", ttl_seconds=60):
        assert [each.name for each in router.contenders("é")] == [b"me"]
    assert router.delete_prefix("é/") == 1


def test_reads_that_share_a_request_each_get_their_own_ttl(cluster, router):
    router.batch([Put("{t}short", b"", ttl_seconds=600), Put("{t}none", b""), Put("{t}large", bytes(5000))])
    router.keep("{t}large", 9000)

    async def read_together():
        async with shardraft_router.open_router(cluster.endpoints) as shared:
            reads = [shared.read("{t}" + name) for name in ("absent", "short", "none", "large")]
            return await asyncio.gather(shared.get_many(["{t}a", "{t}b"]), *reads)

    absent, short, none, large = (reading.ttl_seconds for reading in asyncio.run(read_together())[1:])
    assert absent is none is None
    assert 0 < short <= 600 < large <= 9000
    assert 0 < router.bucket("{t}", BYTES).read("short", Stale()).ttl_seconds <= short


def test_a_blocking_bucket_stays_inside_its_prefix(router):
    outside = {b"{b}.": b"not JSON", b"{b}0": b"not JSON"}
    router.put_many(outside)
    bucket = router.bucket("{b}/")
    assert list(bucket.put_many({"a": {"city": "Zürich"}, "b": None})) == ["a", "b"]
    assert router.get("{b}/a") == '{"city":"Zürich"}'.encode()
    assert bucket.add("c", 2) == bucket.get("c") == 2
    bucket.transact(lambda transaction: transaction.put("c", transaction.get("c") + 1))
    assert bucket.get_many(["b", "c", "d"]) == dict(bucket.scan(start="b")) == {"b": None, "c": 3}
    assert [item.key for item in bucket.scan(end="b").items()] == ["a"]
    assert [item.value for item in bucket.scan_page(cursor=bucket.scan_page(limit=2).cursor).items] == [3]
    assert list(bucket.scan(reverse=True, keys_only=True)) == [("c", None), ("b", None), ("a", None)]
    assert [item.value for item in bucket.scan_page(reverse=True, limit=1).items] == [3]
    assert (bucket.count(), bucket.count(end="c"), router.count(prefix="{b}")) == (3, 2, 5)
    with bucket.follow(key="b") as changes:
        assert [(change.key, change.value, change.deleted) for change in changes.take()] == [("b", None, False)]
        assert bucket.delete_prefix("") == 3
        assert next(changes).deleted
        assert changes.age_seconds > 0
    assert dict(router.scan(prefix="{b}")) == outside


@pytest.mark.anyio
async def test_an_async_bucket_uses_its_codec_everywhere(cluster):
    async def move(transaction):
        transaction.put("b", await transaction.get("a") + (await transaction.get_many(["a"]))["a"], ttl_seconds=600)
        transaction.delete("a")

    async with shardraft_router.open_router(cluster.endpoints, timeout_seconds=60) as router:
        bucket = router.bucket("{async}/", Codec(str, lambda raw: Decimal(raw.decode())))
        async with bucket.watch() as changes:
            await bucket.put("a", Decimal("0.1"))
            first = await anext(changes)
        assert (first.key, first.value) == ("a", Decimal("0.1"))
        await bucket.transact(move)
        async with bucket.watch(token=first.token) as changes:
            assert {(await changes.next()).value, (await changes.next()).value} == {None, Decimal("0.2")}
        async with bucket.follow() as changes:
            assert [change.key for change in changes.take()] == ["b"]
            assert changes.age_seconds > 0
        assert [pair async for pair in bucket.scan()] == [("b", Decimal("0.2"))]
        (item,) = [item async for item in bucket.scan().items()]
        assert 0 < item.ttl_seconds <= 600
        assert await bucket.delete("b", if_unchanged=item)


def test_a_bad_value_names_its_key_and_does_not_end_a_watch(router):
    router.put_many({b"mixed/\xff": b"{", b"mixed/good": b"1"})
    bucket = router.bucket("mixed/")
    with bucket.follow() as changes:
        good, bad = sorted(changes.take(), key=lambda change: change.key)
    assert good.value == 1
    for read in (lambda: bad.value, lambda: bucket.get(bad.key), lambda: list(bucket.scan())):
        with pytest.raises(json.JSONDecodeError, match=r"mixed/\\xff"):
            read()


def test_a_bucket_refuses_wrong_arguments(router):
    with pytest.raises(InvalidArgument, match="needs a prefix"):
        router.bucket("")
    for call in (
        lambda: router.bucket("x/", "json"),
        lambda: router.bucket("x/").get(7),
        lambda: router.bucket("x/").get_many("abc"),
        lambda: router.bucket("x/", TEXT).put("a", 7),
        lambda: router.bucket("x/", BYTES).put("a", 7),
    ):
        with pytest.raises(TypeError):
            call()


def test_every_error_is_importable_from_both_clients():
    for name, error in vars(errors).items():
        if isinstance(error, type) and issubclass(error, Exception) and name == error.__name__.lstrip("_"):
            assert getattr(shardraft_router, name) is getattr(blocking, name) is error


def test_reprs_name_the_endpoints_keys_and_state(cluster, router):
    for each in (router, router.admin, router.bucket("a/")):
        assert cluster.endpoints[0] in repr(each)
    for each in (router.bucket("jobs/"), router.scan(prefix="jobs"), router.watch(key="jobs"), router.lock("jobs")):
        assert "jobs" in repr(each)
    with router.lock("jobs", ttl_seconds=60) as lease:
        assert f"fencing {lease.fencing}, held" in repr(lease)
    assert "no longer held" in repr(lease)
    assert "0 keys read" in router.transact(repr)
