"""Version 0.6.0 installs and updates a deployment that has a history, and its own deployments get one."""

import subprocess

import pytest

from shardraft.deploy.changes import Changes
from shardraft.deploy.description import Client
from shardraft.deploy.directory import init_deployment, update_deployment
from shardraft.errors import Conflict
from tests.deploy.installing_credentials import HOST, copy_of, edit_tokens, install, is_revoked, token_names
from tests.process.server_process import environment_of, python_of
from tests.upgrade.released import LEVELS

EARLIER = [commit for commit in LEVELS if commit.startswith("374e0b9")]
pytestmark = [pytest.mark.slow, pytest.mark.parametrize("commit", EARLIER, ids=lambda commit: commit[:7])]

INSTALL = """
import contextlib, os, pathlib, sys
from shardraft.deploy.install import Installation, InstallOptions
from shardraft.deploy.system import Account, System, UnitState

directory, root = map(pathlib.Path, sys.argv[1:])

class StandIn(System):
    config_dir, data_root, unit_dir, lock_path = root / "etc", root / "data", root / "units", root / "lock"
    commands = 0
    def has_systemd(self): return True
    def check_root(self): pass
    def check_program(self, program): pass
    def account(self): return Account(os.geteuid(), os.getegid())
    def acting_as(self, account): return contextlib.nullcontext()
    def unit_state(self, unit): return UnitState(state="active", invocation=str(self.commands), is_enabled=True)
    def run(self, *command): self.commands += 1

Installation(directory, InstallOptions(program=("/bin/shardraft",), force=True), StandIn(), print).run()
"""


@pytest.fixture
def earlier(released):
    def run(*arguments):
        command = [*python_of(released), *map(str, arguments)]
        result = subprocess.run(command, cwd=released, env=environment_of(released), capture_output=True, text=True)
        assert result.returncode == 0, result.stderr
        return result.stdout

    return run


def test_the_earlier_version_installs_reads_and_updates_the_files(tmp_path, earlier):
    prod, etc = tmp_path / "prod", tmp_path / "etc"
    init_deployment(prod, Changes(hosts=[HOST], clients=[Client("former")], access_tokens=True))
    edit_tokens(prod, "create", "first", 1)
    edit_tokens(prod, "create", "second", 1)
    update_deployment(prod)
    copy = copy_of(prod)
    earlier("-c", INSTALL, prod / HOST, tmp_path)
    edit_tokens(prod, "revoke", "first", 2)
    update_deployment(prod, forget=["former"])
    assert "restart" not in earlier("-c", INSTALL, prod / HOST, tmp_path)
    forced = copy_of(etc, "forced")
    assert "first stays revoked" in install(copy / HOST, forced, force=True)
    assert "Nothing has changed" in earlier("-m", "shardraft", "deploy", "update", prod)
    earlier("-m", "shardraft", "deploy", "update", prod, "--renew=all")
    install(prod / HOST, etc)
    assert earlier("-m", "shardraft", "tokens", "list", "--file", etc / "tokens.json").startswith("second ")
    earlier("-m", "shardraft", "tokens", "revoke", "second", "--file", etc / "tokens.json")
    assert "restart" not in earlier("-c", INSTALL, prod / HOST, tmp_path)
    edit_tokens(copy, "create", "third", 3)
    update_deployment(copy)
    with pytest.raises(Conflict, match="does not descend"):
        install(copy / HOST, etc)
    install(copy / HOST, etc, force=True)
    assert is_revoked(copy / "former", at=etc / "host-1")
    assert "first" not in token_names(etc)


def test_a_deployment_of_the_earlier_version_gets_its_history_with_the_first_change(tmp_path, earlier):
    prod, etc = tmp_path / "prod", tmp_path / "etc"
    earlier("-m", "shardraft", "deploy", "init", prod, f"--host={HOST}", "--tokens")
    edit_tokens(prod, "create", "first", 1)
    earlier("-m", "shardraft", "deploy", "update", prod)
    earlier("-c", INSTALL, prod / HOST, tmp_path)
    copy = copy_of(prod)
    assert update_deployment(prod).machines == ()
    edit_tokens(prod, "revoke", "first", 2)
    update_deployment(prod)
    install(prod / HOST, etc)
    edit_tokens(copy, "create", "second", 3)
    earlier("-m", "shardraft", "deploy", "update", copy)
    with pytest.raises(Conflict, match="does not descend"):
        install(copy / HOST, etc)
    assert "add the access token second" in install(copy / HOST, etc, force=True)
    assert token_names(etc) == {"second"}
