"""Embedded hosts through new releases, daemonized children and many opens, on real processes."""

import os
import shutil
import signal
import subprocess
import sys

import pytest

from shardraft import open_host, open_local
from shardraft.errors import InvalidArgument
from tests.embedding.processes import kill_host_and_supervisor, status, wait_for_new_host
from tests.eventually import eventually
from tests.ports import reserve_port
from tests.upgrade.released import LEVELS, unpack

pytestmark = pytest.mark.slow


def config_in(release, gigabytes=2):
    release.mkdir()
    (release / "store.toml").write_text(f"[limits]\nstate_bytes_max = {gigabytes}_000_000_000\n")
    return release / "store.toml"


def run(program, *arguments):
    ended = subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True, timeout=180)
    assert (ended.stdout, ended.stderr) == ("done\n", "")


def test_releases_with_their_own_config_share_a_host_that_outlives_them(tmp_path, caplog):
    path = tmp_path / "data"
    with open_local(path, config=config_in(tmp_path / "1")):
        shutil.rmtree(tmp_path / "1")
        open_local(path, config=config_in(tmp_path / "2")).start().close()
        assert "configuration" not in caplog.text
        open_local(path, config=tmp_path / "absent").start().close()
        assert "absent' cannot be read" in caplog.text
        store = open_local(path, config=config_in(tmp_path / "3", gigabytes=3), timeout_seconds=60).start()
        assert "3/store.toml' has other contents" in caplog.text
    with store:
        os.kill(store.host.pid, signal.SIGKILL)
        assert store.add("count") == 1
        assert "3_000" in (path / "started-config.toml").read_text()
    with pytest.raises(InvalidArgument, match="absent"):
        open_local(path, config=tmp_path / "absent").start()


def test_a_voter_restarts_without_any_config_file_and_other_conflicts_still_raise(tmp_path):
    path, address = tmp_path / "data", f"127.0.0.1:{reserve_port()}"
    options = {"id": 1, "listen": address, "peers": {1: address}, "shards": 1}
    with open_host(path, config=config_in(tmp_path / "1"), **options) as host:
        with pytest.raises(InvalidArgument, match="already open with domain=None, not domain='a':"):
            open_host(path, config=config_in(tmp_path / "2"), domain="a", **options).start()
        shutil.rmtree(tmp_path / "1")
        os.kill(pid := host.pid, signal.SIGKILL)
        wait_for_new_host(path, pid)
        assert "2_000" in (path / "started-config.toml").read_text()


def test_a_user_without_a_valid_config_restarts_the_host_with_its_former_one(tmp_path, caplog):
    path, invalid = tmp_path / "data", config_in(tmp_path / "2", gigabytes="many")
    with open_local(path, config=config_in(tmp_path / "1"), timeout_seconds=60) as store:
        kill_host_and_supervisor(path)
        for config in (None, invalid):
            open_local(path, config=config).start().close()
            kill_host_and_supervisor(path)
            store.add("count")
            eventually(lambda: store.host.pid)
            assert "2_000" in (path / "started-config.toml").read_text()
    assert "restarts with its former configuration" in caplog.text
    with pytest.raises(InvalidArgument, match="config"):
        open_local(path, config=invalid).start()
    assert "2_000" in (path / "started-config.toml").read_text()
    with open_local(path):
        assert not (path / "started-config.toml").read_text()


