"""Earlier releases never take a part of a learner for a whole copy."""

import subprocess
from contextlib import ExitStack

import pytest

from shardraft.storage.backup_file import read_backup
from shardraft.types import Endpoint
from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.ports import reserve_ports
from tests.process.server_process import ServerProcess, environment_of, python_of
from tests.upgrade.released import LEVELS

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

RELEASES = [commit for commit, level in LEVELS.items() if level not in (0, 3)]
KEYS = [f"{number}-key" for number in range(6)]
READER = """
import sys
from shardraft.errors import ShardraftError
from shardraft_router import Stale
from shardraft_router.blocking import open_router

endpoint, seconds, *keys = sys.argv[1:]
with open_router(endpoint, timeout_seconds=30) as router:
    for key in keys:
        try:
            reading = router.read(key.encode(), policy=Stale(), timeout_seconds=float(seconds))
            print("found" if reading.value else "absent")
        except ShardraftError:
            print("failed")
"""


@pytest.mark.parametrize("commit", RELEASES, ids=lambda commit: commit[:7])
def test_reads_and_stale_backups_are_complete_or_fail(tmp_path, released):
    voter, first, _ = (Endpoint("127.0.0.1", port) for port in reserve_ports(3))
    host = ServerProcess("host", 1, voter, tmp_path / "host", f"--peer=1={voter}", "--shards=2")
    host.source_tree = released
    learner = ("learner", 101, first, tmp_path / "learner", f"--parent={voter}")
    parts = [ServerProcess(*learner, f"--part={number}/2") for number in (1, 2)]

    def run(*arguments):
        command = [*python_of(released), *map(str, arguments)]
        return subprocess.run(command, env=environment_of(released), stdout=subprocess.PIPE, text=True, check=False)

    def read(seconds):
        return set(run("-c", READER, first, seconds, *KEYS).stdout.split())

    def back_up(name):
        return run("-m", "shardraft", "backup", "--stale", tmp_path / name, f"--endpoint={first}").returncode

    with ExitStack() as stack:
        for process in (host, *parts):
            stack.callback(process.destroy)
            process.start()
        with open_router(str(voter), timeout_seconds=30) as router:
            router.put_many(dict.fromkeys(KEYS, b"value"))
            for part in parts:
                part.wait_for_event("started")
            try:
                eventually(lambda: [each.lag_entries for each in router.admin.view().learners] == [0, 0])
            except AssertionError as error:
                error.add_note(f"{router.admin.view().learners}; logs: {[each.events for each in (host, *parts)]}")
                raise
        assert read(30) == {"found"}
        host.kill()
        assert back_up("complete") == 0
        assert [each.state.revision > 0 for each in read_backup(tmp_path / "complete").shards] == [True, True]
        parts[1].kill()
        assert read(0.3) - {"found"} == {"failed"}
        assert back_up("incomplete") != 0
        assert not (tmp_path / "incomplete").exists()
        parts[0].kill()
        knows_parts = (released / "shardraft/shards/parts.py").exists()
        rolled_back = ServerProcess(*learner, *(["--part=1/2"] if knows_parts else []))
        rolled_back.source_tree = released
        stack.callback(rolled_back.destroy)
        rolled_back.start()
        if knows_parts:
            rolled_back.wait_for_event("started")
        else:
            assert rolled_back.exit_code() == 1
            assert "has format 2" in str(rolled_back.events)
