"""The files that ``backup`` and ``export`` leave after a signal, and behind a symbolic link."""

import os
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import click
import pytest

from shardraft import testing
from shardraft.cli.common import interrupts
from shardraft.cli.main import run
from shardraft.kv.commands import Stored
from shardraft_router.blocking import open_router
from tests.archive.scripted import ScriptedArchive
from tests.cli.test_offline import write_backup

SIGNALLED_COMMAND = """
import signal, sys
from shardraft.bulk.directories import DirectoryWriter
from shardraft.cli import export, main
from shardraft.storage.backup_file import BackupFile

number, handler = int(sys.argv.pop(1)), getattr(signal, sys.argv.pop(1))
signal.signal(number, handler)
for owner, name in ((BackupFile, "write"), (export, "record_line"), (DirectoryWriter, "write_file")):
    setattr(owner, name, lambda *given, write=getattr(owner, name): (write(*given), signal.raise_signal(number))[0])
main.main()
"""


@pytest.fixture(scope="module")
def endpoint():
    with testing.cluster(hosts=1) as hosts, open_router(hosts.endpoints) as router:
        router.put("key", b"value")
        yield f"--endpoint={hosts.endpoint}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "number", "handler", "code"),
    [
        ("backup old", signal.SIGINT, "default_int_handler", 130),
        ("backup old", signal.SIGTERM, "SIG_DFL", -signal.SIGTERM),
        ("backup -", signal.SIGHUP, "SIG_DFL", -signal.SIGHUP),
        ("backup -", signal.SIGHUP, "SIG_IGN", 0),
        ("backup old --from=archive --at=latest", signal.SIGTERM, "SIG_DFL", -signal.SIGTERM),
        ("export old", signal.SIGHUP, "SIG_DFL", -signal.SIGHUP),
        ("export new/", signal.SIGTERM, "SIG_DFL", -signal.SIGTERM),
        ("export empty", signal.SIGINT, "default_int_handler", 130),
    ],
)
def test_a_signal_leaves_no_partial_file(endpoint, tmp_path, line, number, handler, code):
    ScriptedArchive(tmp_path / "archive").end_round(1)
    (tmp_path / "old").write_text("earlier")
    (tmp_path / "empty").mkdir()
    before = set(tmp_path.rglob("*"))
    command = [sys.executable, "-c", SIGNALLED_COMMAND, str(int(number)), handler, *line.split(), endpoint]
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    ran = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, check=False)
    assert ran.returncode == code, ran.stderr
    assert set(tmp_path.rglob("*")) == before
    assert (tmp_path / "old").read_text() == "earlier"


def test_an_interrupted_move_into_an_existing_directory_leaves_it_empty(tmp_path, monkeypatch):
    write_backup(tmp_path / "backup", dict.fromkeys([b"a", b"b/1", b"c/1", b"d"], Stored(1, b"value")))
    (tmp_path / "empty").mkdir()
    rename, renamed = Path.rename, []

    def interrupt_third(source, target):
        renamed.append(rename(source, target))
        if len(renamed) == 3:
            raise KeyboardInterrupt

    monkeypatch.setattr(Path, "rename", interrupt_third)
    assert run(["export", str(tmp_path / "empty"), f"--from={tmp_path / 'backup'}"]) == 130
    assert list((tmp_path / "empty").iterdir()) == []


def test_further_signals_interrupt_only_a_cleanup_that_takes_too_long(monkeypatch):
    def is_interrupted_at(seconds):
        with monkeypatch.context() as patch:
            patch.setattr(interrupts, "time", SimpleNamespace(monotonic=lambda: seconds))
            try:
                signal.raise_signal(signal.SIGINT)
            except KeyboardInterrupt:
                return True
        return False

    with click.Context(click.Command("backup")) as context:
        former = signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores SIGINT.
        context.call_on_close(lambda: signal.signal(signal.SIGINT, former))
        interrupts.clean_up_on_signals()
        limit = interrupts.CLEANUP_SECONDS_MAX
        assert [is_interrupted_at(seconds) for seconds in (0, limit, limit + 1)] == [True, False, True]


@pytest.mark.parametrize("exists", [True, False])
@pytest.mark.parametrize(("command", "slash"), [("backup", ""), ("export", ""), ("export", "/")])
def test_a_symbolic_link_is_followed(endpoint, tmp_path, command, slash, exists):
    link, target = tmp_path / "link", tmp_path / "target"
    link.symlink_to("target")
    if exists:
        (target.mkdir if slash else target.touch)()
    assert run([command, f"{link}{slash}", endpoint]) == 0
    assert link.is_symlink()
    (file,) = target.iterdir() if slash else [target]
    assert b"value" in file.read_bytes()
