"""Routers that a program never closes release their sessions, sockets and threads.

See docs/python/blocking.md.
"""

import asyncio
import copy
import gc
import os
import pickle
import subprocess
import sys
import textwrap
import threading
import weakref
from contextlib import suppress

import anyio
import attrs
import pytest

import shardraft
import shardraft_router
from shardraft import testing
from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.types import NEVER_US
from shardraft_router.blocking import Conflict, Stale, command, open_router
from shardraft_router.core import RouterLimits
from shardraft_router.runtime.replica_cache import CacheFile
from tests.blocking.test_router import driver_of
from tests.eventually import eventually, eventually_async
from tests.rules import ROOT

LONG = 600
PATIENT = RouterLimits(close_ms_max=30_000)
"""Limits with which a busy machine cannot make a closing router give up."""


def sessions(router):
    return sum(shard.sessions for shard in router.status()[0].shards)


def descriptors():
    return set(os.listdir("/dev/fd"))


def recipe(number):
    section = (ROOT / "docs/python/blocking.md").read_text().split("## Short-lived programs")[1]
    return section.split("```python\n")[number].split("```")[0]


@pytest.fixture
def released(router):
    """Returns a check that the test has left no session, descriptor or thread. ``router`` may be used to read."""

    def check():
        gc.collect()
        return sessions(router) <= before and len(descriptors()) <= files and set(threading.enumerate()) <= threads

    for _ in range(3):
        router.get("warm")  # Once it is connected, a compiled router opens a descriptor for its fast path.
    gc.collect()
    before, files, threads = sessions(router), len(descriptors()), set(threading.enumerate())
    return check


@pytest.fixture
def run_script(cluster, router, released, tmp_path):
    """Runs a script that must end silently, and must release the sessions in which it added ``count`` to a key."""

    def run(script, count=1):
        path = tmp_path / "script.py"
        path.write_text(f"KEY = {tmp_path.name!r}\n{textwrap.dedent(script)}")
        environment = {**os.environ, "SHARDRAFT_ENDPOINT": cluster.endpoint}
        ran = subprocess.run(
            [sys.executable, path], cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
        )
        assert (ran.returncode, ran.stderr) == (0, "")
        eventually(lambda: router.get(tmp_path.name) == b"%d" % count)  # The script may not have awaited its reply.
        eventually(released)

    return run


# Processes.

WORKERS = """
import asyncio, multiprocessing, threading, shardraft_router
from concurrent.futures import ProcessPoolExecutor
from shardraft_router import blocking

router, async_router = blocking.open_router(), shardraft_router.open_router()
router.put("imported", b"")
kept = []

def job():
    router.add(KEY)
    kept.append(router.open_replica("flags/").open())
    asyncio.new_event_loop().run_until_complete(async_router.add(KEY))

def leave_a_thread():
    threading.Thread(target=lambda: (threading.main_thread().join(), router.add(KEY))).start()

if __name__ == "__main__":
    context = multiprocessing.get_context({method!r})
    process = context.Process(target=leave_a_thread)
    process.start()
    with ProcessPoolExecutor(1, context) as executor:
        executor.submit(job).result()
    process.join()
"""


@pytest.mark.parametrize(
    "method", ["fork", *(pytest.param(each, marks=pytest.mark.slow) for each in ("forkserver", "spawn"))]
)
def test_the_children_of_multiprocessing_end_their_sessions(run_script, method):
    run_script(WORKERS.format(method=method), 3)


def test_an_exit_ends_the_sessions_of_busy_routers_and_of_late_exit_handlers(run_script, cluster, tmp_path):
    run_script(
        """
        import asyncio, atexit, threading
        atexit.register(lambda: (flags.get("exit/flag"), router.add(KEY), idle.add(KEY)))
        import shardraft_router
        from shardraft_router.blocking import Stale, open_router

        router, idle, async_router = open_router(), open_router(), shardraft_router.open_router()
        idle.add(KEY)
        flags = router.open_replica("exit/", Stale(), cache_file="flags").open()
        for value in (b"first", b"last"):
            seen = flags.version
            router.put("exit/flag", value)
            flags.wait_for_change(seen)
        loop = asyncio.new_event_loop()
        threading.Thread(target=loop.run_forever, daemon=True).start()
        asyncio.run_coroutine_threadsafe(async_router.add(KEY), loop).result()
        asyncio.new_event_loop().run_until_complete(async_router.add(KEY))
        """,
        5,
    )
    assert cached(cluster, tmp_path / "flags", b"exit/") == {b"exit/flag": b"last"}


def test_the_manuals_recipe_for_os_exit(run_script):
    run_script(recipe(1).replace('"jobs/done"', "KEY"))


