"""A denial names the certificate, its grants and the caller's own key. A watch is denied when it is entered."""

import anyio
import pytest

from shardraft import testing
from shardraft.access.grants import GRANTS_MAX, Grant
from shardraft.access.roles import Principal
from shardraft.errors import PermissionDenied
from shardraft.requests.kinds import Right
from shardraft.shards.keyspace import KeyRange, prefix_range
from shardraft.tls.authority import Authority
from shardraft.wire.errors import TEXT_CHARACTERS_MAX
from shardraft_router import open_router
from tests.tls.test_grants import connect

DENIAL = "the certificate edge may not read outside its prefix (read:config/), but the call needs "


@pytest.mark.parametrize(
    ("keys", "text"),
    [
        (b"orders/17", "the key orders/17"),
        (b"a\n\xff", r"the key a\n\xff"),
        (KeyRange(b"a", b"a\0"), "the key a"),
        (prefix_range(b"orders/"), "the prefix orders/"),
        (KeyRange(b"config/", b""), "the keys from config/ to the end"),
        (KeyRange(), "all keys"),
    ],
)
def test_a_denial_names_the_keys(keys, text):
    with pytest.raises(PermissionDenied) as denial:
        Principal("c", (Grant("read", b"config/"),), name="edge").check(Right.READ, [b"config/color", keys])
    assert str(denial.value) == DENIAL + text


def test_the_longest_denial_is_not_cut_off():
    grants = tuple(Grant("read", b"%d%s/" % (number, b"x" * 400)) for number in range(GRANTS_MAX))
    with pytest.raises(PermissionDenied) as denial:
        Principal("c", grants, name="n" * 64).check(Right.READ, [KeyRange(b"\x01" * 500, b"\x02" * 500)])
    assert len(str(denial.value)) < TEXT_CHARACTERS_MAX


@pytest.fixture(scope="module")
def cluster():
    with testing.cluster(hosts=1, shards=1, tls=True) as cluster:
        yield cluster


def issue(cluster, *prefixes):
    return Authority(cluster.data_dir / "certificates").issue("edge", [Grant("read", each) for each in prefixes])


@pytest.mark.slow
def test_a_watch_outside_the_grants_is_denied_on_entering(cluster):
    with connect(cluster, cluster.certificates) as admin, admin.watch(prefix="orders/") as permitted:
        token = permitted.token
    with connect(cluster, issue(cluster, b"config/")) as router:
        for watch in (
            router.watch(prefix="orders/"),
            router.watch(prefix="orders/", token=token),
            router.follow(prefix="orders/"),
        ):
            with pytest.raises(PermissionDenied) as denial, watch:
                pass
            assert DENIAL + "the prefix orders/" in str(denial.value)


@pytest.mark.slow
def test_a_watch_within_the_grants_opens_even_if_it_spans_two(cluster):
    with connect(cluster, cluster.certificates) as admin, connect(cluster, issue(cluster, b"id1", b"id2")) as router:
        for keys in ({"key": "id2"}, {"prefix": "id2"}, {"start": "id1", "end": "id3"}):
            with router.watch(**keys) as changes:
                admin.put("id2", b"")
                assert next(changes).key == b"id2"


@pytest.mark.slow
@pytest.mark.anyio
async def test_calls_that_share_a_request_learn_only_their_own_keys(cluster):
    async def denied(call, *arguments):
        with pytest.raises(PermissionDenied) as denial:
            await call(*arguments)
        messages[arguments[0]] = str(denial.value)

    messages = {}
    certificates = Authority(cluster.data_dir / "certificates").issue("shop", [Grant("write", b"shop/")])
    async with open_router(cluster.endpoints, certificates=certificates, timeout_seconds=60) as router:
        await router.put("shop/first", b"")
        async with anyio.create_task_group() as tasks:
            for number in range(4):
                tasks.start_soon(denied, router.get, f"read/{number}")
                tasks.start_soon(denied, router.put, f"written/{number}", b"")
    assert [key for key, message in messages.items() if f"the key {key}" not in message] == []
