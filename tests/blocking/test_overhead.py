"""The optimizations of the blocking client do not change its visible behaviour."""

import faulthandler
import signal
import threading
import time

import shardraft
from tests.blocking.test_router import driver_of
from tests.eventually import eventually


def test_a_signal_handler_written_in_c_survives_calls(router, tmp_path):
    seen = []
    former = signal.signal(signal.SIGUSR2, lambda *_: seen.append(True))
    router.get(b"absent")
    with open(tmp_path / "stack", "w") as file:
        faulthandler.register(signal.SIGUSR2, file, chain=True)
        try:
            router.get(b"absent")
            signal.raise_signal(signal.SIGUSR2)
        finally:
            faulthandler.unregister(signal.SIGUSR2)
            signal.signal(signal.SIGUSR2, former)
    assert seen
    assert "most recent call first" in (tmp_path / "stack").read_text()


def test_a_local_store_has_a_fast_path_exactly_if_it_is_compiled(tmp_path):
    with shardraft.open_local(tmp_path / "store", timeout_seconds=60) as store:
        counters = store.bucket("counters/")
        assert [counters.add("visits") for _ in range(30)] == list(range(1, 31))
        fast_path = driver_of(store).fast_path
        if shardraft.build() == "compiled":
            # A new store's feature level, or a takeover by another thread, can keep the first calls off the fast path.
            eventually(lambda: counters.add("visits") and fast_path.calls_completed)
        else:
            assert fast_path.calls_completed == 0


def test_short_locks_start_at_most_one_thread_per_second(router):
    before, threads, began = set(threading.enumerate()), set(), time.monotonic()
    for _ in range(20):
        with router.lock(b"short", ttl_seconds=600):
            threads.update(threading.enumerate())
    assert len(threads - before) <= 1 + time.monotonic() - began


def test_a_lock_is_renewed_while_its_body_makes_no_call(router):
    with router.lock(b"outer", ttl_seconds=600), router.lock(b"inner", ttl_seconds=2.7) as lease:
        claim = lease._find()[1]._claim
        until_us = claim.until_us
        eventually(lambda: claim.until_us > until_us)
