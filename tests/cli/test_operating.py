"""The commands that change a running cluster, each run as a subprocess against a real cluster."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from typing import Any

import pytest

from shardraft.levels import FEATURE_LEVEL
from tests.cli.test_commands import out, refused
from tests.dev_cluster import SHARDRAFT, DevCluster
from tests.eventually import eventually

pytestmark = pytest.mark.slow


def leaders(cluster: DevCluster) -> dict[int, int | None]:
    status = json.loads(cluster.shardraft("status", "--json").stdout)
    return {shard["shard"]: shard["leader"] for shard in status["shards"]}


def other_than(host: int | None) -> int:
    return 1 if host != 1 else 2


def test_transfer_moves_the_leadership_of_a_shard_and_reports_it(cluster: DevCluster) -> None:
    target = other_than(leaders(cluster)[1])
    ran = cluster.shardraft("transfer", "--shard", "1", "--to", str(target))
    assert out(ran).startswith(f"shard 1: host {target} leads, term ")
    assert ran.stderr.decode() == f"shard 1: transferring leadership to host {target}\n"
    assert leaders(cluster)[1] == target


def test_all_shards_are_transferred_at_once(cluster: DevCluster) -> None:
    result = json.loads(out(cluster.shardraft("transfer", "--all", "--to", "2", "--json")))
    assert {(each["shard"], each["leader"]) for each in result["done"]} == {(1, 2), (2, 2), (3, 2), (4, 2)}
    assert result["failed"] == []
    assert set(leaders(cluster).values()) == {2}


def test_a_transfer_to_an_unknown_host_is_refused(cluster: DevCluster) -> None:
    ran = cluster.shardraft("transfer", "--shard", "1", "--to", "9")
    assert (ran.returncode, ran.stdout) == (2, b"")
    assert "error: shard 1: host 9 holds no replica of shard 1; hosts " in ran.stderr.decode()
    assert "host 9 has no voter of any shard" in refused(cluster.shardraft("transfer", "--all", "--to", "9"), 2)


def test_transfer_requires_either_shard_or_all(cluster: DevCluster) -> None:
    refused(cluster.shardraft("transfer", "--to", "1"), 2)
    refused(cluster.shardraft("transfer", "--to", "1", "--all", "--shard", "1"), 2)


def test_compact_flushes_every_replica_and_compacts_its_log(cluster: DevCluster) -> None:
    out(cluster.shardraft("put", "snapshot/a", "x" * 10_000))

    def logs_are_short() -> bool:
        # The leader retains its log a little longer if a follower still lacks the last entry, so retry.
        result = json.loads(out(cluster.shardraft("compact", "--json")))
        assert {(each["shard"], each["host"]) for each in result["done"]} == {
            (shard, host) for shard in range(1, 5) for host in range(1, 4)
        }
        return all(each["log_bytes"] == 0 and each["first_index"] == each["index"] + 1 for each in result["done"])

    eventually(logs_are_short)
    lines = out(cluster.shardraft("compact", "--shard", "2")).splitlines()
    assert sorted(line.partition(":")[0] for line in lines) == [f"shard 2 on host {host}" for host in (1, 2, 3)]
    assert all("flushed through index" in line for line in lines)
    assert "no host holds shard 99" in refused(cluster.shardraft("compact", "--shard", "99"), 2)
    assert out(cluster.shardraft("get", "snapshot/a")) == "x" * 10_000 + "\n"


def test_the_status_lists_the_voters(cluster: DevCluster) -> None:
    status: dict[str, Any] = json.loads(cluster.shardraft("status", "--json").stdout)
    assert all(shard["voters"] == [1, 2, 3] for shard in status["shards"])
    assert all(shard["staging"] == shard["voters_outgoing"] == [] for shard in status["shards"])
    assert "change" not in out(cluster.shardraft("status"))


def test_the_feature_level_cannot_be_held_below_the_level_in_use(cluster: DevCluster) -> None:
    eventually(lambda: f"feature level {FEATURE_LEVEL} is in use" in out(cluster.shardraft("status")))
    assert f"is already at feature level {FEATURE_LEVEL}, which cannot be lowered" in refused(
        cluster.shardraft("level", "--hold", "0"), 1
    )
    assert (
        out(cluster.shardraft("level", "--hold", str(FEATURE_LEVEL)))
        == f"held at {FEATURE_LEVEL}; feature level {FEATURE_LEVEL} is in use\n"
    )
    assert json.loads(out(cluster.shardraft("level", "--release", "--json")))["done"] == [
        {"hold": None, "in_use": FEATURE_LEVEL}
    ]
    assert out(cluster.shardraft("level")).startswith("not held; feature level ")
    refused(cluster.shardraft("level", "--release", "--hold", "1"), 2)


def test_ctrl_c_inside_generated_code_has_the_usual_exit_code(tmp_path) -> None:
    (tmp_path / "interrupted.py").write_text(
        "from shardraft.cli.main import group, main\n"
        "group.main = lambda *_, **__: exec('raise KeyboardInterrupt')\n"
        "main()\n"
    )
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    assert subprocess.call([sys.executable, "-m", "interrupted"], env=environment) == 130


def test_ctrl_c_reports_that_started_changes_continue() -> None:
    command = [*SHARDRAFT, "transfer", "--shard", "1", "--to", "2", "--endpoint", "127.0.0.1:1", "--timeout", "60"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stderr is not None
        assert process.stderr.readline() == b"shard 1: transferring leadership to host 2\n"
        process.send_signal(signal.SIGINT)
        last = process.stderr.read().splitlines()[-1]
        assert last == b"error: interrupted; changes that have started continue (see shardraft status)"
        assert process.wait(30) == 130