# Dropped objects.


class Counter:
    count = 0

    @command
    def add(self):
        self.count += 1


def cached(cluster, path, prefix):
    return CacheFile(path, prefix, tuple(cluster.endpoints)).load(1 << 20).values


OPENERS = {
    "replica": lambda router: router.bucket("flags/").open_replica(Stale()).open(),
    "watch": lambda router: router.bucket("flags/").watch().__enter__(),
    "machine": lambda router: router.machine("dropped", Counter).open(),
}


@pytest.mark.parametrize("kind", OPENERS)
@pytest.mark.parametrize("in_cycle", [False, True])
def test_a_dropped_object_is_closed_and_then_its_dropped_router(cluster, released, kind, in_cycle):
    dropped = open_router(cluster.endpoints)
    dropped.put("key", b"")
    held = [OPENERS[kind](dropped)]
    if in_cycle:
        held.append(held)
    del dropped, held
    eventually(released)


def test_the_finalizers_of_a_cycle_see_that_its_router_is_gone(cluster):
    cycle, seen = [open_router(cluster.endpoints)], []
    cycle.append(cycle)
    owner = driver_of(cycle[0]).owner
    weakref.finalize(owner(), lambda: seen.append(owner()))
    del cycle
    gc.collect()
    assert seen == [None]


def test_a_dropped_replica_saves_its_cache_file_and_leaves_its_router_usable(cluster, router, tmp_path):
    replica = router.open_replica("saved/", Stale(), cache_file=tmp_path / "cache").open()
    for value in (b"first", b"last"):
        seen = replica.version
        router.put("saved/key", value)
        replica.wait_for_change(seen)
    driver = driver_of(router)
    del replica
    eventually(lambda: driver._background is None)
    assert cached(cluster, tmp_path / "cache", b"saved/") == {b"saved/key": b"last"}
    assert driver_of(router) is driver


def test_a_router_that_is_collected_inside_another_routers_call_ends_its_session(
    cluster, router, released, monkeypatch
):
    routers, driver = [open_router(cluster.endpoints)], driver_of(router)
    routers[0].put("key", b"")
    pump = driver.pump
    monkeypatch.setattr(driver, "pump", lambda: (routers.clear(), pump()))
    eventually(released)


@pytest.mark.slow
def test_objects_that_outlive_the_modules_end_silently(run_script):
    run_script("""
        import asyncio, os, sys
        import shardraft_router
        from shardraft_router import blocking

        async def main():
            router = shardraft_router.open_router()
            await router.get(KEY)
            return router, await router.open_replica(KEY).open()

        def objects():
            router = blocking.open_router()
            router.add(KEY, 1)
            opened = router.lock(KEY).__enter__(), router.watch(key=KEY).__enter__(), router.open_replica(KEY).open()
            return opened, asyncio.run(main())

        # Python clears the modules that are still referred to, and finalizes these objects after that.
        os.objects, sys.all_modules = objects(), dict(sys.modules)
    """)


@pytest.mark.slow
def test_a_dropped_local_store_ends_its_session(tmp_path):
    with shardraft.open_local(tmp_path) as store:
        dropped = shardraft.open_local(tmp_path)
        dropped.put("key", b"")
        with_session, host = sessions(store), dropped.host
        del dropped
        assert sessions(store) == with_session - 1
        host.close()


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_dropped_async_router_serves_its_objects_and_closes_after_the_last(cluster, router, backend):
    async def main():
        dropped = shardraft_router.open_router(cluster.endpoints)
        await dropped.put("async/key", b"old")
        driver, with_session = dropped._driver, sessions(router)
        replica, machine = await dropped.open_replica("async/").open(), await dropped.machine("async", Counter).open()
        watch, lease = await dropped.watch(key="async/key").__aenter__(), dropped.lock("async")
        opened = replica._local, machine._local
        del dropped, replica, machine
        await eventually_async(lambda: holds(all(each.is_closed for each in opened)))
        async with lease:
            await lease.put("{async}", b"")
        watcher = watch._watcher
        del watch
        await eventually_async(lambda: holds(watcher.is_ended))
        assert not driver.is_closing
        del lease
        await eventually_async(lambda: holds(driver.dispatcher.closed and not driver.sockets))
        await eventually_async(lambda: holds(sessions(router) < with_session))  # The replies were not awaited.

    async def holds(condition):
        return condition

    anyio.run(main, backend=backend)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_loop_may_end_at_any_point_while_its_dropped_router_closes(cluster, released, backend):
    async def main(passes):
        await shardraft_router.open_router(cluster.endpoints).put("key", b"")
        for _ in range(passes):
            await anyio.lowlevel.checkpoint()

    for passes in range(8):
        anyio.run(main, passes, backend=backend)
    eventually(released)


