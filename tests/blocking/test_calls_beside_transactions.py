"""Reads through the router in the function of a transaction, and the writes of finalizers that interrupt it."""

import gc
import threading
import weakref
from contextvars import ContextVar

import pytest

import shardraft
from shardraft import testing
from shardraft_router.blocking import Bounded, Delete, Put, Stale
from shardraft_router.core.transactions.runs import TransactionRun
from tests.arguments.surface import resolved
from tests.blocking.each_client import client as client
from tests.blocking.each_client import listed, on_each_client, transact
from tests.router.finalizers import Cycle
from tests.router.finalizers import no_automatic_collection as no_automatic_collection


@pytest.fixture(scope="module")
def cluster():
    with testing.cluster(hosts=1, shards=4) as started:
        yield started


async def read(accounts, *policy):
    return (await resolved(accounts.read("7", *policy))).value


async def get_many(accounts):
    return (await resolved(accounts.get_many(["6", "7"]))).get("7")


async def scan(accounts, **options):
    return dict(await listed(accounts.scan(**options))).get("7")


async def scan_page(accounts):
    return {item.key: item.value for item in (await resolved(accounts.scan_page())).items}.get("7")


READS = {
    "get": lambda accounts: resolved(accounts.get("7")),
    "read": read,
    "bounded read": lambda accounts: read(accounts, Bounded(0)),
    "get_many": get_many,
    "scan": scan,
    "unordered scan": lambda accounts: scan(accounts, ordered=False),
    "scan with a limit": lambda accounts: scan(accounts, limit=2),
    "reverse scan with a limit": lambda accounts: scan(accounts, limit=2, reverse=True),
    "scan_page": scan_page,
    "nested transaction": lambda accounts: transact(accounts, lambda inner: resolved(inner.get("7"))),
}


@pytest.mark.anyio
@on_each_client
async def test_a_deposit_that_reads_through_its_bucket_loses_no_update(client, rival):
    accounts = client.bucket("accounts/")
    rival.put_many({"accounts/5": b"0", "accounts/9": b"0"})

    async def deposit_beside_a_rival(read_balance):
        balances = []

        async def deposit(transaction):
            balances.append(await read_balance(accounts))
            if len(balances) == 1:
                rival.add("accounts/7", 50)
            transaction.put("7", (balances[-1] or 0) + 10)

        await transact(accounts, deposit)
        return balances

    for name, read_balance in READS.items():
        rival.delete("accounts/7")
        assert await deposit_beside_a_rival(read_balance) == [None, 50], name
        assert await deposit_beside_a_rival(read_balance) == [60, 110], name
        assert rival.get("accounts/7") == b"120"


def attempts_of(router, before, change, after):
    """Return how often a transaction runs if another client makes ``change`` in the middle of its first attempt."""
    attempts = []

    def function(transaction):
        attempts.append(before())
        if len(attempts) == 1:
            change()
        after(transaction)

    router.transact(function)
    return len(attempts)


@pytest.mark.parametrize(
    ("before", "attempts"),
    [
        (lambda router: router.get("jobs/2"), 2),
        (lambda router: list(router.scan(prefix="jobs/", keys_only=True)), 2),
        (lambda router: router.get("jobs/1"), 1),
        (lambda router: list(router.scan(prefix="jobs/", limit=1)), 1),
        (lambda router: list(router.scan(prefix="jobs/", limit=1, reverse=True)), 1),
        (lambda router: list(router.scan(prefix="jobs/", limit=1, ordered=False, end="jobs/2")), 1),
        (lambda router: list(router.scan(prefix="jobs/", limit=0)), 1),
        (lambda router: router.children("jobs/"), 1),
    ],
)
def test_only_keys_that_were_both_read_and_written_are_checked(router, rival, before, attempts):
    jobs = dict.fromkeys(["jobs/1", "jobs/2", "jobs/3"], b"")
    router.put_many(jobs)
    found = attempts_of(
        router, lambda: before(router), lambda: rival.put_many(jobs), lambda each: each.delete("jobs/2")
    )
    assert found == attempts


