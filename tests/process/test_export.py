"""An export from real processes is whole and in order, whatever happens between its pages."""

import errno
import json
import os
import random
import re
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from shardraft import testing
from shardraft.bulk.spool import BUFFER_BYTES_MAX
from shardraft.cli import export
from shardraft.cli.main import run
from shardraft_router.blocking import Delete, Keep, Put, open_router
from shardraft_router.blocking.scan_with_changes import BlockingScanWithChanges
from shardraft_router.core.whole.scans import CATCH_UP_INTERVAL_US
from shardraft_router.scan import HistoryLost
from tests.eventually import eventually
from tests.tls.test_clusters import TappedHost

pytestmark = pytest.mark.slow

ACCOUNTS = [f"bank/{number}" for number in range(40)]
FILLERS = 6000
"""Enough keys for several pages."""
LOG_BYTES_MAX = 2 << 20
LARGE_VALUES = (BUFFER_BYTES_MAX >> 20) + 4
WITHOUT_SQLITE = "import sys; sys.modules['_sqlite3'] = None"


def fill(router):
    router.put_many(dict.fromkeys(ACCOUNTS, b"100"), ttl_seconds=5000)
    router.put_many({f"bank/{number % 40}/{number}": b"0" for number in range(FILLERS)})


def change_everything(router, serial):
    """Write, create, delete and renew keys all over the bank, in one transaction."""
    writes = [Put(key, b"%d" % serial, keep_ttl=True) for key in ACCOUNTS[:10]]
    writes += [Put(key, b"%d" % serial, ttl_seconds=9000) for key in ACCOUNTS[10:20]]
    writes += [Put(key, b"%d" % serial) for key in ACCOUNTS[20:30]]
    writes += [Keep(key, ttl_seconds=7000) for key in ACCOUNTS[30:]]
    writes += [Put(f"{key}/new-{serial}", b"") for key in ACCOUNTS]
    router.batch([*writes, *(Delete(f"{key}/{40 * serial + n}") for n, key in enumerate(ACCOUNTS))])


def rounded(ttl_seconds):
    return ttl_seconds and round(ttl_seconds, -3)


def records_in(path):
    records = map(json.loads, path.read_text().splitlines())
    return [(each["key"], each["value"], rounded(each.get("ttl_seconds"))) for each in records]


def records_of(router, prefix=""):
    items = router.scan(prefix=prefix, ordered=False).items()
    return [(each.key.decode(), each.value.decode(), rounded(each.ttl_seconds)) for each in items]


@pytest.fixture
def between_pages(monkeypatch):
    """A list of actions. An export runs and removes the first one after each step that has returned rows."""
    actions, read = [], BlockingScanWithChanges.read

    def read_and_act(scan):
        step = read(scan)
        if actions and step is not None and step[0]:
            actions.pop(0)()
        return step

    monkeypatch.setattr(BlockingScanWithChanges, "read", read_and_act)
    return actions


def command(hosts, *arguments):
    return run([*map(str, arguments), "--endpoint", ",".join(hosts.endpoints), "--timeout", "60"])


@pytest.mark.parametrize(("partitioning", "prefix"), [("hash", ""), ("hash", "bank/"), ("range", "")])
def test_changes_are_in_place_through_a_split_and_a_compaction(tmp_path, between_pages, partitioning, prefix):
    """The export may start again on a slow machine, because `compact` spares its changes only for a few seconds."""

    def split():
        change_everything(router, 1)
        router.admin.split(1)
        change_everything(router, 2)

    def compact():
        change_everything(router, 3)
        assert command(hosts, "compact") == 0

    with (
        testing.cluster(hosts=1, partitioning=partitioning) as hosts,
        open_router(hosts.endpoints, timeout_seconds=60) as router,
    ):
        fill(router)
        router.admin.reshape(on=True)
        between_pages += split, compact, lambda: change_everything(router, 4)
        assert command(hosts, "export", tmp_path / "out", "--prefix", prefix) == 0
        assert not between_pages
        assert records_in(tmp_path / "out") == records_of(router, prefix)


