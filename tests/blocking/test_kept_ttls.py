"""``keep_ttl``, and the refusal of a put with ``if_unchanged`` that would remove a TTL without saying so."""

import pytest

import shardraft
from shardraft import testing
from shardraft_router.blocking import Conflict, InvalidArgument, Put
from tests.arguments.surface import resolved
from tests.blocking.each_client import client as client
from tests.blocking.each_client import on_each_client

KEY = "logins/ann"
OTHERS = [Put(f"{number}/other", b"") for number in range(8)]
WRITES = {
    "put": lambda router, **options: router.put(KEY, b"2", **options),
    "bucket": lambda router, **options: router.bucket("logins/").put("ann", 2, **options),
    "batch": lambda router, **options: router.batch([Put(KEY, b"2", **options)]),
    "batch across shards": lambda router, **options: router.batch([*OTHERS, Put(KEY, b"2", **options)]),
}
READS = {
    "read": lambda router: router.read(KEY),
    "bucket": lambda router: router.bucket("logins/").read("ann"),
    "scan": lambda router: router.scan_page(prefix=KEY).items[0],
    "get_many": lambda router: router.get_many([KEY], revisions=True)[KEY.encode()],
    "transaction": lambda router: router.transact(lambda transaction: transaction.read(KEY)),
}
REFUSAL = f"{KEY}' expires.*keep_ttl=True.*keep_ttl=False.*ttl_seconds"


@pytest.fixture(scope="module")
def cluster():
    with testing.cluster(hosts=1, shards=4) as started:
        yield started


def state_of(router):
    reading = router.read(KEY)
    return reading.value, "permanent" if reading.ttl_seconds is None else "new" if reading.ttl_seconds > 600 else "kept"


@pytest.mark.anyio
@on_each_client
@pytest.mark.parametrize("write", WRITES)
async def test_an_update_of_a_key_that_expires_is_refused_and_each_remedy_works(client, router, write):
    for remedy, ttl in ({"keep_ttl": True}, "kept"), ({"keep_ttl": False}, "permanent"), ({"ttl_seconds": 6000}, "new"):
        router.put(KEY, b"1", ttl_seconds=600)
        reading = router.read(KEY)
        with pytest.raises(TypeError, match=REFUSAL):
            await resolved(WRITES[write](client, if_unchanged=reading))
        assert state_of(router) == (b"1", "kept")
        await resolved(WRITES[write](client, if_unchanged=reading, **remedy))
        assert state_of(router) == (b"2", ttl)


@pytest.mark.parametrize("read", READS)
def test_every_kind_of_reading_updates_only_a_permanent_key(router, read):
    router.put(KEY, b"1")
    router.put(KEY, b"2", if_unchanged=READS[read](router))
    assert state_of(router) == (b"2", "permanent")
    router.keep(KEY, 600)
    with pytest.raises(TypeError, match=REFUSAL):
        router.put(KEY, b"3", if_unchanged=READS[read](router))
    assert state_of(router) == (b"2", "kept")


@pytest.mark.parametrize("write", WRITES)
def test_a_seat_that_another_buyer_holds_meanwhile_is_a_conflict(router, write):
    for prepare in (lambda: router.delete(KEY), lambda: router.put(KEY, b"0")):
        prepare()
        reading = router.read(KEY)
        revision = router.put(KEY, b"1", ttl_seconds=600)
        with pytest.raises(Conflict) as raised:
            WRITES[write](router, if_unchanged=reading)
        assert raised.value.found_revision == revision


@pytest.mark.parametrize("write", WRITES)
def test_other_puts_remove_a_ttl_unless_they_keep_it(router, write):
    for has_condition in (False, True):
        for options, ttl in ({}, "permanent"), ({"keep_ttl": False}, "permanent"), ({"keep_ttl": True}, "kept"):
            revision = router.put(KEY, b"1", ttl_seconds=600)
            WRITES[write](router, **options, **({"if_revision": revision} if has_condition else {}))
            assert state_of(router) == (b"2", ttl)
    with pytest.raises(InvalidArgument, match="contradict"):
        WRITES[write](router, ttl_seconds=1, keep_ttl=True)


def test_a_lease_refuses_such_an_update(router):
    router.put(KEY, b"1", ttl_seconds=600)
    with router.lock("logins", ttl_seconds=600) as lease:
        with pytest.raises(TypeError, match=REFUSAL):
            lease.put(KEY, b"2", if_unchanged=router.read(KEY))
        lease.put(KEY, b"2", if_unchanged=router.read(KEY), keep_ttl=True)
    assert state_of(router) == (b"2", "kept")


def test_a_local_store_refuses_such_an_update(tmp_path):
    with shardraft.open_local(tmp_path / "store", timeout_seconds=60) as store:
        for _ in range(20):  # In a compiled build, the later calls begin on the fast path.
            store.put(KEY, b"1", ttl_seconds=600)
            with pytest.raises(TypeError, match=REFUSAL):
                store.put(KEY, b"2", if_unchanged=store.read(KEY))
            store.put(KEY, b"2", if_unchanged=store.read(KEY), keep_ttl=True)
            assert state_of(store) == (b"2", "kept")
