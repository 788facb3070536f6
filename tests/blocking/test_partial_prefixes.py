"""``delete_prefix`` refuses a prefix that ends in a letter or digit, unless the caller passes ``partial=True``."""

import struct

import pytest

import shardraft
from shardraft_router.blocking import InvalidArgument
from shardraft_router.core.prefix_deletion import is_partial
from tests.arguments.surface import resolved
from tests.blocking.each_client import client as client
from tests.blocking.each_client import on_each_client, transact

KEYS = dict.fromkeys([b"tenants/1/name", b"tenants/10/name", b"tenants/2/name"], b"0")


@pytest.mark.parametrize(
    "prefix",
    ["tenants/1", "a", "users/zoë", "users/zoe\u0308", "都市/東京", "a b", "a\u00a0b", "a\u200cb", "a.machine"],
)
def test_text_that_ends_in_a_letter_or_digit_is_partial(prefix):
    assert is_partial(prefix.encode())


@pytest.mark.parametrize(
    "prefix", [b"", b"a/", b"a:", b"a-", b"{a}", b"stock/.machine", b"\xffa", b"users/" + struct.pack(">Q", ord("a"))]
)
def test_a_separator_a_machine_and_binary_data_are_not_partial(prefix):
    assert not is_partial(prefix)


@pytest.mark.anyio
@on_each_client
@pytest.mark.parametrize("is_atomic", [False, True])
@pytest.mark.parametrize("is_bucket", [False, True])
async def test_a_partial_prefix_is_refused_and_both_remedies_work(client, is_bucket, is_atomic):
    target, prefix = (client.bucket("tenants/"), "1") if is_bucket else (client, "tenants/1")

    async def delete(prefix, **options):
        if is_atomic:
            return await transact(target, lambda transaction: resolved(transaction.delete_prefix(prefix, **options)))
        return await resolved(target.delete_prefix(prefix, **options))

    await resolved(client.put_many(KEYS))
    for given in [prefix] if is_bucket else [prefix, prefix.encode()]:
        with pytest.raises(InvalidArgument, match=f"'{prefix}0'.*'{prefix}/'.*partial=True"):
            await delete(given)
    assert await resolved(client.get_many(KEYS)) == KEYS
    assert await delete(prefix + "/") == 1
    assert await delete(prefix, partial=True) == 1
    assert list(await resolved(client.get_many(KEYS))) == [b"tenants/2/name"]


def test_only_the_callers_part_of_a_prefix_in_a_bucket_is_checked(router):
    for own_prefix in (b"tenant1", b"\x00\xff"):
        bucket = router.bucket(own_prefix)
        bucket.put("a1", 1)
        with pytest.raises(InvalidArgument, match="partial=True"):
            bucket.delete_prefix("a")
        assert bucket.delete_prefix("") == 1


def test_a_local_store_refuses_a_partial_prefix(tmp_path):
    with shardraft.open_local(tmp_path / "store", timeout_seconds=60) as store:
        store.put_many(KEYS)
        with pytest.raises(InvalidArgument, match="partial=True"):
            store.delete_prefix("tenants/1")
        assert store.delete_prefix("tenants/1", partial=True) == 2
