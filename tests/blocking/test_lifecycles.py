"""Locks, registrations and routers of the blocking client across threads, finalizers and shutdown."""

import gc
import logging
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from shardraft_router.blocking import InvalidArgument, LeaseLost, LockHeld, Unavailable, open_router
from shardraft_router.lock import _ROUTERS_OF_HELD_LOCKS
from tests.blocking.test_router import driver_of, run_program
from tests.eventually import eventually

LONG = 600


def test_a_lock_is_acquired_in_one_thread_and_released_in_another(router):
    rival = router.lock("passed", wait_seconds=0, ttl_seconds=LONG)
    with ThreadPoolExecutor(1) as pool:
        lease = pool.submit(router.lock("passed", ttl_seconds=LONG).__enter__).result()
        with pytest.raises(LockHeld):
            rival.acquire()
        lease.__exit__(None, None, None)
        assert pool.submit(router.get, "absent").result() is None
        assert pool.submit(rival.acquire).result().fencing > lease.fencing
    rival.release()
    rival.release()
    assert router.contenders("passed") == []


@pytest.mark.parametrize("writes", [True, False])
def test_a_transaction_under_a_lease_retries_conflicts_but_never_outlives_the_lock(router, rival, writes, caplog):
    lease = router.lock("guard", ttl_seconds=LONG).acquire()
    router.put("{guard}/n", b"0")

    def append(transaction):
        value = transaction.get("{guard}/n")
        if value == b"0":
            rival.put("{guard}/n", b"1")
        transaction.put("{guard}/n", value + b"+")
        return value

    def late(transaction):
        rival.delete(lease.key)
        if writes:
            transaction.put("{guard}/n", b"late")

    assert lease.transact(append) == b"1"
    with pytest.raises(LeaseLost):
        lease.transact(late)
    assert router.get("{guard}/n") == b"1+"
    with pytest.raises(LeaseLost):
        lease.release()
    assert eventually(lambda: sum("{guard} is lost" in message for message in caplog.messages)) == 1


@pytest.mark.parametrize("step", ["pump", "_lock"])
def test_a_generator_that_is_collected_inside_a_call_cleans_up(router, monkeypatch, step):
    def rows():
        with router.lock("rows", ttl_seconds=LONG), router.register("row", b"", ttl_seconds=LONG), router.watch():
            yield

    def collect():
        if threading.current_thread() is threading.main_thread():
            generators.clear()
        original()

    generators, driver = [rows()], driver_of(router)
    next(generators[0])
    original = getattr(driver, step)
    monkeypatch.setattr(driver, step, collect)
    eventually(lambda: not router.contenders("rows") and router.get("row") is None)
    eventually(lambda: driver._background is None)
    assert driver_of(router) is driver


def test_a_dropped_lease_is_renewed_until_it_is_lost(router, caplog):
    key = router.lock("dropped", ttl_seconds=LONG).acquire().key
    gc.collect()
    eventually(lambda: "dropped without release" in caplog.text)
    driver = driver_of(router)
    (claim,) = driver.core.locks.claims
    assert not claim.is_ended
    router.delete(key)
    driver.call(claim.key_is_gone)
    eventually(lambda: not driver.core.locks.claims)
    assert "is lost" in caplog.text
    assert claim not in _ROUTERS_OF_HELD_LOCKS


@pytest.mark.slow
def test_a_lock_outlasts_its_ttl_although_its_lease_and_router_are_dropped(cluster, router):
    key = open_router(cluster.endpoints).lock("single", ttl_seconds=5).acquire().key
    gc.collect()
    with pytest.raises(LockHeld):
        router.lock("single", wait_seconds=7).acquire()
    router.delete(key)
    eventually(lambda: all(claim.key != key for claim in list(_ROUTERS_OF_HELD_LOCKS)))


def test_a_thread_cannot_wait_for_a_lock_inside_its_block_but_can_hand_it_over(router):
    with router.lock("own", ttl_seconds=LONG):
        for _ in range(2):
            with pytest.raises(RuntimeError, match=r"wait for itself.*acquire"):
                router.lock("own").acquire()
        with pytest.raises(LockHeld):
            router.lock("own", wait_seconds=0).acquire()
    handed = router.lock("own", ttl_seconds=LONG).acquire()

    def release_to_waiter():
        eventually(lambda: len(router.contenders("own")) == 2)
        handed.release()

    worker = threading.Thread(target=release_to_waiter)
    worker.start()
    with router.lock("own", ttl_seconds=LONG):
        worker.join()


@pytest.mark.slow
def test_locks_work_while_the_interpreter_exits(cluster, router):
    program = """
        import atexit, threading
        from shardraft_router.blocking import open_router

        def refuse(_):
            raise RuntimeError("can't create new thread at interpreter shutdown")

        @atexit.register
        def deregister():
            threading.Thread.start = refuse  # As in Python 3.12.
            with open_router() as late, late.lock("exit", ttl_seconds=600):
                print("ran")

        router = open_router()
        atexit.register(router.lock("exit", ttl_seconds=600).acquire().release)
    """
    assert run_program(cluster, program) == "ran\n"
    assert router.contenders("exit") == []


def test_closing_removes_waiters_and_registrations_but_not_holders(cluster, router):
    with ThreadPoolExecutor(1) as pool, open_router(cluster.endpoints) as closing:
        holder = closing.lock("closing", ttl_seconds=LONG).acquire()
        closing.register("closing/me", b"", ttl_seconds=LONG).start()
        waiter = pool.submit(closing.lock("closing", ttl_seconds=LONG).acquire)
        eventually(lambda: len(router.contenders("closing")) == 2)
    assert isinstance(waiter.exception(), Unavailable)
    assert [each.fencing for each in router.contenders("closing")] == [holder.fencing]
    assert router.get("closing/me") is None


