"""An export from real processes is whole and in order, whatever happens between its pages."""

import errno
import json
import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack
from functools import partial

import attrs
import pytest

from shardraft import testing
from shardraft.bulk.spool import BUFFER_BYTES_MAX
from shardraft.cli import export
from shardraft.cli.main import run
from shardraft.errors import NotWhole
from shardraft_router import draining_scan
from shardraft_router.blocking import Delete, Keep, Put, open_router
from shardraft_router.blocking.draining_scan import BlockingDrainingScan
from tests.eventually import eventually
from tests.tls.test_clusters import TappedHost

pytestmark = pytest.mark.slow

ACCOUNTS = [f"bank/{number}" for number in range(40)]
FILLERS = 6000
"""Enough keys for several pages."""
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
    actions, read, create = [], BlockingDrainingScan.read, draining_scan.CutScan

    def read_and_act(scan):
        rows, early_rows = read(scan)
        if actions and rows:
            actions.pop(0)()
        return rows, early_rows

    def without_holding_back(core, *arguments):
        core.limits = attrs.evolve(core.limits, whole_rows_max=1)
        return create(core, *arguments)

    monkeypatch.setattr(BlockingDrainingScan, "read", read_and_act)
    monkeypatch.setattr(draining_scan, "CutScan", without_holding_back)
    return actions


def command(hosts, *arguments):
    return run([*map(str, arguments), "--endpoint", ",".join(hosts.endpoints), "--timeout", "60"])


@pytest.mark.parametrize(("partitioning", "prefix"), [("hash", ""), ("hash", "bank/"), ("range", "")])
def test_later_batches_are_omitted_through_a_split_and_a_compaction(tmp_path, between_pages, partitioning, prefix):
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
        expected = records_of(router, prefix)
        between_pages += split, compact, lambda: change_everything(router, 4)
        assert command(hosts, "export", tmp_path / "out", "--prefix", prefix) == 0
        assert not between_pages
        assert records_in(tmp_path / "out") == expected


def test_a_leader_may_fail(tmp_path, between_pages):
    with testing.cluster(hosts=3) as hosts, open_router(hosts.endpoints, timeout_seconds=60) as router:
        fill(router)
        expected = records_of(router)
        between_pages += lambda: change_everything(router, 1), hosts.kill_leader, lambda: change_everything(router, 2)
        assert command(hosts, "export", tmp_path / "out") == 0
        assert not between_pages
        assert records_in(tmp_path / "out") == expected


@pytest.mark.parametrize("policy", [[], ["--stale"]])
def test_batches_may_replace_more_than_the_pins_hold(tmp_path, between_pages, capsys, monkeypatch, policy):
    """Each batch replaces a third of the budget, including keys that were drained after the previous one."""
    large, scans, read = [f"k/last/{number:02}" for number in range(80)], [], BlockingDrainingScan.read

    def rewrite(first):
        router.batch([Put(key, b"%02d" % first * 12_000) for key in large[first : first + 15]])
        driver, scan = scans[-1]._find()
        eventually(lambda: driver.run(driver.sleep, 0.01) or scan._cursor._renewals.drained)

    monkeypatch.setattr(BlockingDrainingScan, "read", lambda scan: scans.append(scan) or read(scan))
    with (
        testing.cluster(hosts=1, config={"limits": {"pins_bytes_max": 1 << 20}}) as hosts,
        open_router(hosts.endpoints, timeout_seconds=60) as router,
    ):
        router.put_many({f"k/{number}": b"" for number in range(2 * FILLERS)} | dict.fromkeys(large, b"v" * 24_000))
        expected = records_of(router, "k/")
        between_pages += [partial(rewrite, first) for first in range(0, 70, 10)]
        assert command(hosts, "export", tmp_path / "out", "--prefix", "k/", *policy) == 0
    assert not between_pages
    assert "starting again" not in capsys.readouterr().err
    assert records_in(tmp_path / "out") == expected


def test_a_certificate_that_only_reads_a_prefix_works(tmp_path, between_pages):
    with ExitStack() as stack:
        host = TappedHost(tmp_path, stack)
        router = stack.enter_context(open_router(host.endpoint, certificates=host.admin, timeout_seconds=60))
        fill(router)
        expected = records_of(router, "bank/")
        between_pages += lambda: change_everything(router, 1), lambda: router.batch([Put("bank/", b""), Put("x", b"")])
        target = ["--endpoint", host.endpoint, "--certificates", str(host.ca.issue("audit", "read", prefix=b"bank/"))]
        assert run(["export", str(tmp_path / "out"), "--prefix", "bank/", "--timeout", "60", *target]) == 0
        assert not between_pages
        assert records_in(tmp_path / "out") == expected


@pytest.fixture(scope="module")
def hosts():
    """A cluster with more data than a spool keeps in memory."""
    with testing.cluster(hosts=1) as hosts, open_router(hosts.endpoints, timeout_seconds=60) as router:
        for number in range(LARGE_VALUES):
            router.put(f"large/{number}", b"v" * (1 << 20))
        yield hosts


def test_the_starts_are_limited_and_the_advice_works(hosts, tmp_path, between_pages, capsys, monkeypatch):
    def lose_pin():
        between_pages.insert(0, lambda: None)
        raise NotWhole("the pin is lost")

    between_pages += [lambda: None, *[lose_pin] * (export.STARTS_MAX + 1)]
    assert command(hosts, "export", tmp_path / "out") == 3
    errors = capsys.readouterr().err
    assert (errors.count("starting again"), list(tmp_path.iterdir())) == (export.STARTS_MAX - 1, [])
    monkeypatch.setattr(export, "Spool", None)
    assert command(hosts, "export", tmp_path / "out", errors.split()[-1]) == 0
    assert len(records_in(tmp_path / "out")) == LARGE_VALUES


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