def test_a_leader_may_fail(tmp_path, between_pages):
    with testing.cluster(hosts=3) as hosts, open_router(hosts.endpoints, timeout_seconds=60) as router:
        fill(router)
        between_pages += lambda: change_everything(router, 1), hosts.kill_leader, lambda: change_everything(router, 2)
        assert command(hosts, "export", tmp_path / "out") == 0
        assert not between_pages
        assert records_in(tmp_path / "out") == records_of(router)


def test_an_export_that_has_lost_the_history_starts_again(tmp_path, between_pages, capsys):
    def overrun():
        with router.watch(key="other") as changes:
            token = changes.token
        router.put("other", b"")
        change_everything(router, 1)

        def is_compacted():
            router.put_many({f"large/{number}": bytes(LOG_BYTES_MAX // 4) for number in range(8)})
            return command(hosts, "watch", "--key", "other", "--token", token, "--limit", 1)

        eventually(is_compacted, within_seconds=120)

    config = {"limits": {"log_bytes_max": LOG_BYTES_MAX}}
    with testing.cluster(hosts=1, shards=1, config=config) as hosts, open_router(hosts.endpoints) as router:
        fill(router)
        between_pages.append(overrun)
        assert command(hosts, "export", tmp_path / "out", "--prefix", "bank/") == 0
        assert records_in(tmp_path / "out") == records_of(router, "bank/")
    assert capsys.readouterr().err.count("starting again") == 1


def test_the_total_is_right_beside_transfers_and_writes_of_several_histories(tmp_path, between_pages, capsys):
    def transfer(transaction):
        source, target = random.sample(ACCOUNTS, 2)
        transaction.add(source, -7)
        transaction.add(target, 7)

    def keep_transferring():
        while not is_done.is_set():
            router.transact(transfer)

    def write_a_third_of_a_log():
        catch_up_at = time.monotonic() + CATCH_UP_INTERVAL_US / 1e6
        router.put_many({f"large/{number}": bytes(LOG_BYTES_MAX // 24) for number in range(8)})
        eventually(lambda: time.monotonic() > catch_up_at)

    is_done, config = threading.Event(), {"limits": {"log_bytes_max": LOG_BYTES_MAX}}
    with (
        testing.cluster(hosts=1, config=config) as hosts,
        open_router(hosts.endpoints, timeout_seconds=60) as router,
        ThreadPoolExecutor() as threads,
    ):
        fill(router)
        router.put_many({f"more/{number}": b"" for number in range(3 * FILLERS)})
        between_pages += [write_a_third_of_a_log] * 18
        writers = [threads.submit(keep_transferring) for _ in range(2)]
        try:
            assert command(hosts, "export", tmp_path / "out") == 0
        finally:
            is_done.set()
        for writer in writers:
            writer.result()
    assert not between_pages
    assert "starting again" not in capsys.readouterr().err
    assert sum(int(value) for key, value, _ in records_in(tmp_path / "out") if key in ACCOUNTS) == 100 * len(ACCOUNTS)


def test_a_certificate_that_only_reads_a_prefix_works(tmp_path, between_pages):
    with ExitStack() as stack:
        host = TappedHost(tmp_path, stack)
        router = stack.enter_context(open_router(host.endpoint, certificates=host.admin, timeout_seconds=60))
        fill(router)
        between_pages += lambda: change_everything(router, 1), lambda: router.batch([Put("bank/", b""), Put("x", b"")])
        target = ["--endpoint", host.endpoint, "--certificates", str(host.ca.issue("audit", "read", prefix=b"bank/"))]
        assert run(["export", str(tmp_path / "out"), "--prefix", "bank/", "--timeout", "60", *target]) == 0
        assert not between_pages
        assert records_in(tmp_path / "out") == records_of(router, "bank/")


@pytest.fixture(scope="module")
def hosts():
    """A cluster with more data than a spool keeps in memory."""
    with testing.cluster(hosts=1) as hosts, open_router(hosts.endpoints, timeout_seconds=60) as router:
        for number in range(LARGE_VALUES):
            router.put(f"large/{number}", b"v" * (1 << 20))
        yield hosts


def test_a_stale_export_is_not_spooled(hosts, tmp_path, monkeypatch):
    monkeypatch.setattr(export, "Spool", None)
    assert command(hosts, "export", tmp_path / "out", "--prefix", "large/0", "--stale") == 0
    assert len(records_in(tmp_path / "out")) == 1


def test_the_starts_are_limited(hosts, tmp_path, between_pages, capsys):
    def lose_history():
        raise HistoryLost("lost")

    between_pages += [lose_history] * (export.STARTS_MAX + 1)
    assert command(hosts, "export", tmp_path / "out") == 3
    assert (len(between_pages), list(tmp_path.iterdir())) == (1, [])
    assert "faster than the export could follow" in capsys.readouterr().err


def test_both_phases_show_their_progress(hosts, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("shardraft.cli.common.progress.PROGRESS_LINE_SECONDS", 0)
    assert command(hosts, "export", tmp_path / "out", "--prefix", "large/0") == 0
    assert {"reading: 1 MiB", "writing: 1 MiB of 1 MiB"} <= set(capsys.readouterr().err.splitlines())


def export_after(setup, hosts, directory, name):
    """Run an export in a process that first executes ``setup``, with ``directory/tmp`` as its temporary directory."""
    (directory / "tmp").mkdir()
    program = f"import os, resource\n{setup}\nfrom shardraft.cli import main\nmain.main()"
    arguments = [sys.executable, "-c", program, "export", name, "--endpoint", hosts.endpoint, "--timeout", "60"]
    environment = os.environ | {"TMPDIR": str(directory / "tmp")}
    return subprocess.run(arguments, cwd=directory, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("name", ["old", "new/", "-", "/dev/stdout"])
def test_a_full_disk_is_named_and_leaves_nothing(hosts, tmp_path, name):
    (tmp_path / "old").write_text("earlier")
    ran = export_after("resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, 1 << 20))", hosts, tmp_path, name)
    remedy = f"free space in {tmp_path}" if name in ("old", "new/") else "set TMPDIR to a disk with free space"
    assert (ran.returncode, ran.stdout) == (1, "")
    assert re.fullmatch(f"error: cannot write a temporary file .*: {re.escape(remedy)}", ran.stderr.splitlines()[-1])
    assert sorted(each.name for each in tmp_path.rglob("*")) == ["old", "tmp"]
    assert (tmp_path / "old").read_text() == "earlier"


def test_an_output_that_does_not_fit_beside_the_spool_says_so(hosts, tmp_path, monkeypatch, capsys):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(export, "record_line", refuse)
    assert command(hosts, "export", tmp_path / "out", "--prefix", "large/0") == 1
    assert capsys.readouterr().err.endswith("out needs room beside a temporary copy of about 1 MiB\n")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.linux
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
@pytest.mark.parametrize("phase", ["Spool.rows", "record_line"])
def test_a_killed_export_leaves_nothing(hosts, tmp_path, phase, number):
    setup = f"from shardraft.cli import export\nexport.{phase} = lambda *_: os.kill(os.getpid(), {number:d})"
    ran = export_after(setup, hosts, tmp_path, "out")
    assert ran.returncode == -number
    assert [each.name for each in tmp_path.rglob("*")] == ["tmp"]


@pytest.mark.parametrize("name", ["out", "new/", "/{}/two-slashes"])
def test_an_export_needs_no_sqlite(hosts, tmp_path, name):
    name = name.format(tmp_path)
    ran = export_after(WITHOUT_SQLITE, hosts, tmp_path, name)
    assert ran.stderr.splitlines()[-1].startswith(f"exported {LARGE_VALUES} keys to {name}")
    assert ran.returncode == 0


@pytest.mark.parametrize("arguments", [["du"], ["revert", "--prefix=large/", "--from=saved", "--yes"]])
def test_a_command_that_needs_sqlite_says_so(hosts, tmp_path, arguments):
    assert command(hosts, "backup", tmp_path / "saved") == 0
    line = [sys.executable, "-c", f"{WITHOUT_SQLITE}\nfrom shardraft.cli import main\nmain.main()", *arguments]
    ran = subprocess.run(
        [*line, "--endpoint", hosts.endpoint], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert ran.returncode == 1
    assert ran.stderr.splitlines()[-1].startswith("error: this command needs the module sqlite3")
