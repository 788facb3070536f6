"""The blocking client against real hosts: calls, threads, signals and forks."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import socket
import subprocess
import sys
import textwrap
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from shardraft import testing
from shardraft.testing import BlockingCluster
from shardraft_router.blocking import (
    Conflict,
    DeadlineExceeded,
    HostUnreachable,
    InvalidArgument,
    Put,
    Router,
    StatusReply,
    Unavailable,
    open_router,
)
from shardraft_router.blocking.driver import BlockingDriver
from tests.blocking.conftest import paused
from tests.eventually import eventually


class TimeLimit(Exception):
    pass


def raise_time_limit() -> None:
    raise TimeLimit


@contextmanager
def handling(handle: Callable[[], object]) -> Iterator[None]:
    def handler(*_: object) -> None:
        handle()

    before = signal.signal(signal.SIGUSR1, handler)
    try:
        yield
        assert signal.getsignal(signal.SIGUSR1) is handler
    finally:
        signal.signal(signal.SIGUSR1, before)


def driver_of(router: Router) -> BlockingDriver:
    return router._find()[0]


def run_program(cluster: BlockingCluster, program: str, **environment: str) -> str:
    ran = subprocess.run(
        [sys.executable, "-W", "error::ResourceWarning", "-W", "ignore::DeprecationWarning", "-"],
        input=textwrap.dedent(program),
        env={**os.environ, "SHARDRAFT_ENDPOINT": cluster.endpoint, **environment},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert (ran.returncode, ran.stderr) == (0, "")
    return ran.stdout


def test_calls_work_without_await_and_without_a_thread(router: Router) -> None:
    threads = set(threading.enumerate())
    revision = router.put(b"{a}1", b"one")
    assert router.read(b"{a}1").revision == revision
    with pytest.raises(Conflict):
        router.put(b"{a}1", b"uno", if_absent=True)
    with pytest.raises(TypeError):
        router.put(b"key", "text")  # type: ignore[arg-type]
    router.batch([Put(b"{a}2", b"two"), Put(b"{a}3", b"")])
    assert router.delete(b"{a}2")
    assert list(router.scan(prefix=b"{a}")) == [(b"{a}1", b"one"), (b"{a}3", b"")]
    assert router.get_many(key for key, _ in router.scan(prefix=b"{a}")) == {b"{a}1": b"one", b"{a}3": b""}
    assert list(router.admin.addresses()) == [1]
    assert set(threading.enumerate()) <= threads


def test_requests_and_replies_may_be_larger_than_the_socket_buffers(router: Router) -> None:
    items = {b"large/%d" % number: os.urandom(1 << 20) for number in range(6)}
    router.put_many(items)
    assert router.get_many(items) == items


def test_the_blocking_router_works_inside_a_running_event_loop(router: Router) -> None:
    async def cell() -> int:
        return router.put(b"cell", b"1")

    assert asyncio.run(cell()) > 0


@pytest.mark.parametrize("in_flight_max", [2, 4096])
def test_threads_share_a_router(cluster: BlockingCluster, in_flight_max: int) -> None:
    with open_router(cluster.endpoints, in_flight_max=in_flight_max) as router, ThreadPoolExecutor(16) as pool:
        revisions = sorted(pool.map(lambda number: router.put(b"{t}%d" % number, b""), range(200)))
        assert revisions == list(range(revisions[0], revisions[0] + 200))
        assert driver_of(router).dispatcher.in_flight == 0


def test_calls_of_many_threads_are_batched(cluster: BlockingCluster, router: Router) -> None:
    def entries() -> int:
        return sum(shard.last_index for host in router.status() for shard in host.shards)

    before = entries()
    with ThreadPoolExecutor(40) as pool, paused(cluster):
        puts = [pool.submit(router.put, b"{together}%d" % number, b"") for number in range(40)]
        eventually(lambda: driver_of(router).dispatcher.in_flight == 40)
    assert all(put.result() for put in puts)
    assert entries() - before < 30


def test_another_thread_takes_over_when_the_polling_thread_is_interrupted(
    cluster: BlockingCluster, router: Router
) -> None:
    driver, main = driver_of(router), threading.get_ident()

    def follow() -> int:
        eventually(lambda: driver._polling)
        return router.put(b"follower", b"")

    def send_signal() -> None:
        eventually(lambda: driver._sleeping)
        signal.pthread_kill(main, signal.SIGUSR1)

    with ThreadPoolExecutor(2) as pool, handling(raise_time_limit), paused(cluster):
        follower, _ = pool.submit(follow), pool.submit(send_signal)
        with pytest.raises(TimeLimit):
            router.put(b"struck", b"")
    assert follower.result() > 0
    assert (driver_of(router), driver.dispatcher.in_flight) == (driver, 0)


@pytest.fixture
def no_garbage_collection() -> Iterator[None]:
    """Disable garbage collection, which may run finalizers of earlier tests. Python ignores exceptions in those."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("no_garbage_collection")
