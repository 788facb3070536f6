"""``compact`` says that it discards history, and an undo then reports the loss."""

import pytest

from shardraft.cli.main import run
from tests.cli.test_revert import hosts, router, shardraft  # noqa: F401

# ruff: noqa: F811

pytestmark = pytest.mark.slow


def test_snapshot_save_of_other_stores_leads_to_backup(shardraft):
    assert "did you mean backup?" in shardraft("snapshot", "save", "file", code=2).err


def test_the_help_of_compact_says_what_it_costs(capsys):
    assert run(["compact", "--help"]) == 0
    assert "It discards history" in capsys.readouterr().out


def test_an_undo_fails_if_every_log_was_compacted_and_its_advice_restores_the_backup(router, shardraft):
    router.put(b"p/saved", b"1")
    shardraft("backup", "night")
    router.put_many({b"p/%d" % number: b"" for number in range(50)})
    router.delete_prefix(b"p/")
    warnings = shardraft("compact").err
    assert "history that an undo needs" in warnings
    shardraft("archive", "rescue", "--once", "--base=night", code=1)
    undelete = "revert", "--prefix=p/", "--from=rescue", "--undelete", "--since=1h"
    shardraft(*undelete, "--dry-run", code=1)
    assert "revert from a backup" in shardraft(*undelete, "--yes", code=1).err
    shardraft("revert", "--prefix=p/", "--from=night", "--only-missing", "--yes")
    assert router.get(b"p/saved") == b"1"
