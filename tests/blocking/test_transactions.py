"""Every transaction API accepts keys of several shards. This also covers the async client, whose code runs here."""

import pytest

from shardraft import testing
from shardraft_router.blocking import DeadlineExceeded, LeaseLost, Put, open_router
from shardraft_router.core.transactions.runs import SNAPSHOT_AFTER_LOSSES

KEYS = [b"%d/account" % number for number in range(8)]


@pytest.fixture(scope="module")
def cluster():
    with testing.cluster(hosts=1, shards=4) as started:
        yield started


def fill(value):
    return [Put(key, value) for key in KEYS]


def test_a_token_covers_a_batch_across_shards(cluster, router):
    assert len({router.admin.shard_of(key) for key in KEYS}) > 1
    revisions = router.batch(fill(b"1"))
    with open_router(cluster.endpoints, timeout_seconds=60) as other:
        policy = other.causal(router.causal().token)
        assert tuple(other.read(key, policy).revision for key in KEYS) == revisions


def test_a_bucket_needs_no_tag(router):
    bucket = router.bucket("bucket/")
    bucket.transact(
        lambda transaction: [
            transaction.put(name, transaction.get(name) or 1) for name in ("ann", "bob", "carol", "dave")
        ]
    )
    assert [bucket.get(name) for name in ("ann", "bob", "carol", "dave")] == [1] * 4


def test_a_lease_guards_keys_of_other_shards(router):
    def append(transaction):
        for key, value in transaction.get_many(KEYS).items():
            transaction.put(key, value + b"c")

    def use(lease):
        lease.batch(fill(b"a"))
        for key in KEYS:
            lease.put(key, router.get(key) + b"b")
        lease.transact(append)
        router.delete(lease.key)
        lease.batch(fill(b"late"))

    with pytest.raises(LeaseLost), router.lock("guard", ttl_seconds=600) as lease:
        use(lease)
    assert router.get_many(KEYS) == dict.fromkeys(KEYS, b"abc")


def test_a_snapshot_is_validated_if_the_function_also_reads_outside_it(router):
    attempts = []

    def audit(transaction):
        inside = transaction.get_many(KEYS)
        attempts.append(None)
        if len(attempts) <= SNAPSHOT_AFTER_LOSSES + 1:
            router.batch(fill(b"attempt %d" % len(attempts)))
        return inside == router.get_many(KEYS)

    assert router.transact(audit)


def test_a_function_whose_body_would_never_run_is_refused(router):
    def generator(transaction):
        yield transaction.put("key", "value")

    async def coroutine(transaction):
        transaction.put("key", "value")

    for function in (generator, coroutine):
        for target in (router, router.bucket("refused/")):
            with pytest.raises(TypeError, match="plain function"):
                target.transact(function)


def test_a_timeout_that_the_function_raises_keeps_its_context(router):
    def fail(transaction):
        try:
            raise KeyError("context")
        except KeyError:
            raise DeadlineExceeded("the program's own")  # noqa: B904

    with pytest.raises(DeadlineExceeded, match="own") as raised:
        router.transact(fail)
    assert isinstance(raised.value.__context__, KeyError)
    assert not raised.value.__suppress_context__