# Event loops.


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_loop_that_ends_with_a_registration_ends_its_session(cluster, released, backend):
    shared = shardraft_router.open_router(cluster.endpoints)
    shared._drivers.settings = attrs.evolve(shared._drivers.settings, limits=PATIENT)

    async def main():
        await shared.register("loop/me", b"", ttl_seconds=LONG).start()

    anyio.run(main, backend=backend)
    eventually(released)


@pytest.mark.parametrize("closes", [False, True])
def test_a_cancelled_write_does_not_keep_its_session_open(cluster, released, closes):
    shared = shardraft_router.open_router(cluster.endpoints)
    shared._drivers.settings = attrs.evolve(shared._drivers.settings, limits=PATIENT)

    async def main():
        await shared.put("key", b"")
        task = asyncio.create_task(shared.put("key", b""))
        while not shared._core.has_unanswered_writes():
            await anyio.lowlevel.checkpoint()
        task.cancel()
        if closes:
            await asyncio.wait([task])
            await shared.aclose()

    asyncio.run(main())
    eventually(released)


def test_a_loop_that_is_closed_by_hand_releases_everything_and_runs_no_other_code(cluster, released, caplog):
    shared, steps = shardraft_router.open_router(cluster.endpoints), []

    async def close_inside_another_loop(loop):
        loop.close()

    for close in (lambda loop: loop.close(), lambda loop: asyncio.run(close_inside_another_loop(loop))):
        loop = asyncio.new_event_loop()
        loop.run_until_complete(shared.put("key", b""))
        (task,) = [each for each in asyncio.all_tasks(loop) if each.get_name() == "shardraft_router"]
        loop.call_soon(steps.append, "callback")
        loop.call_later(0, steps.append, "timer")
        close(loop)
        assert (loop.is_closed(), task.done(), steps) == (True, True, [])
    eventually(released)
    assert caplog.messages == []


@pytest.mark.parametrize("while_running", [False, True])
def test_a_dropped_router_leaves_nothing_in_a_loop_that_stays_open(cluster, router, while_running):
    async def main():
        routers.append(shardraft_router.open_router(cluster.endpoints))
        await routers[0].put("key", b"")
        if while_running:
            routers.clear()

    routers, steps, loop = [], [], asyncio.new_event_loop()
    gc.collect()
    before, files = sessions(router), len(descriptors())
    loop.run_until_complete(main())
    loop.call_soon(steps.append, "callback")
    routers.clear()
    assert (asyncio.all_tasks(loop), steps) == (set(), [])
    eventually(lambda: sessions(router) <= before and len(descriptors()) <= files)
    loop.run_until_complete(anyio.lowlevel.checkpoint())
    loop.close()
    assert steps == ["callback"]


def test_a_loop_whose_close_method_was_taken_early_is_released_by_the_next_loop(run_script):
    run_script(
        """
        import asyncio, os, shardraft_router

        router, counts = shardraft_router.open_router(), set()
        for _ in range(3):
            loop = asyncio.new_event_loop()
            close = loop.close
            loop.run_until_complete(router.add(KEY))
            close()
            counts.add(len(os.listdir("/dev/fd")))
        assert len(counts) == 1, counts
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # At exit, asyncio reports the tasks that it has abandoned.
        """,
        3,
    )


def test_a_forked_child_that_closes_an_inherited_loop_leaves_the_parents_session(run_script):
    run_script(
        """
        import asyncio, os, selectors, shardraft_router

        router, loop = shardraft_router.open_router(), asyncio.SelectorEventLoop(selectors.PollSelector())
        loop.run_until_complete(router.add(KEY))
        if not os.fork():
            loop.close()
            shardraft_router.prepare_exit()
            os._exit(0)
        os.wait()
        async def again():
            await router.add(KEY)
            assert router.writes_retried == 0
        loop.run_until_complete(again())
        loop.close()
        """,
        2,
    )


# Unanswered writes.

