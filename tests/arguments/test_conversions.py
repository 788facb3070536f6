"""What subclasses, durations, defaults and paths mean, and the errors for common mistakes."""

from __future__ import annotations

from contextlib import AsyncExitStack
from datetime import timedelta
from fractions import Fraction

import pytest

import shardraft
from shardraft import testing
from shardraft.config import CLIENT_FRAME_BYTES_MAX
from shardraft.storage.backup_file import BackupFile, read_backup
from shardraft_router import Bounded, InvalidArgument, Put, Stale, blocking
from shardraft_router.core.arguments import plain, seconds_of
from shardraft_router.core.keys import BOUND_BYTES_MAX
from shardraft_router.core.limits import RouterLimits, ttl_ms_of
from shardraft_router.values import consistency_of
from tests.arguments.surface import Caller, Tally, resolved
from tests.arguments.values import member, subclassed


@pytest.fixture(scope="module")
def endpoints():
    with testing.cluster(hosts=1, shards=1) as cluster:
        yield cluster.endpoints


@pytest.fixture
def router(endpoints):
    with blocking.open_router(endpoints, timeout_seconds=timedelta(minutes=1)) as opened:
        yield opened


@pytest.mark.parametrize("value", [b"\xff\0", "é", 7, 0.5])
def test_a_subclass_becomes_its_base(value):
    for converted in (plain(subclassed(value)), plain(member(value))):
        assert (type(converted), converted) == (type(value), value)


def test_a_lazy_proxy_of_text_is_a_key(router):
    proxy = type("Lazy", (), {"__class__": str, "__str__": lambda _: "lazy"})()
    router.put(proxy, b"1")
    router.bucket("b/").put(proxy, 2)
    assert router.get_many(["lazy", "b/lazy"]) == {b"lazy": b"1", b"b/lazy": b"2"}


def test_enums_are_stored_by_value(router):
    router.batch([Put(member("enum"), member(b"5"))])
    assert router.add(member(b"enum"), member(2)) == 7


def test_a_timedelta_counts_its_days_and_its_fractions_of_a_second():
    duration = timedelta(days=1, milliseconds=500)
    assert (ttl_ms_of(duration), consistency_of(Bounded(duration)).age_us_max) == (86_400_500, 86_400_500_000)
    assert [seconds_of(each, "wait_seconds") for each in (duration, Fraction(1, 2), False)] == [86_400.5, 0.5, 0]


def test_a_bool_is_no_ttl_amount_limit_revision_or_age(router):
    for name, call in {
        "ttl_seconds": lambda: router.put("k", b"", ttl_seconds=True),
        "amount": lambda: router.add("k", True),
        "limit": lambda: router.scan(limit=True),
        "if_revision": lambda: router.delete("k", if_revision=True),
        "age_seconds_max": lambda: router.read("k", Bounded(True)),
    }.items():
        with pytest.raises(TypeError, match=f"{name} must be .*, not bool"):
            call()


def test_a_bound_beyond_the_size_of_a_frame_selects_the_right_keys(router):
    longest, bound = b"x" * RouterLimits().key_bytes_max, b"x" * CLIENT_FRAME_BYTES_MAX
    assert len(longest) + 1 < BOUND_BYTES_MAX
    router.put_many({longest: b"", b"xy": b""})
    assert router.delete_prefix(bound, partial=True) == 0
    assert list(router.scan(prefix="x", end=bound)) == [(longest, b"")]
    assert list(router.scan(prefix="x", start=bound)) == [(b"xy", b"")]


def test_a_prefix_of_none_does_not_leave_the_bucket(router):
    router.put_many({"inside/a": b"1", "outside": b"2"})
    assert list(router.bucket("inside/").scan(prefix=None)) == [("a", 1)]


@pytest.mark.trio
@pytest.mark.parametrize("is_blocking", [False, True])
async def test_get_returns_its_default_only_for_an_absent_key(endpoints, router, is_blocking):
    router.put_many({"d/empty": b"", "d/null": b"null"})
    default = iter(())  # The blocking client copies other iterable arguments.
    async with AsyncExitStack() as stack:
        if not is_blocking:
            router = await stack.enter_async_context(shardraft.open_router(endpoints, timeout_seconds=60))
        bucket, enter = router.bucket("d/"), Caller(router, endpoints[0]).enter
        for target, replica, key, expected in [
            (router, router.open_replica("d/"), "d/empty", b""),
            (router, router.open_replica("d/"), "d/absent", default),
            (bucket, bucket.open_replica(), "null", None),
            (bucket, bucket.open_replica(), "absent", default),
        ]:
            await enter(stack, replica)
            assert await resolved(target.get(key, default=default)) == expected
            assert await resolved(target.transact(lambda each, key=key: each.get(key, default=default))) == expected
            assert await resolved(replica.get(key, default=default)) == expected
            assert await resolved(replica.get(key, Stale(), default=default)) == expected
            with pytest.raises(TypeError, match="pass a default as default="):
                await resolved(replica.get(key, False))


def test_a_timeout_in_place_of_a_version_is_refused(router):
    with router.open_replica("quiet/") as replica, pytest.raises(InvalidArgument, match="as timeout_seconds"):
        replica.wait_for_change(replica.version + 1)


def test_an_async_predicate_or_query_is_refused(router):
    with router.machine("tally", Tally) as machine:
        for call in (machine.query, machine.wait_for):
            with pytest.raises(TypeError, match="must be a plain function"):
                call(resolved)


def test_a_tilde_stands_for_the_home_directory(router, tmp_path, monkeypatch):
    home = tmp_path / "home"
    monkeypatch.setenv("HOME", str(home))
    router.open_replica("quiet/", cache_file="~/cache").open().close()
    router.admin.backup(BackupFile("~/backup"))
    assert (home / "cache").exists()
    assert read_backup("~/backup").path == home / "backup"
    assert shardraft.open_local("~/store").host.path == home / "store"
    with pytest.raises(InvalidArgument, match="path: the home directory"):
        shardraft.open_local("~no such user/store")
