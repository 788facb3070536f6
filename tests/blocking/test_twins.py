"""The async and blocking clients have the same API, and watches and leases work without an event loop."""

from __future__ import annotations

import inspect
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import shardraft_router
from shardraft.testing import BlockingCluster
from shardraft_router import blocking
from shardraft_router.blocking import Bounded, LeaseLost, LockHeld, Router, Transaction
from tests.blocking.conftest import paused
from tests.blocking.test_router import TimeLimit, driver_of, handling, raise_time_limit, run_program
from tests.eventually import eventually

RENAMED = {
    "aclose": "close",
    "__aenter__": "__enter__",
    "__aexit__": "__exit__",
    "__aiter__": "__iter__",
    "__anext__": "__next__",
}


def parameters_of(function: object) -> list[tuple[object, ...]] | None:
    if not inspect.isfunction(function):
        return None
    return [(each.name, each.kind, each.default) for each in inspect.signature(function).parameters.values()]


def test_both_clients_have_the_same_names_and_arguments() -> None:
    """If this fails for a new method, add a line for it to ``blocking/twins.py``."""
    for name in shardraft_router.__all__:
        original, twin = getattr(shardraft_router, name), getattr(blocking, name)
        assert parameters_of(twin) == parameters_of(original), name
        for member in dir(original) if inspect.isclass(original) else ():
            if member in RENAMED:
                assert hasattr(twin, RENAMED[member]), (name, member)
            elif not member.startswith("_"):
                assert not inspect.iscoroutinefunction(getattr(twin, member)), (name, member)
                assert parameters_of(getattr(twin, member)) == parameters_of(getattr(original, member)), (name, member)


def test_policies_and_expiry(router: Router) -> None:
    revision = router.put(b"{p}key", b"value", ttl_seconds=600)
    for policy in (Bounded(0), router.causal(), router.causal(router.causal().token)):
        assert router.read(b"{p}key", policy).revision == revision
    (item,) = router.scan(prefix=b"{p}").items()
    assert 0 < item.ttl_seconds <= 600
    router.keep(b"{p}key", ttl_seconds=0.01)
    eventually(lambda: router.get(b"{p}key") is None)


def test_threads_increment_counters_with_add_with_transactions_and_under_a_lock(router: Router) -> None:
    def increment(transaction: Transaction) -> None:
        router.get(b"the router may be used in here")
        transaction.put(b"transacted", b"%d" % (int(transaction.get(b"transacted") or 0) + 1))

    def count(_: int) -> None:
        router.add(b"added")
        router.transact(increment)
        with router.lock(b"count", ttl_seconds=60) as lease:
            lease.put(b"{count}", b"%d" % (int(router.get(b"{count}") or 0) + 1))

    threads = set(threading.enumerate())
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(count, range(12)))
    assert [router.get(key) for key in (b"added", b"transacted", b"{count}")] == [b"12"] * 3
    eventually(lambda: set(threading.enumerate()) <= threads)


def test_a_watch_receives_changes_in_the_background_and_another_thread_can_close_it(router: Router) -> None:
    router.put(b"watched/1", b"")
    threads = set(threading.enumerate())
    with ThreadPoolExecutor(1) as pool, router.follow(prefix=b"watched/") as changes:
        assert [change.key for change in changes.take()] == [b"watched/1"]
        token = changes.token
        router.put(b"watched/2", b"")
        assert [change.key for change in eventually(changes.take)] == [b"watched/2"]
        assert changes.next(0.01) is None
        rest = pool.submit(list, changes)
    assert rest.result() == []
    with router.watch(prefix=b"watched/", token=token) as changes:
        assert next(changes).key == b"watched/2"
    eventually(lambda: set(threading.enumerate()) <= threads)


@pytest.mark.slow
def test_a_lease_is_renewed_while_the_body_makes_no_call_and_lost_without_a_host(
    cluster: BlockingCluster, router: Router
) -> None:
    seen = []

    def lead() -> None:
        with router.election(b"renewed", name=b"me", ttl_seconds=4) as term:
            claim = term._find()[1]._claim
            first_us = claim.until_us
            eventually(lambda: claim.until_us > first_us)
            with paused(cluster):
                eventually(lambda: term.seconds_left == 0)
            for call in (term.check, lambda: router.get(b"key")):
                with pytest.raises(LeaseLost):
                    call()
            seen.append("all")

    with pytest.raises(LeaseLost):
        lead()
    assert seen


def test_a_signal_while_entering_a_lock_releases_it(router: Router, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(driver_of(router), "run_until", lambda *_: signal.raise_signal(signal.SIGUSR1))
    with handling(raise_time_limit), pytest.raises(TimeLimit), router.lock(b"struck", ttl_seconds=600):
        pass
    eventually(lambda: router.contenders(b"struck") == [])


def test_acquiring_a_held_lock_without_waiting_raises_lock_held(router: Router) -> None:
    with router.lock(b"held", ttl_seconds=60), pytest.raises(LockHeld), router.lock(b"held", wait_seconds=0):
        pass


@pytest.mark.slow
def test_a_forked_child_does_not_inherit_a_lease_but_can_use_a_causal_policy(cluster: BlockingCluster) -> None:
    program = """
        import os, sys
        from shardraft_router.blocking import LeaseLost, open_router

        router = open_router()
        policy = router.causal()
        with router.lock(b"forked", ttl_seconds=60) as lease:
            if os.fork() == 0:
                try:
                    lease.check()
                except LeaseLost:
                    before = policy.token
                    router.put(b"child", b"wrote")
                    print(policy.token != before, router.read(b"child", policy).value)
                sys.exit()
            os.wait()
            lease.put(b"{forked}", b"still held")
    """
    assert run_program(cluster, program) == "True b'wrote'\n"
