"""The deployment of an earlier version needs no change, and keeps its revocations through later ones."""

import pytest

from shardraft.deploy.directory import update_deployment
from shardraft.errors import Conflict
from tests.deploy.installing_credentials import HOST, contents, copy_of, edit_tokens, install, token_names
from tests.upgrade.conftest import run_command, run_python, since, versions

pytestmark = pytest.mark.slow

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


@versions(*since("0.6.0"))
def test_a_deployment_is_unchanged_by_an_update_and_recognizes_a_second_copy(tmp_path, released):
    prod, etc = tmp_path / "prod", tmp_path / "etc"
    run_command(released, "deploy", "init", prod, f"--host={HOST}", "--tokens")
    edit_tokens(prod, "create", "first", 1)
    run_command(released, "deploy", "update", prod)
    run_python(released, "-c", INSTALL, prod / HOST, tmp_path)
    copy = copy_of(prod)
    assert update_deployment(prod).machines == ()
    assert contents(prod / HOST) == contents(copy / HOST)
    install(prod / HOST, etc)
    assert token_names(etc) == {"first"}
    edit_tokens(prod, "revoke", "first", 2)
    update_deployment(prod)
    install(prod / HOST, etc)
    edit_tokens(copy, "create", "second", 3)
    run_command(released, "deploy", "update", copy)
    with pytest.raises(Conflict, match="does not descend"):
        install(copy / HOST, etc)
    assert "add the access token second" in install(copy / HOST, etc, force=True)
    assert token_names(etc) == {"second"}