def test_a_signal_at_any_point_of_a_call_is_delivered_and_leaves_the_router_usable(router: Router) -> None:
    router.put(b"anywhere", b"")
    driver, left = driver_of(router), 0

    def trace(*_: object) -> None:
        nonlocal left
        left -= 1
        if left == 0:
            signal.raise_signal(signal.SIGUSR1)

    with handling(raise_time_limit):
        router.put(b"anywhere", b"")  # Frees the handler of an earlier test, which may also run a finalizer.
        for calls in range(1, 150):
            left, interrupted = calls, False
            try:
                sys.settrace(trace)
                router.put(b"anywhere", b"")
            except TimeLimit:
                interrupted = True
            finally:
                sys.settrace(None)
            assert interrupted == (left <= 0), "no signal is lost"
        assert router.put(b"anywhere", b"")
    assert (driver_of(router), driver.dispatcher.in_flight) == (driver, 0)


def test_a_signal_handler_may_use_the_router(router: Router, monkeypatch: pytest.MonkeyPatch) -> None:
    def pump() -> None:
        monkeypatch.undo()
        signal.raise_signal(signal.SIGUSR1)
        driver.pump()

    driver = driver_of(router)
    monkeypatch.setattr(driver, "pump", pump)
    with handling(lambda: router.put(b"handler", b"ran")):
        router.put(b"interrupted", b"")
    assert router.get(b"handler") == b"ran"


def test_an_exception_inside_the_core_replaces_the_driver(router: Router, monkeypatch: pytest.MonkeyPatch) -> None:
    broken = driver_of(router)
    monkeypatch.setattr(broken, "pump", raise_time_limit)
    with pytest.raises(TimeLimit):
        router.put(b"anew", b"")
    assert router.put(b"anew", b"")
    assert driver_of(router) is not broken


def test_closing_ends_the_calls_of_other_threads(cluster: BlockingCluster, router: Router) -> None:
    with ThreadPoolExecutor(3) as pool, paused(cluster):
        gets = [pool.submit(router.get, b"key") for _ in range(3)]
        eventually(lambda: driver_of(router).dispatcher.in_flight == 3)
        router.close()
        assert all(isinstance(get.exception(), Unavailable) for get in gets)
    with pytest.raises(RuntimeError, match="closed"):
        router.get(b"key")


@pytest.mark.slow
def test_the_router_follows_a_new_leader_and_reconnects_to_a_restarted_host() -> None:
    with testing.cluster() as cluster, open_router(cluster.endpoints, timeout_seconds=60) as router:
        revision = router.put(b"key", b"before")
        host = cluster.kill_leader(b"key")
        assert router.put(b"key", b"after") == revision + 1
        assert isinstance(router.status()[host - 1], HostUnreachable)
        cluster.restart(host)
        eventually(lambda: all(isinstance(answer, StatusReply) for answer in router.status()))


def test_a_slow_name_server_does_not_block_a_call_past_its_timeout(
    cluster: BlockingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers, real = threading.Event(), socket.getaddrinfo

    def look_up(host: str, port: int, **named: Any) -> Any:
        if named.get("flags"):
            return real(host, port, **named)
        answers.wait()
        return real("127.0.0.2", port, **named) + real("127.0.0.1", port, **named)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    with open_router(cluster.endpoint.replace("127.0.0.1", "late.test")) as router:
        with pytest.raises(DeadlineExceeded):
            router.get(b"absent", timeout_seconds=0.05)
        answers.set()
        assert router.get(b"absent") is None, "by the second address"


@pytest.mark.slow
def test_forked_children_get_their_own_sessions_even_while_threads_use_the_router(cluster: BlockingCluster) -> None:
    program = """
        import multiprocessing, threading
        from shardraft_router.blocking import Conflict, open_router

        router = open_router()
        router.put(b"{f}parent", b"")
        begun, done = router.scan(prefix=b"{f}"), threading.Event()

        def keep_busy():
            while not done.is_set():
                router.put(b"{f}parent", b"")

        def put(number):
            return router.put(b"{f}%d" % number, b"", if_absent=True)

        def go_on():
            return next(begun)

        threading.Thread(target=keep_busy).start()
        with multiprocessing.get_context("fork").Pool(3) as pool:
            done.set()
            pool.map(put, range(30), chunksize=1)
            for function, arguments in ((put, [0]), (go_on, [])):
                try:
                    pool.apply(function, arguments)
                except (Conflict, RuntimeError) as error:
                    print(type(error).__name__)
        print(len(list(begun)))
    """
    assert run_program(cluster, program).split() == ["Conflict", "RuntimeError", "31"]


@pytest.mark.slow
def test_both_clients_run_without_assertions_and_docstrings(cluster: BlockingCluster) -> None:
    program = """
        import sys
        from shardraft_router import blocking
        blocking.open_router().put(b"optimized", b"yes")
        print(__debug__, "anyio" in sys.modules)

        import asyncio
        from shardraft import open_router

        async def main():
            async with open_router() as router:
                print(await router.get(b"optimized"))

        asyncio.run(main())
    """
    assert run_program(cluster, program, PYTHONOPTIMIZE="2").split() == ["False", "False", "b'yes'"]


def test_endpoints_default_to_the_environment_and_then_to_the_dev_cluster(
    cluster: BlockingCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setenv("SHARDRAFT_ENDPOINT", "")
    with pytest.raises(InvalidArgument, match="start a local one with: shardraft dev"):
        open_router()
    (tmp_path / "shardraft").mkdir()
    (tmp_path / "shardraft" / "dev").symlink_to(cluster.data_dir)
    with open_router() as router:
        assert router.put(b"found", b"")
    monkeypatch.setenv("SHARDRAFT_ENDPOINT", "no-port")
    with pytest.raises(InvalidArgument, match="SHARDRAFT_ENDPOINT: "):
        open_router()
