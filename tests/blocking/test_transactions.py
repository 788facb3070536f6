"""Every transaction API accepts keys of several shards. This also covers the async client, whose code runs here."""

import signal
from contextlib import nullcontext

import pytest

from shardraft import testing
from shardraft_router.blocking import DeadlineExceeded, InvalidArgument, Keep, LeaseLost, Put, open_router
from shardraft_router.core.transactions.runs import SNAPSHOT_AFTER_LOSSES
from tests.blocking.test_router import TimeLimit, handling, raise_time_limit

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


def test_a_snapshot_is_validated_if_the_function_also_reads_outside_it(router, rival):
    attempts = []

    def audit(transaction):
        inside = transaction.get_many(KEYS)
        attempts.append(None)
        if len(attempts) <= SNAPSHOT_AFTER_LOSSES + 1:
            rival.batch(fill(b"attempt %d" % len(attempts)))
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


def test_a_write_through_the_same_router_is_refused_in_the_function(router):
    router.put("beside/key", b"1", ttl_seconds=600)
    stored = router.read("beside/key")
    with router.lock("beside", ttl_seconds=600) as lease, router.register("beside me", b"") as registration:
        for write in (
            lambda: router.put("beside/key", b"2"),
            lambda: router.add("beside/key"),
            lambda: router.delete("beside/key"),
            lambda: router.put_many({"beside/key": b"2"}),
            lambda: router.delete_many(["beside/key"]),
            lambda: router.delete_prefix("beside/"),
            lambda: router.batch([Keep("beside/key", if_unchanged=stored), Put("beside/key", b"2")]),
            lambda: router.bucket("beside/").put("key", 2),
            lambda: lease.put("beside/key", b"2"),
            lambda: lease.transact(lambda inner: inner.delete("beside/key")),
            lambda: router.transact(lambda inner: inner.add("beside/key")),
            lambda: router.register("beside/key", b"2").start(),
            lambda: registration.update(b"2"),
        ):
            with pytest.raises(RuntimeError, match="Write through that transaction"):
                router.transact(lambda _, write=write: write())
    assert router.read("beside/key").revision == stored.revision
    assert router.transact(lambda transaction: transaction.bucket(router.bucket("beside/")).add("key")) == 2


def test_reads_locks_renewals_and_other_routers_are_allowed_in_the_function(router, rival):
    def function(transaction):
        with router.lock("inner", ttl_seconds=600):
            rival.put("allowed", b"1")
            rival.transact(lambda other: other.add("allowed"))
            router.keep("allowed", 600)
            router.batch([Keep("allowed", ttl_seconds=600)])
            transaction.put("seen", router.transact(lambda inner: inner.get("allowed")))

    router.transact(function)
    assert router.get("seen") == b"2"


@pytest.mark.parametrize("is_read", [False, True])
@pytest.mark.parametrize("held", range(len(KEYS)))
def test_a_put_that_meets_a_ttl_in_any_shard_writes_nothing(router, held, is_read):
    def sell(transaction, **options):
        if is_read:
            transaction.get_many(KEYS)
        for key in KEYS:
            transaction.put(key, b"sold", **options)

    router.batch(fill(b"free"))
    router.keep(KEYS[held], 600)
    with pytest.raises(TypeError, match=f"{KEYS[held]!r} expires.*keep_ttl=True.*keep_ttl=False.*ttl_seconds"):
        router.transact(sell)
    assert set(router.get_many(KEYS).values()) == {b"free"}
    router.transact(lambda transaction: sell(transaction, keep_ttl=False))
    assert (router.get(KEYS[held]), router.read(KEYS[held]).ttl_seconds) == (b"sold", None)


STEPS = {
    "put": lambda transaction: transaction.put("seat", 2),
    "keep": lambda transaction: transaction.put("seat", 2, keep_ttl=True),
    "remove": lambda transaction: transaction.put("seat", 2, keep_ttl=False),
    "set": lambda transaction: transaction.put("seat", 2, ttl_seconds=6000),
    "add": lambda transaction: transaction.add("seat"),
    "delete": lambda transaction: transaction.delete("seat"),
}
OUTCOMES = {
    "refused": ["put", "put put", "put add", "add put", "add add put add"],
    "kept": ["keep", "add", "keep put", "put keep", "add keep put"],
    "removed": ["remove", "remove put", "put remove", "delete put", "add delete put", "remove keep", "set remove"],
    "set": ["set", "set put", "put set", "set keep", "add set put"],
}


@pytest.mark.parametrize(("outcome", "steps"), [(name, each) for name in OUTCOMES for each in OUTCOMES[name]])
def test_some_put_or_delete_of_an_attempt_must_decide_about_a_ttl(router, outcome, steps):
    seats = router.bucket("seats/")
    seats.put("seat", 1, ttl_seconds=600)
    with pytest.raises(TypeError, match="keep_ttl") if outcome == "refused" else nullcontext():
        seats.transact(lambda transaction: [STEPS[step](transaction) for step in steps.split()])
    reading = seats.read("seat")
    ttl = "removed" if reading.ttl_seconds is None else "set" if reading.ttl_seconds > 600 else "kept"
    assert ("refused" if (reading.value, ttl) == (1, "kept") else ttl) == outcome


def test_a_put_cannot_both_set_and_keep_a_ttl(router):
    with pytest.raises(InvalidArgument, match="contradict"):
        router.transact(lambda transaction: transaction.put("both", b"", ttl_seconds=1, keep_ttl=True))


def test_a_put_that_meets_a_ttl_only_after_a_stale_read_runs_again(router, rival):
    def sell_unless_held(transaction):
        if transaction.get("{stale}holder") is not None:
            return "held"
        transaction.put("{stale}seat", b"sold")  # This fails before the condition on the holder is checked.
        transaction.put("{stale}holder", b"me")
        rival.batch([Put("{stale}holder", b"you"), Put("{stale}seat", b"held", ttl_seconds=600)])
        return "sold"

    assert router.transact(sell_unless_held) == "held"


def test_the_exception_of_a_signal_handler_ends_a_transaction_whose_reads_are_stale(router, rival):
    runs = []

    def function(transaction):
        runs.append(transaction.get_many(KEYS))
        if len(runs) == 1:
            rival.batch(fill(b"changed"))
            signal.raise_signal(signal.SIGUSR1)

    with handling(raise_time_limit), pytest.raises(TimeLimit):
        router.transact(function)
    assert len(runs) == 1


def test_a_signal_handler_may_write_while_it_interrupts_a_transaction(router):
    def function(transaction):
        transaction.get("interrupted")
        signal.raise_signal(signal.SIGUSR1)
        transaction.put("interrupted", b"1")

    with handling(lambda *_: router.put("worker", b"draining")):
        router.transact(function)
    assert router.get_many(["interrupted", "worker"]) == {b"interrupted": b"1", b"worker": b"draining"}