def test_watches_locks_and_registrations_share_one_thread(router):
    before = set(threading.enumerate())
    with ExitStack() as stack:
        watches = [stack.enter_context(router.watch(key=f"shared/{number}")) for number in range(20)]
        stack.enter_context(router.lock("shared", ttl_seconds=LONG))
        watches[0].close()
        stack.enter_context(router.register("shared/19", b"up", ttl_seconds=LONG))
        assert eventually(watches[19].take)[0].value == b"up"
        assert len(set(threading.enumerate()) - before) == 1
    eventually(lambda: set(threading.enumerate()) <= before)


def test_a_registration_is_renewed_and_restored_but_yields_to_another_writer(cluster, router):
    with pytest.raises(InvalidArgument, match="at least"):
        router.register("service", b"", ttl_seconds=0.099)
    with open_router(cluster.endpoints) as idle, idle.register("service", b"me", ttl_seconds=0.6) as registration:
        renewal = registration._find()[1]._renewal
        first_us = renewal.until_us
        eventually(lambda: renewal.until_us > first_us and registration.is_registered)
        router.delete("service")
        eventually(lambda: router.get("service") == b"me")
        router.put("service", b"successor")
        eventually(lambda: not registration.is_registered)
    assert router.get("service") == b"successor"


def test_a_registration_recognizes_its_own_write_after_a_lost_reply(router):
    def lose_reply():
        renewal.revision, renewal._sent_us = 0, renewal._sent_us - LONG * 1_000_000
        renewal.put_failed(b"me", "unknown")

    with router.register("unsure", b"me", ttl_seconds=LONG) as registration:
        driver, renewal = driver_of(router), registration._find()[1]._renewal
        first_us = renewal.until_us
        driver.call_soon(lose_reply)
        eventually(lambda: router.get("unsure") and renewal.until_us > first_us)
    assert router.get("unsure") is None


def test_an_outage_and_the_reconnection_are_each_logged_once(cluster, router, caplog):
    caplog.set_level(logging.INFO, "shardraft_router")
    router.get("key")
    cluster.kill(1)
    with pytest.raises(Unavailable):
        router.get("key", timeout_seconds=0.2)
    cluster.restart(1)
    router.get("key")
    eventually(lambda: len(caplog.records) >= 2)  # The background thread may still be logging.
    outage, recovery = caplog.records
    assert (outage.levelname, recovery.levelname) == ("WARNING", "INFO")
    assert outage.message.startswith(f"{cluster.endpoint} is unreachable")
    assert recovery.message.startswith(f"reconnected to {cluster.endpoint}")


USER_TESTS = """
import asyncio, os, pytest, shardraft_router
from shardraft_router import blocking

router, async_router = blocking.open_router(), shardraft_router.open_router()
explicit, policy = blocking.open_router(os.environ["SHARDRAFT_ENDPOINT"]), router.causal()
runner = asyncio.Runner()
entered = runner.run(shardraft_router.open_router().__aenter__())
del os.environ["SHARDRAFT_ENDPOINT"]
without_cluster = blocking.open_router()

def seen():
    return {router.read("order", policy).value, runner.run(async_router.get("order")), runner.run(entered.get("order"))}

def try_to_delete():
    for delete in (router.delete, lambda key: runner.run(entered.delete(key))):
        with pytest.raises(blocking.InvalidArgument, match="scoped fixture .* runs outside shardraft_cluster"):
            delete("order")
    assert explicit.get("order") == b"real"

@pytest.fixture(scope="session", autouse=True)
def add_session_finalizer(request):
    try_to_delete()
    yield request.addfinalizer
    try_to_delete()
    runner.close()

@pytest.fixture(scope="module")
def module_router():
    try_to_delete()
    return runner.run(shardraft_router.open_router().__aenter__())

@pytest.fixture(scope="module")
def only_for_the_real_cluster():
    assert seen() == {b"real"}

def test_before(only_for_the_real_cluster):
    assert seen() == {b"real"}

@pytest.fixture(autouse=True)
def clean_up(request, monkeypatch):
    if request.node.name == "test_with_fixture":
        router.delete("order")
        request.addfinalizer(lambda: router.delete("order"))
        monkeypatch.delenv("SHARDRAFT_ENDPOINT", raising=False)

class TestOverride:
    @pytest.fixture
    def shardraft_cluster(self):
        pass

    def test_own_fixture_moves_nothing(self, shardraft_cluster):
        assert seen() == {b"real"}

@pytest.mark.shardraft(hosts=1, shards=1)
def test_with_fixture(shardraft_cluster, module_router, add_session_finalizer):
    add_session_finalizer(try_to_delete)
    assert runner.run(module_router.get("order")) is None
    assert os.environ["SHARDRAFT_ENDPOINT"] == shardraft_cluster.endpoint
    without_cluster.put("order", b"test")
    assert (seen(), explicit.get("order")) == ({b"test"}, b"real")

def test_after():
    assert seen() == {b"real"}
    with pytest.raises(blocking.InvalidArgument, match="which cluster"):
        without_cluster.get("order")
"""


@pytest.mark.slow
def test_the_fixture_redirects_routers_without_endpoints_and_then_restores_them(cluster, router, tmp_path):
    router.put("order", b"real")
    (tmp_path / "test_user.py").write_text(USER_TESTS)
    environment = {**os.environ, "SHARDRAFT_ENDPOINT": cluster.endpoint, "XDG_DATA_HOME": str(tmp_path)}
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    command = [sys.executable, "-m", "pytest", "-q", "-p", "shardraft.testing.fixtures"]
    ran = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert (ran.returncode, "4 passed" in ran.stdout) == (0, True), ran.stdout + ran.stderr