@pytest.mark.parametrize(("policy", "attempts"), [((), 2), ((Stale(),), 1)])
def test_a_later_read_of_the_transaction_replaces_only_a_read_of_a_replica(router, rival, policy, attempts):
    found = attempts_of(
        router, lambda: router.read("hits", *policy), lambda: rival.add("hits"), lambda each: each.add("hits")
    )
    assert found == attempts


def test_a_read_through_another_router_is_not_checked(router, rival):
    found = attempts_of(router, lambda: rival.get("copy"), lambda: rival.add("copy"), lambda each: each.delete("copy"))
    assert found == 1


def test_threads_that_read_through_a_local_store_lose_no_update(tmp_path):
    def increment(transaction):
        transaction.put("count", b"%d" % (int(store.get("count", default=0)) + 1))

    with shardraft.open_local(tmp_path / "store", timeout_seconds=60) as store:
        threads = [threading.Thread(target=lambda: [store.transact(increment) for _ in range(10)]) for _ in range(3)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert store.get("count") == b"30"


@pytest.mark.usefixtures("no_automatic_collection")
def test_a_finalizer_may_write_while_the_collector_interrupts_a_transaction(router):
    def function(transaction):
        gc.collect(0)
        transaction.put("collected", b"")

    router.put("scratch", b"")
    Cycle(lambda: router.delete("scratch"))
    Cycle(lambda: router.transact(lambda own: own.put("finalized", b"")))
    router.transact(function)
    assert list(router.get_many(["collected", "finalized", "scratch"])) == [b"collected", b"finalized"]


@pytest.mark.usefixtures("no_automatic_collection")
def test_a_collection_exempts_neither_another_thread_nor_a_finalizers_own_transaction(router):
    refusals = []

    def write_beside():
        with pytest.raises(RuntimeError, match="Write through that transaction") as raised:
            router.transact(lambda _: router.put("beside", b""))
        refusals.append(raised.value)

    def finalize():
        write_beside()
        thread = threading.Thread(target=write_beside)
        thread.start()
        thread.join()

    Cycle(finalize)
    gc.collect(0)
    assert (len(refusals), router.get("beside")) == (2, None)


@pytest.mark.usefixtures("no_automatic_collection")
def test_a_collection_during_the_function_does_not_keep_the_callers_context_alive(router):
    class Request:
        pass

    variable = ContextVar("request")
    token = variable.set(Request())
    request = weakref.ref(variable.get())
    router.transact(lambda _: gc.collect(0))
    variable.reset(token)
    assert request() is None


def test_a_generator_that_the_function_closes_may_not_write(router):
    def cleaning_up():
        try:
            yield
        finally:
            router.delete("scratch")

    def function(_):
        generator = cleaning_up()
        next(generator)
        generator.close()

    with pytest.raises(RuntimeError, match="Write through that transaction"):
        router.transact(function)


@pytest.mark.anyio
@on_each_client
async def test_an_empty_write_is_allowed_in_the_function(client):
    async def function(_):
        return await resolved(client.put_many({})), await resolved(client.delete_many([]))

    assert await transact(client, function) == ({}, 0)


@pytest.mark.replaces_code
def test_a_ttl_that_comes_and_goes_during_the_commit_is_not_refused(router, rival, monkeypatch):
    refuse = TransactionRun._refuse_unstated_ttl
    holds = [[Put("{show}hold", b""), Put("{show}seat", b"held", ttl_seconds=600)]]

    def release_and_refuse(run, key):
        rival.batch([Delete("{show}hold"), Delete("{show}seat")])
        return refuse(run, key)

    def sell_unless_held(transaction):
        if transaction.get("{show}hold") is None:
            transaction.put("{show}seat", b"sold")  # This fails before the condition on the hold is checked.
            transaction.delete("{show}hold")
        if holds:
            rival.batch(holds.pop())

    monkeypatch.setattr(TransactionRun, "_refuse_unstated_ttl", release_and_refuse)
    router.transact(sell_unless_held)
    assert router.get("{show}seat") == b"sold"


def test_a_ttl_that_stays_is_refused_although_the_function_has_read_only_other_keys(router):
    router.put("ticket", b"held", ttl_seconds=600)
    with pytest.raises(TypeError, match="'ticket' expires"):
        router.transact(lambda transaction: transaction.put("ticket", transaction.get("buyer", default=b"")))
    assert router.get("ticket") == b"held"