def test_a_host_of_the_last_version_is_restarted_after_its_config_is_deleted(tmp_path, caplog):
    if reason := unpack(tmp_path, list(LEVELS)[-1]):
        pytest.skip(reason)
    path, environment = tmp_path / "data", os.environ | {"PYTHONPATH": f"{tmp_path}:{tmp_path / 'router'}"}
    program = "import sys, shardraft; shardraft.open_local(sys.argv[1], config=sys.argv[2]).start(); input('open\\n')"
    command = [sys.executable, "-P", "-c", program, path, config_in(tmp_path / "1")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as former:
        assert former.stdout.readline()
        store = open_local(path, config=config_in(tmp_path / "2"), timeout_seconds=60).start()
        former.communicate(b"\n")
    with store:
        assert "configuration" not in caplog.text
        shutil.rmtree(tmp_path / "1")
        os.kill(store.host.pid, signal.SIGKILL)
        assert store.add("count") == 1


DAEMONS = """
import os, sys, shardraft
from pathlib import Path
from tests.embedding.processes import status
from tests.eventually import eventually

path, other = Path(sys.argv[1], "store"), Path(sys.argv[1], "other")
other.mkdir()
store = shardraft.open_local(path, timeout_seconds=60).start()
store.add("count")

def in_child(function, *arguments):
    if os.fork() == 0:
        os.closerange(3, 1024)
        function(*arguments)
        os._exit(0)
    assert os.wait()[1] == 0

def reuse_numbers(target, is_used):
    descriptors = [os.open(target, os.O_RDONLY) for _ in range(30)]
    if is_used:
        store.add("count")
    store.close()
    assert all(os.path.samestat(os.fstat(each), target.stat()) for each in descriptors)
    assert not os.listdir(other)

def open_again():
    second = shardraft.open_local(path, timeout_seconds=60).start()
    store.close()
    second.host.check()
    second.add("count")

def refuse_a_moved_directory():
    moved = path.rename(other / "moved")
    try:
        store.add("count")
    except shardraft.HostFailed as error:
        assert "was moved" in str(error) and not path.exists()
        moved.rename(path)

for target in (other, path, path / "users.lock"):
    for is_used in (False, True):
        in_child(reuse_numbers, target, is_used)
in_child(open_again)
in_child(refuse_a_moved_directory)
if os.fork() == 0:  # A daemon outlives its parent, and with it the first host.
    os.closerange(3, 1024)
    eventually(lambda: status(path).state == "stopped", within_seconds=60)
    assert store.add("count") == 6
    print("done")
"""


def test_a_child_that_closes_its_descriptors_attaches_again_and_leaves_reused_numbers_alone(tmp_path):
    run(DAEMONS, tmp_path)
    assert status(tmp_path / "store").state == "stopped"


DAEMON_WITHOUT_A_FORK = """
import atexit, gc, os, sys, warnings
from pathlib import Path

path, other = Path(sys.argv[1], "store"), Path(sys.argv[1], "other")
other.touch()

@atexit.register  # Registered first, so that it runs after the store has closed.
def check_at_exit():
    check_reused()
    print("done")

def check_reused():
    gc.collect()
    assert all(os.path.samestat(os.fstat(each), other.stat()) for each in reused)
    assert not other.read_bytes()

def use_and_close_descriptors():
    for _ in range(20):  # Enough calls to open the fast path.
        store.add("count")
    os.closerange(3, 1024)
    return [os.open(other, os.O_RDWR) for _ in range(30)]

import shardraft
warnings.simplefilter("ignore", DeprecationWarning)  # The process forks while it has a thread.
with shardraft.open_local(path, timeout_seconds=60) as closed_store:
    closed_store.get("count")
store = shardraft.open_local(path, timeout_seconds=60).start()
reused = use_and_close_descriptors()
del closed_store
if os.fork() == 0:
    check_reused()
    os._exit(0)
assert os.wait()[1] == 0
assert store.add("count") == 21
check_reused()

earlier_scan = store.scan()
reused = use_and_close_descriptors()
try:
    sys.exit(f"the scan continued: {list(earlier_scan)}")
except RuntimeError as error:
    assert "closed its file descriptors" in str(error.__cause__)
    assert dict(store.scan()) == {b"count": b"41"}
check_reused()
reused = use_and_close_descriptors()
"""


def test_a_process_that_closes_its_descriptors_after_its_own_calls_leaves_reused_numbers_alone(tmp_path):
    run(DAEMON_WITHOUT_A_FORK, tmp_path)


DAEMON_WITH_A_VOTER = """
import os, signal, sys, warnings, shardraft
from tests.embedding.processes import status, wait_for_new_host
from tests.eventually import eventually

warnings.simplefilter("ignore", DeprecationWarning)  # The process forks while it has a thread.
path, address, config = sys.argv[1:]
host = shardraft.open_host(path, id=1, listen=address, peers={1: address}, shards=1, config=config).start()
if os.fork() == 0:
    os.closerange(3, 1024)
    eventually(lambda: status(host.path).state == "stopped", within_seconds=60)
    host.check()
    os.remove(config)
    os.kill(pid := host.pid, signal.SIGKILL)
    wait_for_new_host(host.path, pid)
    host.close()
    print("done")
"""


def test_a_daemon_restarts_its_voter_after_its_release_is_deleted(tmp_path):
    run(DAEMON_WITH_A_VOTER, tmp_path / "data", f"127.0.0.1:{reserve_port()}", config_in(tmp_path / "1"))


MANY_OPENS = """
import asyncio, gc, os, sys, threading, weakref, shardraft
from tests.eventually import eventually

path, address = sys.argv[1:]

async def open_and_close():
    async with shardraft.open_local(path + "/store"):
        pass

def open_and_drop():
    store = shardraft.open_local(path + "/store", timeout_seconds=60)
    store.add("count")
    voter = shardraft.open_host(path + "/voter", id=1, listen=address, peers={1: address}, shards=1).start()
    asyncio.run(open_and_close())
    return store.host.pid, voter.pid

def resources():
    gc.collect()
    objects = sum(type(each).__module__ in ("shardraft.embedding.host", "shardraft.embedding.attachment")
                  or type(each) is weakref.finalize for each in gc.get_objects())
    return len(os.listdir("/dev/fd")) + threading.active_count() + objects

pids, before = open_and_drop(), resources()
for _ in range(30):
    assert open_and_drop() == pids
eventually(lambda: resources() < before + 10)
assert open_and_drop() == pids
print("done")
"""


def test_dropped_handles_keep_their_host_and_use_bounded_resources(tmp_path):
    run(MANY_OPENS, tmp_path, f"127.0.0.1:{reserve_port()}")
    assert status(tmp_path / "store").state == "stopped"
    eventually(lambda: status(tmp_path / "voter").state == "stopped")
