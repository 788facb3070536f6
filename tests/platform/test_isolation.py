"""Imports and child processes do not depend on the working directory, and do not change the program."""

import asyncio
import os
import ssl
import subprocess
import sys

import pytest
import trio

import shardraft
import shardraft_router
from shardraft.local.certificates import certify_local_cluster
from shardraft.local.layout import LayoutOptions, ensure_layout
from shardraft.platform.processes import child_environment
from shardraft.tls.credentials import Credentials
from shardraft_router.runtime import waiting_trio
from shardraft_router.runtime.event_loops import AsyncioWaiting, new_loop_adapter
from tests.dev_cluster import SHARDRAFT, dev_cluster
from tests.platform.imitation import run_at_startup
from tests.router import test_waiting

IMPORT = """
import capnp, os, signal, sys, threading
{prepare}
def state():
    handlers = [signal.getsignal(number) for number in signal.valid_signals()]
    return os.readlink("/proc/self/cwd"), sys.meta_path[:], sys.path[:], handlers, threading.active_count()
before = state()
from shardraft_router import blocking, open_router
from shardraft.wire.schema import load
load("peer")
assert state() == before
"""


@pytest.mark.slow
@pytest.mark.parametrize("prepare", ["os.rmdir(os.getcwd())", "os.environ['PWD'] = '/'"])
def test_importing_the_client_changes_and_prints_nothing(prepare, tmp_path):
    command = [sys.executable, "-c", IMPORT.format(prepare=prepare)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


DAEMON = """
import os
from shardraft_router.blocking import open_router
from shardraft.wire.schema import load
os.closerange(3, 100)
for name in ("client", "common", "peer", "rescue", "stored"):
    load(name)
"""


@pytest.mark.slow
def test_a_daemon_may_close_all_descriptors_after_importing_the_client():
    done = subprocess.run([sys.executable, "-c", DAEMON], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_lazy_import_shows_the_real_error(tmp_path, monkeypatch):
    (tmp_path / "broken_module.py").write_text("import time; time.NO_SUCH_CLOCK")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(shardraft_router._MODULE_OF, "Broken", "broken_module")
    with pytest.raises(ImportError, match="NO_SUCH_CLOCK"):
        from shardraft_router import Broken  # noqa: F401


def test_a_child_runs_our_code_and_nothing_from_the_working_directory(tmp_path, monkeypatch):
    for name in ("queue", "shardraft"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('imported from the working directory')")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", f".{os.pathsep}")
    # With -S the installed package cannot be found, so the child depends on the given environment.
    command = [sys.executable, "-S", "-c", "import queue, shardraft; print(shardraft.__file__)"]
    assert os.path.samefile(subprocess.check_output(command, env=child_environment()).strip(), shardraft.__file__)


@pytest.mark.slow
def test_dev_fails_if_its_gateway_cannot_start(tmp_path, monkeypatch):
    run_at_startup("import os, sys\nif 'gateway' in sys.argv: os._exit(1)", tmp_path, monkeypatch)
    command = [*SHARDRAFT, "dev", "--port=0", "--hosts=1", "--shards=1", "--learners=0", f"--data-dir={tmp_path}/data"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 1
    assert "gateway does not start" in done.stderr
    assert "ready after" not in done.stdout


REPORT_LISTENING = """
import socket, sys
if "gateway" in sys.argv:
    host, port = sys.argv[sys.argv.index("--endpoint") + 1].split(":")
    with socket.socket() as probe:
        print("host is listening:", probe.connect_ex((host, int(port))) == 0, file=sys.stderr)
"""


@pytest.mark.slow
def test_dev_starts_its_gateway_after_the_hosts_so_that_it_does_not_warn(tmp_path, monkeypatch):
    run_at_startup(REPORT_LISTENING, tmp_path, monkeypatch)
    with dev_cluster(tmp_path, "--hosts=1", "--shards=1", "--learners=0") as cluster:
        assert "host is listening: True" in cluster.output.read_text()


@pytest.mark.parametrize(
    "check", [name for name in vars(test_waiting) if name.startswith(("test_a_cancelled", "test_each", "test_waits"))]
)
def test_an_untested_trio_is_used_through_its_public_api(check, monkeypatch):
    monkeypatch.setattr(trio, "__version__", "0.99.0")
    monkeypatch.delattr(waiting_trio, "_trap_of")
    trio.run(getattr(test_waiting, check))


def test_asyncio_works_beside_an_old_trio(monkeypatch):
    async def choose():
        return new_loop_adapter()

    monkeypatch.delattr(trio.lowlevel, "in_trio_run")
    assert isinstance(asyncio.run(choose()), AsyncioWaiting)


def test_certificates_are_read_without_the_private_ssl_function(tmp_path, monkeypatch):
    certify_local_cluster(tmp_path / "tls", ensure_layout(tmp_path, LayoutOptions(1, 1, (), None, None)))
    folders = [tmp_path / "tls" / name for name in ("admin", "gateway", "host-1")]
    expected = [Credentials(folder).certificate for folder in folders]
    monkeypatch.delattr(ssl._ssl, "_test_decode_cert")
    assert [Credentials(folder).certificate for folder in folders] == expected
