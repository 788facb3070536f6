"""Real hosts join, are drained and are killed, while a client reads back what it wrote.

``pytest -s`` prints the longest time without a write. That figure is informational, and is not asserted.
"""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from shardraft.cli.main import run
from shardraft.levels import FEATURE_LEVEL
from shardraft.types import HostId
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster, free_endpoint, process_cluster
from tests.process.server_process import ServerProcess, environment_of, python_of
from tests.upgrade import load, released

pytestmark = pytest.mark.slow

QUICK = "[limits]\nlog_bytes_max = 20000\n[planner]\nsettle_ms = 500\npoll_ms = 200\nfree_bytes_min = 0\n"
"""Makes the logs so short that new hosts need snapshots."""
SECONDS_MAX = 90


class Operator:
    """Runs CLI commands against a cluster, and adds hosts to it."""

    def __init__(self, cluster: ProcessCluster, capsys: pytest.CaptureFixture[str]) -> None:
        self._cluster = cluster
        self._capsys = capsys
        self.target = ["--endpoint", ",".join(cluster.voter_endpoints), "--timeout", "30"]

    def run_command(self, line: str, code: int = 0) -> str:
        """Run a command and assert its exit code. Returns its stdout, or its stderr if ``code`` is nonzero."""
        found = run([*line.split(), *self.target])
        output = self._capsys.readouterr()
        assert found == code, output
        return output.err if code else output.out

    def put_with_release(self, source_tree: Path, key: str, value: str) -> None:
        """Write with the command of an earlier version, whose hosts this version's client refuses."""
        command = [*python_of(source_tree), "-m", "shardraft", "put", key, value, *self.target]
        subprocess.run(command, env=environment_of(source_tree), check=True, capture_output=True)

    def add_host(self, host: HostId) -> None:
        cluster = self._cluster
        endpoint = cluster.endpoints[host] = free_endpoint()
        arguments = ("--join", self.target[1], "--config", str(cluster.directory / "limits.toml"))
        cluster.processes[host] = ServerProcess("host", host, endpoint, cluster.directory / str(host), *arguments)
        cluster.start(host)

    def wait_for_level(self) -> None:
        eventually(
            lambda: {one.level.in_use for one in self._cluster.view().hosts} == {FEATURE_LEVEL},
            within_seconds=SECONDS_MAX,
        )

    def wait_for_balance(self, hosts: Sequence[HostId], voters: int = 3) -> None:
        def is_even() -> bool:
            shards = self._cluster.view().shards
            holds = Counter(host for shard in shards for host in shard.hosts)
            leads = Counter(shard.leader for shard in shards)
            counts = [[counted[host] for host in hosts] for counted in (holds, leads)]
            is_complete = [sum(each) for each in counts] == [voters * self._cluster.shards, self._cluster.shards]
            return is_complete and {*holds} == {*hosts} and all(max(each) - min(each) < 2 for each in counts)

        eventually(is_even, within_seconds=SECONDS_MAX)


@contextmanager
def reading_back(cluster: ProcessCluster) -> Iterator[None]:
    command = [sys.executable, load.__file__, "growing", "", *cluster.voter_endpoints]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:
        try:
            assert client.stdout is not None
            while int(client.stdout.readline()) < 400:
                pass
            yield
            result = json.loads(client.communicate(timeout=SECONDS_MAX)[0].splitlines()[-1])
        finally:
            client.kill()
    assert result["wrong"] == []
    print(result)


