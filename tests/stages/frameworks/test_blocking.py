"""The blocking client inside the real Django, gunicorn, task queues and IPython kernel: ``make test-frameworks``.

Each program uses its router before it forks, and runs with ``PYTHONOPTIMIZE``.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest

from shardraft.testing import BlockingCluster
from shardraft_router.blocking import Router
from tests.blocking.test_never_closed import recipe, sessions
from tests.blocking.test_router import run_program
from tests.eventually import eventually

SITE = """
import os
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
from shardraft_router.blocking import open_router

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="test")
router = open_router()
router.put(b"{site}/loaded", b"")

def visit(request):
    with router.lock(b"site") as lease:
        lease.put(b"{site}/locked", b"%d" % (int(router.get(b"{site}/locked") or 0) + 1))
    return HttpResponse(f"{router.add(b'{site}/visits')} {os.getpid()}")

urlpatterns = [path("", visit)]
application = get_wsgi_application()
"""

TASKS = """
from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded
from shardraft_router.blocking import open_router

folders = {"data_folder_in": "queue", "data_folder_out": "queue", "polling_interval": 0.05}
app = Celery("tasks", broker="filesystem://")
app.conf.update(broker_transport_options=folders, worker_prefetch_multiplier=100, worker_enable_remote_control=False)
router = open_router()
router.put(b"{tasks}/loaded", b"")

@app.task
def count():
    router.add(b"{tasks}/count")

@app.task(soft_time_limit=1)
def endless():
    try:
        with router.lock(b"tasks", ttl_seconds=600):
            while True:
                router.put(b"{tasks}/busy", b"")
    except SoftTimeLimitExceeded:
        router.add(b"{tasks}/limited")
"""

JOBS = """
import rq
from redis import Redis
from shardraft_router.blocking import open_router

router = open_router()

def count():
    router.add("jobs")
"""

GLOBAL_ROUTER = """
router = open_router()

def with_global():
    router.add("joblib")
"""

JOBLIB = f"""
import asyncio, imported, shardraft_router
from joblib import Parallel, delayed
from shardraft_router.blocking import open_router
{GLOBAL_ROUTER}
async_router = shardraft_router.open_router()
asyncio.run(async_router.get("joblib"))

def opening():
    open_router().add("joblib")

def with_async_global():
    asyncio.run(async_router.add("joblib"))

try:  # This comes first, because joblib kills its workers after an error.
    Parallel(2)([delayed(with_global)()])
except Exception as error:
    print("into a module that you import" in str(error.__cause__))
for function in (imported.with_global, opening, with_async_global):
    Parallel(2)(delayed(function)() for _ in range(4))
"""

NOTEBOOK = """
from jupyter_client.manager import KernelManager
from shardraft_router.blocking import open_router

kernel = KernelManager(transport="ipc")
kernel.start_kernel()
client = kernel.client()
client.start_channels()

def outcome(message):
    while (reply := client.get_shell_msg(timeout=60))["parent_header"]["msg_id"] != message:
        pass
    print(reply["content"].get("ename", "ok"))

try:
    client.wait_for_ready(60)
    outcome(client.execute("from shardraft_router.blocking import open_router; router = open_router()"))
    with open_router().watch(key=b"waiting") as changes:
        cell = "with router.watch(key=b'never') as changes: router.put(b'waiting', b''); next(changes)"
        waiting = client.execute(cell, stop_on_error=False)
        changes.next(60)
    kernel.interrupt_kernel()
    outcome(waiting)
    outcome(client.execute("router.put(b'after', b'the interrupt')"))
finally:
    client.stop_channels()
    kernel.shutdown_kernel()