UNANSWERED = """
import asyncio, gc, multiprocessing, os, signal, anyio, attrs, shardraft_router
from shardraft.errors import DeadlineExceeded
from shardraft_router import blocking
from shardraft_router.core import RouterLimits

def keep_connections(owner):
    owner.settings = attrs.evolve(owner.settings, limits=RouterLimits(silence_ms_max=30_000, unanswered_ms_max=30_000))

async def start_write():
    global task
    await (router.put("opens", b"") if {is_open} else router.get("connects"))
    os.kill({pid}, signal.SIGSTOP)
    task = asyncio.create_task(router.add(KEY))
    while not router._core.has_unanswered_writes():
        await asyncio.sleep(0)

async def cancel_write():
    await (router.put("opens", b"") if {is_open} else router.get("connects"))
    os.kill({pid}, signal.SIGSTOP)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(router.add, KEY)
        while not router._core.has_unanswered_writes():
            await anyio.lowlevel.checkpoint()
        tasks.cancel_scope.cancel()

async def cancel_write_and_close():
    await cancel_write()
    await router.aclose()

def time_out():
    global router
    router = blocking.open_router()
    keep_connections(router._opened)
    router.put("opens", b"") if {is_open} else router.get("connects")
    os.kill({pid}, signal.SIGSTOP)
    try:
        router.add(KEY, timeout_seconds=0.5)
    except DeadlineExceeded:
        pass

router, loop = shardraft_router.open_router(), {new_loop}
keep_connections(router._drivers)
loop.set_exception_handler(lambda *_: None)  # asyncio reports the program's pending task.
try:
    {ending}
finally:
    os.kill({pid}, signal.SIGCONT)
os._exit(0)
"""
"""Ends a router while its host is suspended. ``os._exit`` keeps the exit hooks from making up for that ending."""

ENDINGS = {
    "closed loop": "loop.run_until_complete(start_write()); loop.close()",
    "stopped loop": "loop.run_until_complete(start_write()); shardraft_router.prepare_exit()",
    "asyncio": "asyncio.run(start_write())",
    "trio": "anyio.run(cancel_write, backend='trio')",
    "aclose": "asyncio.run(cancel_write_and_close())",
    "dropped async router": "loop.run_until_complete(cancel_write()); del router; gc.collect()",
    "dropped blocking router": "time_out(); del router; gc.collect()",
    "child": "child = multiprocessing.get_context('fork').Process(target=time_out); child.start(); child.join()",
}


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("is_open", [pytest.param(True, marks=pytest.mark.slow), False])
def test_an_unanswered_write_does_not_keep_its_session_open(cluster, run_script, ending, is_open):
    new_loop = "asyncio.new_event_loop()"
    run_script(UNANSWERED.format(pid=cluster.pids[1], new_loop=new_loop, ending=ENDINGS[ending], is_open=is_open))


@pytest.mark.slow
def test_a_session_ends_at_a_leader_that_took_over_while_the_router_was_idle():
    def transfer():
        with suppress(Conflict):  # The target may not have caught up yet.
            return operator.admin.transfer(1, first % 3 + 1).leader != first

    with testing.cluster(hosts=3, shards=1) as cluster, open_router(cluster.endpoints) as operator:
        router = open_router(cluster.endpoint)  # Further endpoints would be connected before the transfer.
        router._opened.settings = attrs.evolve(router._opened.settings, limits=PATIENT)
        with router:
            router.put("key", b"", timeout_seconds=60)
            eventually(lambda: sessions(operator) == 1)
            first = cluster.leader()
            eventually(transfer)
        eventually(lambda: sessions(operator) == 0)


def test_a_stopped_loop_can_write_again_after_prepare_exit(run_script):
    run_script(
        """
        import asyncio, shardraft_router

        router, loop = shardraft_router.open_router(), asyncio.new_event_loop()
        for _ in range(2):
            loop.run_until_complete(router.add(KEY))
            shardraft_router.prepare_exit()
        """,
        2,
    )


def test_a_queued_write_opens_no_session_while_its_loop_is_closed(cluster, released):
    shared, loop = shardraft_router.open_router(cluster.endpoints), asyncio.new_event_loop()

    async def main():
        await shared.put("key", b"")
        shared._core.write(PUT, b"key", b"", ANY_REVISION, NEVER_US)

    loop.run_until_complete(main())
    loop.close()
    eventually(released)


# Sending a router to another process.


def test_a_blocking_router_and_its_objects_refuse_pickling_with_advice(router):
    for each in (router, router.bucket("a/"), router.open_replica("a/"), router.lock("a")):
        with pytest.raises(TypeError, match=r"inside the function .* or .* into a module that you import"):
            pickle.dumps(each)


def test_a_global_async_router_is_pickled_as_its_settings(cluster):
    shared = shardraft_router.open_router(cluster.endpoints, timeout_seconds=42)

    async def main():
        await shared.put("pickled", b"yes")
        for each in (pickle.loads(pickle.dumps(shared)), copy.deepcopy(shared)):
            assert (await each.get("pickled"), each._drivers.settings.timeout_seconds) == (b"yes", 42)
            assert each._driver is not shared._driver
        async with shared as bound:
            with pytest.raises(TypeError, match="into a module that you import"):
                pickle.dumps(bound)

    asyncio.run(main())
