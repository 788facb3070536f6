"""``transaction.read`` and ``transaction.delete_prefix`` in both clients, on a real host."""

import pytest

import shardraft_router
from shardraft import testing
from shardraft_router.blocking import Conflict, InvalidArgument, TooLarge


class Counter:
    def __init__(self):
        self.total = 0

    @shardraft_router.command
    def add(self):
        self.total += 1
        return self.total


@pytest.fixture(scope="module")
def cluster():
    with testing.cluster(hosts=1, shards=4) as started:
        yield started


def test_read_returns_the_revision_and_works_as_a_condition(router):
    revision = router.put("read/a", b"1")
    present, absent = router.transact(lambda transaction: [transaction.read(key) for key in ("read/a", "read/none")])
    assert [(each.value, each.revision) for each in (present, absent)] == [(b"1", revision), (None, None)]
    router.put("read/a", b"2", if_unchanged=present)
    with pytest.raises(Conflict):
        router.put("read/a", b"3", if_unchanged=present)


@pytest.mark.parametrize("first", ["nothing", "put", "count"])
def test_read_has_own_writes_with_the_stored_revision_and_conflicts_with_a_change(router, rival, first):
    key = f"own/{first}"
    revisions, seen = [router.put(key, b"stored")], []

    def function(transaction):
        if first == "put":
            transaction.put(key, b"own")
        elif first == "count":
            transaction.count(prefix=key)
        seen.append(transaction.read(key))
        if len(seen) == 1:
            revisions.append(rival.put(key, b"stored"))
        transaction.put("own/other", b"")

    router.transact(function)
    assert [each.revision for each in seen] == revisions
    assert {each.value for each in seen} == {b"own" if first == "put" else b"stored"}


def test_delete_prefix_covers_own_writes_and_keys_that_appear_meanwhile(router, rival):
    router.put_many(dict.fromkeys(["old/a", "old/b", "older"], b""))
    counts = []

    def replace(transaction):
        transaction.put("old/before", b"")
        counts.append(transaction.delete_prefix("old/"))
        if len(counts) == 1:
            rival.put("old/meanwhile", b"")
        assert transaction.get("old/a") is None
        transaction.put("old/after", b"")

    router.transact(replace)
    assert counts == [3, 4]
    assert list(dict(router.scan(prefix="old"))) == [b"old/after", b"older"]


def test_delete_prefix_refuses_an_empty_prefix_but_empties_a_bucket(router):
    with pytest.raises(InvalidArgument, match="empty prefix"):
        router.transact(lambda transaction: transaction.delete_prefix(""))
    bucket = router.bucket("emptied/")
    revision = bucket.put("a", [1])
    reading, count = bucket.transact(lambda transaction: (transaction.read("a"), transaction.delete_prefix("")))
    assert (reading.value, reading.revision, count, bucket.count()) == ([1], revision, 1, 0)


def test_delete_prefix_under_a_lease_skips_the_keys_of_locks(router):
    router.put(".data", b"")
    with router.lock("guard") as lease:
        assert lease.transact(lambda transaction: transaction.delete_prefix(".")) == 1
        assert router.get(lease.key) is not None


def test_delete_prefix_deletes_a_machine_only_through_its_own_prefix(router):
    router.put("stock/tea", b"")
    with router.machine("stock", Counter) as machine:
        machine.do(Counter.add)

    def attempt(transaction):
        with pytest.raises(InvalidArgument, match=r"stock/\.machine\{stock\}/.*No key was deleted"):
            transaction.delete_prefix("stock/")
        transaction.put("stock/coffee", b"")

    router.transact(attempt)
    with router.machine("stock", Counter) as machine:
        assert machine.do(Counter.add) == 2
    router.transact(lambda transaction: transaction.delete_prefix("stock/.machine{stock}/"))
    assert list(dict(router.scan(prefix="stock/"))) == [b"stock/coffee", b"stock/tea"]
    with router.machine("stock", Counter) as machine:
        assert machine.do(Counter.add) == 1


@pytest.mark.slow
def test_delete_prefix_has_the_limit_of_a_transaction(router):
    router.put_many({f"many/{number}": b"" for number in range(4097)})
    with pytest.raises(TooLarge, match="4096 keys: delete a longer prefix, or use the router's delete_prefix"):
        router.transact(lambda transaction: transaction.delete_prefix("many/"))
    assert router.delete("many/0")
    assert router.transact(lambda transaction: transaction.delete_prefix("many/")) == 4096
    assert router.count(prefix="many/") == 0


@pytest.mark.anyio
@pytest.mark.parametrize("in_bucket", [False, True])
async def test_async_calls_work_and_stop_the_commit_if_they_are_not_awaited(cluster, in_bucket):
    async with shardraft_router.open_router(cluster.endpoints, timeout_seconds=60) as router:
        store, value = (router.bucket("bucket/"), 1) if in_bucket else (router, b"1")
        revision = await store.put("async/a", value)

        async def forget_delete(transaction):
            transaction.delete_prefix("async/")

        async def forget_read(transaction):
            transaction.read("async/a")
            transaction.delete("async/a")

        async def read_and_delete(transaction):
            reading = await transaction.read("async/a")
            return reading.value, reading.revision, await transaction.delete_prefix("async/")

        for function, name in (forget_delete, "delete_prefix"), (forget_read, "read"):
            with pytest.raises(TypeError, match=f"await transaction.{name}"):
                await store.transact(function)
        assert await store.transact(read_and_delete) == (value, revision, 1)
        assert await store.get("async/a") is None