"""


@pytest.fixture(autouse=True)
def surroundings(cluster: BlockingCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name, value in {"SHARDRAFT_ENDPOINT": cluster.endpoint, "PYTHONOPTIMIZE": "1", "HOME": str(tmp_path)}.items():
        monkeypatch.setenv(name, value)


@contextmanager
def running(command: str, *descriptors: int) -> Iterator[None]:
    with open("log", "w") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", *command.split()], stdout=log, stderr=log, pass_fds=descriptors
        )
    try:
        yield
    finally:
        process.terminate()
        code = process.wait(60)
        print(output := Path("log").read_text())
    assert code == 0
    assert "Traceback" not in output


@pytest.mark.parametrize("options", ["--preload --max-requests 10", "--preload --threads 4", "--worker-class gevent"])
def test_django_under_gunicorn_loses_no_write(router: Router, options: str) -> None:
    def visit(_: int) -> list[int]:
        with closing(HTTPConnection(*listener.getsockname(), timeout=60)) as http:
            http.request("GET", "/")
            return [int(word) for word in http.getresponse().read().split()]

    router.delete_prefix(b"{site}")
    Path("shop.py").write_text(SITE)
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        running(f"gunicorn shop --workers 2 --bind fd://{listener.fileno()} {options}", listener.fileno()),
        ThreadPoolExecutor(8) as pool,
    ):
        counts, pids = zip(*pool.map(visit, range(60)), strict=True)
    assert sorted(counts) == list(range(1, 61))
    assert router.get(b"{site}/locked") == b"60"
    assert len(set(pids)) >= (6 if "max-requests" in options else 1)


def test_celery_forks_and_its_soft_time_limit_interrupts_lock_holder_and_waiter(router: Router) -> None:
    Path("tasks.py").write_text(TASKS + recipe(3))
    before = sessions(router)
    Path("queue").mkdir()
    send = "from tasks import *; [task.delay() for task in [endless] * 2 + [count] * 20]"
    subprocess.run([sys.executable, "-c", send], check=True, timeout=60)
    with running("celery -A tasks worker --concurrency 2 --max-tasks-per-child 8 --without-gossip --without-heartbeat"):
        wanted = {b"{tasks}/count": b"20", b"{tasks}/limited": b"2"}
        eventually(lambda: router.get_many(wanted) == wanted, within_seconds=120)
        assert router.contenders(b"tasks") == []
    eventually(lambda: sessions(router) <= before)


def test_the_manuals_worker_class_for_rq_ends_the_session_of_each_job(router: Router) -> None:
    Path("workers.py").write_text(recipe(2))
    Path("jobs.py").write_text(JOBS)
    send = "from jobs import *; [rq.Queue(connection=Redis(unix_socket_path='redis')).enqueue(count) for _ in range(5)]"
    before = sessions(router)
    with subprocess.Popen(["redis-server", "--port", "0", "--unixsocket", "redis", "--save", ""]) as redis:
        try:
            eventually(Path("redis").exists)
            subprocess.run([sys.executable, "-c", send], check=True, timeout=60)
            work = [
                "worker",
                "--burst",
                "--url",
                f"unix://{Path('redis').absolute()}",
                "--worker-class",
                "workers.Worker",
            ]
            subprocess.run([sys.executable, "-m", "rq.cli", *work], check=True, timeout=120)
        finally:
            redis.terminate()
    assert router.get("jobs") == b"5"
    eventually(lambda: sessions(router) <= before)


def test_both_remedies_for_a_global_router_work_under_joblib(cluster: BlockingCluster, router: Router) -> None:
    Path("imported.py").write_text("from shardraft_router.blocking import open_router\n" + GLOBAL_ROUTER)
    before = sessions(router)
    assert run_program(cluster, JOBLIB, PYTHONPATH=os.pathsep.join([".", *sys.path])) == "True\n"
    assert router.get("joblib") == b"12"
    eventually(lambda: sessions(router) <= before)


def test_a_notebook_can_use_its_router_after_an_interrupt(router: Router) -> None:
    output = subprocess.check_output([sys.executable, "-c", NOTEBOOK], text=True, timeout=180)
    assert output.split() == ["ok", "KeyboardInterrupt", "ok"]
    assert router.get(b"after") == b"the interrupt"


def test_a_gevent_timeout_cancels_only_its_own_call(cluster: BlockingCluster) -> None:
    program = """
        from gevent import monkey; monkey.patch_all()
        import gevent, greenlet, logging, os
        from shardraft_router.blocking import open_router

        class YieldingHandler(logging.Handler):
            def emit(self, record):
                gevent.idle()

        def request(number):
            with gevent.Timeout(number % 10 / 1000 or None, False), router.lock(f"order/{number}"):
                with router.watch(key="flag"):
                    driver.call(driver.log, logging.WARNING, "a record")
                    router.get("flag")

        logging.getLogger().addHandler(YieldingHandler())
        router = open_router(os.environ["SHARDRAFT_ENDPOINT"].replace("127.0.0.1", "localhost"))
        driver, was_locked = router._find()[0], set()
        greenlet.settrace(lambda *_: was_locked.add(driver._mutex.locked()))
        for first in range(0, 500, 10):
            gevent.joinall([gevent.spawn(request, first + number) for number in range(10)], raise_error=True)
        greenlet.settrace(None)
        print(was_locked, driver.dispatcher.closed, any(not claim.is_ended for claim in driver.core.locks.claims))
        router.close()
    """
    assert run_program(cluster, program) == "{False} False False\n", "no greenlet switch happens inside the core"
