"""Drills for processes and programs of version 0.1.0."""

import subprocess

import pytest

from shardraft.levels import FEATURE_LEVEL
from tests.drills.drill import drill
from tests.process.server_process import environment_of, python_of
from tests.upgrade.released import LEVELS, unpack

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


@pytest.fixture
def released(site):
    site.certificates = False
    (commit,) = [commit for commit, level in LEVELS.items() if level == 1]
    if reason := unpack(site.directory / "released", commit):
        pytest.skip(reason)
    return site.directory / "released"


@drill("readiness-unknown")
def test_an_old_host_is_upgraded(site, released):
    (site.directory / "settings.toml").write_text("")
    site.prepare(machines=(1,))
    site.processes[1].source_tree = released
    site.found()
    site.reported("readiness-unknown", "upgrade it")
    site.processes[1].source_tree = None
    site.restart(1)
    site.cleared("readiness-unknown")


@drill("outdated-backup")
def test_a_backup_is_taken_again_with_this_version(site, released):
    site.found(machines=(1,), shards=2)
    site.wait(lambda: site.status(1).level.in_use == FEATURE_LEVEL)
    site.write(40)
    site.run("reshape", "--off")
    with site.router() as router:
        router.transact(lambda transaction: [transaction.put(*item) for item in site.acknowledged.items()])
    backup = ["-m", "shardraft", "backup", site.directory / "old", "--endpoint", site.endpoints[0]]
    subprocess.run([*python_of(released), *backup], env=environment_of(released), check=True)
    site.reported("outdated-backup", "upgrade the program that makes backups, and take a new one")
    site.run("backup", site.directory / "new")
    site.cleared("outdated-backup")