@pytest.mark.nightly
def test_three_hosts_grow_to_five_and_shrink_to_three(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with process_cluster(tmp_path, shards=8, limits=QUICK) as cluster, reading_back(cluster):
        operator, processes = Operator(cluster, capsys), cluster.processes
        operator.add_host(4)
        operator.add_host(5)
        eventually(lambda: any(shard.hosts & {4, 5} for shard in cluster.view().shards), within_seconds=SECONDS_MAX)
        coordinator = processes[cluster.leader_of(1)]
        coordinator.kill()
        coordinator.start()
        operator.wait_for_balance((1, 2, 3, 4, 5))
        hosts = json.loads(operator.run_command("hosts --json"))["hosts"]
        assert [(host["id"], host["size_bytes"] > 0) for host in hosts] == [(host, True) for host in range(1, 6)]

        operator.run_command("drain 1 --no-wait")
        operator.run_command("drain 2 --no-wait")
        assert "would leave 2 live hosts" in operator.run_command("drain 3", code=1)
        eventually(lambda: any(not shard.hosts & {1, 2} for shard in cluster.view().shards), within_seconds=SECONDS_MAX)
        processes[4].kill()
        processes[4].start()
        for host in (1, 2):
            assert "it can be stopped" in operator.run_command(f"drain {host} --within {SECONDS_MAX}")
            assert processes[host].stop() == 0
        operator.wait_for_balance((3, 4, 5))


@pytest.mark.nightly
def test_placement_commands_succeed_or_fail_with_a_clear_message(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with process_cluster(tmp_path, limits=QUICK) as cluster:
        operator = Operator(cluster, capsys)
        operator.wait_for_level()
        assert "cannot heal" in operator.run_command("plan")
        assert "there is no host 9 in this cluster: its hosts are 1 2 3" in operator.run_command("drain 9", code=2)
        assert "was not drained" in operator.run_command("drain 2 --undo")
        assert "such as 90s" in operator.run_command("away 2 --for soon", code=2)
        assert "at most 30 days" in operator.run_command("away 2 --for 31d", code=2)
        for _ in range(2):
            assert "in maintenance for 90 min" in operator.run_command("away 2 --for 1h30m")
        assert "no majority" in operator.run_command("away 3 --for 1h", code=1)
        eventually(lambda: {shard.leader for shard in cluster.view().shards} == {1, 3}, within_seconds=SECONDS_MAX)
        operator.run_command("away 2 --undo")

        operator.run_command("plan --off")
        operator.add_host(4)
        eventually(lambda: "to host 4 (host" in operator.run_command("plan"), within_seconds=SECONDS_MAX)
        assert "the planner is off" in operator.run_command("drain 3", code=1)
        assert [shard["voters"] for shard in json.loads(operator.run_command("shards --json"))["shards"]] == [
            [1, 2, 3]
        ] * 4

        operator.run_command("away 4 --for 1h")  # Host 4 is in maintenance, so the drain cannot finish.
        assert json.loads(operator.run_command("plan --on --json"))["planner"] == "on"
        command = [sys.executable, "-m", "shardraft", "drain", "3", *operator.target]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, preexec_fn=_restore_sigint) as drain:
            assert drain.stderr is not None
            first = drain.stderr.readline()
            drain.send_signal(signal.SIGINT)
            assert "still holds 4 of 4 shards" in first
            assert "--undo cancels it" in drain.stderr.read()
        assert "draining" in operator.run_command("hosts")
        operator.run_command("drain 3 --undo")
        operator.run_command("away 4 --undo")
        operator.wait_for_balance((1, 2, 3, 4))

        assert "4" in operator.run_command("shards")
        operator.run_command(
            "member replace --host 3 --by 4"
        )  # Must work although some shards are already on both hosts.
        assert [shard["voters"] for shard in json.loads(operator.run_command("shards --json"))["shards"]] == [
            [1, 2, 4]
        ] * 4


def _restore_sigint() -> None:
    """Restore the default SIGINT handler, because a shell makes its background jobs ignore SIGINT."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)


def test_five_hosts_of_the_oldest_release_keep_five_voters(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    if why_not := released.unpack(tmp_path / "released"):
        pytest.skip(why_not)
    cluster = ProcessCluster(tmp_path, hosts=5, shards=5)
    operator = Operator(cluster, capsys)
    try:
        for process in cluster.processes.values():
            process.source_tree = tmp_path / "released"
        cluster.start()
        operator.put_with_release(tmp_path / "released", "colour", "blue")
        cluster.destroy()
        (tmp_path / "limits.toml").write_text(QUICK)
        for process in cluster.processes.values():
            process.source_tree = None
            process.start()
        operator.wait_for_level()
        operator.wait_for_balance((1, 2, 3, 4, 5), voters=5)
        assert not [
            step for step in json.loads(operator.run_command("plan --json"))["steps"] if step["action"] == "change"
        ]
        operator.run_command(f"drain 5 --within {SECONDS_MAX}")
        operator.wait_for_balance((1, 2, 3, 4))
        assert operator.run_command("get colour").strip() == "blue"
    finally:
        cluster.destroy()
