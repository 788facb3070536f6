"""The commands ``backup``, ``restore`` and ``recover``, run against real hosts."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import anyio
import attrs
import pytest
from click.testing import CliRunner

import shardraft_router
from shardraft import open_local
from shardraft.admin.backup import back_up as backup_procedure
from shardraft.admin.inventory import take_inventory
from shardraft.admin.procedure import request_one
from shardraft.cli.main import group
from shardraft.errors import Conflict, InvalidArgument, ShardraftError, StorageError, Unavailable
from shardraft.placement.state import state_of
from shardraft.requests import AddressReply, LearnerAddress
from shardraft.requests.placement import PushMapRequest
from shardraft.requests.recovery import FenceRequest, RecoveryReply
from shardraft.shards.lineage import NUMBERS_GAP, SMALL_GAP
from shardraft.storage.backup_file import BackupFile, read_backup
from shardraft.testing import BlockingCluster, cluster
from shardraft_router import AtLeast
from shardraft_router.blocking import open_router
from tests.admin.running import run_procedure
from tests.dev_cluster import SHARDRAFT
from tests.eventually import eventually

pytestmark = pytest.mark.slow

ITEMS = {b"key-%d" % number: b"%d" % number * 50 for number in range(200)}
SMALL_CHUNKS = {"limits": {"snapshot_chunk_bytes": 1024}}
TIMEOUT_SECONDS = 60.0


def run(name: str, *arguments: object) -> Any:
    """Run a command with --json and return its parsed output. Errors are raised instead of printed."""
    result = CliRunner().invoke(
        group, [name, *map(str, arguments), "--json"], catch_exceptions=False, standalone_mode=False
    )
    assert result.return_value == 0, result.output
    return json.loads(result.stdout)


def fill(hosts: BlockingCluster, items: dict[bytes, bytes]) -> None:
    with open_router(hosts.endpoints, timeout_seconds=TIMEOUT_SECONDS) as router:
        router.put_many(items)


def contents(hosts: BlockingCluster) -> dict[bytes, bytes]:
    with open_router(hosts.endpoints, timeout_seconds=TIMEOUT_SECONDS) as router:
        return router.get_many([*ITEMS, b"lease", b"later"])


def tokens_of(hosts: BlockingCluster) -> tuple[str, str]:
    """Return a causal read token and a watch token."""
    with open_router(hosts.endpoints, timeout_seconds=TIMEOUT_SECONDS) as router, router.watch(key=b"key-0") as changes:
        causal = router.causal()
        router.put(b"key-0", ITEMS[b"key-0"])
        return causal.token, changes.next().token


def check_refused(hosts: BlockingCluster, read_token: str, watch_token: str) -> None:
    with open_router(hosts.endpoints, timeout_seconds=TIMEOUT_SECONDS) as router:
        with pytest.raises(ShardraftError, match=r"recover|cluster"):
            router.read(b"key-0", AtLeast(read_token))
        with (
            pytest.raises(ShardraftError, match=r"recover|cluster"),
            router.watch(key=b"key-0", token=watch_token) as old,
        ):
            old.next()


def wait_until_equal(hosts: BlockingCluster) -> None:
    """Wait until all running replicas of each shard have the same last index, and have committed it."""

    def are_equal() -> bool:
        with open_router(hosts.endpoints, timeout_seconds=TIMEOUT_SECONDS) as router:
            found = run_procedure(router, take_inventory(list(map(hosts.endpoint_of, hosts.pids))))
        positions = {(each.shard, index) for each in found.holdings for index in (each.last_index, each.commit_index)}
        return len(positions) == len(found.shard_map.shards)

    eventually(are_equal, within_seconds=TIMEOUT_SECONDS)


def without_the_learner(endpoints):
    found = yield from take_inventory(endpoints)
    map_reply = attrs.evolve(found.nodes[3].map_reply, learners=(LearnerAddress(101, found.nodes[101].endpoint, 1, 3),))
    return attrs.evolve(found, nodes={3: attrs.evolve(found.nodes[3], map_reply=map_reply)})


def wait_for_line(hosts: BlockingCluster, host: int, text: str) -> None:
    eventually(lambda: text in hosts.log_of(host), within_seconds=TIMEOUT_SECONDS)


def test_a_backup_is_restored_host_by_host_and_old_hosts_and_clients_are_rejected(tmp_path: Path) -> None:
    file = tmp_path / "monday.backup"
    with (
        cluster(learners=1, config=SMALL_CHUNKS) as hosts,
        open_router(hosts.endpoints, timeout_seconds=TIMEOUT_SECONDS) as old,
    ):
        old.put_many(ITEMS)
        revision = old.put(b"lease", b"held", ttl_seconds=3600)
        saved = run("backup", file, "--endpoint", hosts.endpoint, "--timeout", TIMEOUT_SECONDS)
        assert saved["keys"] == len(ITEMS) + 1
        assert run("backup", "--check", file) == saved
        tokens = tokens_of(hosts)
        old.put(b"later", b"not saved")

        ticket: list[str] = []
        for host in (1, 2):
            hosts.kill(host)
            shutil.rmtree(hosts.data_dir / f"host-{host}")
            restored = run("restore", file, "--id", host, "--data-dir", hosts.data_dir / f"host-{host}", *ticket)
            ticket = ["--ticket", restored["ticket"]]
            hosts._launch(host)  # Reuses the host's original command line.
        assert restored["cluster"] != saved["cluster"]
        wait_for_line(hosts, 3, "start it on a directory that shardraft restore made")
        hosts.kill(3)
        wait_for_line(hosts, 101, "start it on an empty data directory")

        assert contents(hosts) == {**ITEMS, b"lease": b"held"}
        check_refused(hosts, *tokens)
        with open_router(hosts.endpoints, timeout_seconds=TIMEOUT_SECONDS) as router:
            assert router.put(b"lease", b"again", if_revision=revision) > NUMBERS_GAP

        def refusal() -> str:
            with pytest.raises(ShardraftError) as refused:
                old.get(b"lease", timeout_seconds=0.5)
            return str(refused.value)

        eventually(lambda: "open a new client" in refusal(), within_seconds=TIMEOUT_SECONDS)

        shutil.rmtree(hosts.data_dir / "host-3")
        hosts._launch(3)
        wait_for_line(hosts, 3, "was restored from a backup: add --rejoin-if-empty")
        eventually(lambda: 3 not in hosts.pids, within_seconds=TIMEOUT_SECONDS)


def test_the_last_host_recovers_from_a_learner_and_lost_hosts_are_fenced(tmp_path: Path) -> None:
    with cluster(learners=1, config=SMALL_CHUNKS) as hosts:
        there = ("--endpoint", f"{hosts.endpoint},{hosts.endpoint_of(101)}")
        hosts.kill(3)
        fill(hosts, ITEMS)
        assert run("recover", "--lost", 3, *there)["done"] == []
        tokens = tokens_of(hosts)
        wait_until_equal(hosts)
        hosts.kill(1)
        hosts.kill(2)
        hosts.restart(3)

        with pytest.raises(Unavailable):
            run("backup", tmp_path / "last", *there, "--timeout", 0.5)
        assert list(tmp_path.iterdir()) == []
        assert run("backup", tmp_path / "last", "--stale", *there)["keys"] == len(ITEMS)
        assert [each["recovered"] for each in run("recover", *there)["done"]] == [False, False]
        with pytest.raises(Conflict, match="host 2 is unreachable"):
            run("recover", "--lost", 1, *there)
        with pytest.raises(Conflict, match="host 3 is reachable"):
            run("recover", "--lost", "1,2,3", *there)
        with pytest.raises(InvalidArgument, match="no host 7"):
            run("recover", "--lost", "1,2,7", *there)
        with pytest.MonkeyPatch.context() as patch:
            inventories = iter([take_inventory, without_the_learner])
            patch.setattr("shardraft.admin.recover_splits.take_inventory", lambda target: next(inventories)(target))
            with pytest.raises(Unavailable, match="learner 101 became unreachable"):
                run("recover", "--lost", "1,2", "--allow-empty", *there)
            patch.setattr("shardraft.admin.recover_splits.take_inventory", without_the_learner)
            assert "learners 101 are unreachable" in CliRunner().invoke(group, ["recover", *there]).stderr

        assert [each["source"] for each in run("recover", "--lost", "1,2", *there)["done"]] == ["learner 101"] * 2
        assert run("recover", "--lost", "1,2", *there)["done"] == []
        wait_until_equal(hosts)
        hosts.restart(3)
        hosts._launch(1)
        wait_for_line(hosts, 1, "was given up as lost by shardraft recover")
        eventually(lambda: 1 not in hosts.pids, within_seconds=TIMEOUT_SECONDS)
        assert contents(hosts) == ITEMS
        check_refused(hosts, *tokens)


def test_each_shard_is_untouched_or_recovered_from_a_survivor_or_a_backup(tmp_path: Path) -> None:
    # Shard 1 is on hosts 1, 2 and 3; shard 2 on hosts 4, 5 and 1; shard 3 on hosts 2, 3 and 4.
    with cluster(hosts=5, shards=3) as hosts, open_router(hosts.endpoints, timeout_seconds=TIMEOUT_SECONDS) as router:
        there = ("--endpoint", hosts.endpoint, "--timeout", TIMEOUT_SECONDS)
        router.put_many(ITEMS)
        run("backup", tmp_path / "saved", *there)
        router.put_many(dict.fromkeys(ITEMS, b"newer"))
        shard_of = {key: router.admin.shard_of(key) for key in ITEMS}
        wait_until_equal(hosts)
        for host in (1, 2, 3):
            hosts.kill(host)

        with pytest.raises(Conflict, match="no data is left for shards 1"):
            run("recover", "--lost", "1,2,3", *there)
        done = run("recover", "--lost", "1,2,3", "--backup", tmp_path / "saved", *there)["done"]
        assert [(each["shard"], each["source"]) for each in done] == [(1, "the backup"), (3, "host 4")]
        state = state_of(router.admin.survey())
        assert [host for host in state.hosts if state.is_dead(host)] == [1, 2, 3], "the planner must not wait for them"
        assert "split-cancelled" not in [finding.code for finding in router.admin.health().findings]
        assert contents(hosts) == {key: value if shard_of[key] == 1 else b"newer" for key, value in ITEMS.items()}
        for shard, key in {shard: key for key, shard in shard_of.items()}.items():
            assert (router.put(key, b"by the client of before") > NUMBERS_GAP) == (shard != 2)


def test_a_connected_host_is_not_fenced_and_a_shard_without_survivors_may_restart_empty() -> None:
    # Shard 1 is on hosts 1, 2 and 3; shard 2 on hosts 4, 5 and 1.
    with cluster(hosts=5, shards=2) as hosts, open_router(hosts.endpoints, timeout_seconds=TIMEOUT_SECONDS) as router:
        router.put_many(ITEMS)
        kept = {key: value for key, value in ITEMS.items() if router.admin.shard_of(key) == 2}
        for host in (1, 2, 3):
            hosts.kill(host)
        router.put_many(kept)  # Ensures that hosts 4 and 5 are connected to each other.
        for is_trial in (True, False):
            with pytest.raises(Conflict, match="host 4 is still connected to host 5"):
                run_procedure(router, request_one(hosts.endpoint_of(4), FenceRequest(1, (5,), is_trial), RecoveryReply))

        done = run(
            "recover", "--lost", "1,2,3", "--allow-empty", "--endpoint", hosts.endpoint, "--timeout", TIMEOUT_SECONDS
        )
        assert [(each["shard"], each["source"]) for each in done["done"]] == [(1, "nothing")]
        assert contents(hosts) == kept
        assert router.put(min(ITEMS.keys() - kept.keys()), b"anew") > NUMBERS_GAP


@pytest.fixture(scope="module")
def single():
    with cluster(hosts=1, config=SMALL_CHUNKS) as hosts:
        fill(hosts, ITEMS)
        yield hosts


def test_a_backup_is_piped_into_a_restore(single, tmp_path):
    def invoke(command, *arguments, data=None):
        return CliRunner().invoke(
            group, [command, "-", *arguments], data, catch_exceptions=False, standalone_mode=False
        )

    saved = invoke("backup", "--endpoint", single.endpoint)
    assert "is intact: 200 keys" in saved.stderr
    assert "is intact: 200 keys" in invoke("backup", "--check", data=saved.stdout_bytes).stdout
    target = ("--id", "1", "--data-dir", str(tmp_path / "new"))
    with pytest.raises(StorageError, match="standard input is damaged"):
        invoke("restore", *target, data=saved.stdout_bytes[:-1])
    assert not (tmp_path / "new").exists()
    assert "restored the backup" in invoke("restore", *target, data=saved.stdout_bytes).stdout


def test_backup_and_recover_show_the_bytes_copied_and_the_total_of_each_shard(tmp_path, monkeypatch):
    monkeypatch.setattr("shardraft.cli.common.progress.PROGRESS_LINE_SECONDS", 0)

    def completed_copies(*arguments):
        options = ["--endpoint", hosts.endpoint, "--timeout", str(TIMEOUT_SECONDS)]
        stderr = CliRunner().invoke(group, [*arguments, *options], catch_exceptions=False).stderr
        return re.findall(r"^copying a shard: (.+) of \1$", stderr, re.MULTILINE)

    with cluster(hosts=5, shards=1) as hosts:
        fill(hosts, ITEMS)
        file = str(tmp_path / "saved")
        (size,) = completed_copies("backup", file)
        for host in (1, 2, 3):
            hosts.kill(host)
        assert completed_copies("recover", "--lost", "1,2,3", "--backup", file) == [size]


def test_a_backup_into_a_closed_pipe_fails_and_leaves_no_file(single, tmp_path):
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        command, environment = [*SHARDRAFT, "backup", "-", "--endpoint", single.endpoint], {"TMPDIR": str(tmp_path)}
        ran = subprocess.run(command, stdout=pipe, stderr=subprocess.PIPE, env=os.environ | environment, check=False)
    assert ran.returncode == 1
    assert ran.stderr.endswith(b"the backup is incomplete\n")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("is_explicit", [False, True])
def test_a_backup_distinguishes_a_timeout_of_ten_seconds_from_the_default(is_explicit, tmp_path, monkeypatch):
    timeouts = []

    def record(*arguments, **named):
        timeouts.append(named["timeout_us"])
        return backup_procedure(*arguments, **named)

    monkeypatch.setattr("shardraft_router.admin.back_up", record)
    options, flags = ({"timeout_seconds": 10.0}, ["--timeout", 10]) if is_explicit else ({}, [])
    with cluster(hosts=1) as hosts, open_router(hosts.endpoints, **options) as router:
        router.admin.backup(BackupFile(tmp_path / "router"))
        run("backup", tmp_path / "command", "--endpoint", hosts.endpoint, *flags)
    with open_local(tmp_path / "data", **options) as store:
        store.admin.backup(BackupFile(tmp_path / "store"))
    assert timeouts == [10_000_000 if is_explicit else None] * 3


@pytest.mark.parametrize("given_to", ["command", "call", "router"])
def test_an_explicit_timeout_ends_the_wait_of_a_backup_for_its_hosts(given_to, tmp_path, monkeypatch):
    with cluster(hosts=1) as hosts:
        fill(hosts, ITEMS)

        class InterruptedFile(BackupFile):
            def commit_shard(self):
                hosts.kill(1)

        def back_up():
            if given_to == "command":
                monkeypatch.setattr("shardraft.cli.backup.BackupFile", InterruptedFile)
                return run("backup", tmp_path / "saved", "--endpoint", hosts.endpoint, "--timeout", 3)
            with open_router(hosts.endpoints, **{"timeout_seconds": 3} if given_to == "router" else {}) as router:
                file = InterruptedFile(tmp_path / "saved")
                return router.admin.backup(file, timeout_seconds=3 if given_to == "call" else None)

        with pytest.raises(Unavailable, match="no host can be reached after 3 s"):
            back_up()


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_the_async_client_runs_one_backup_at_a_time(single, tmp_path, backend):
    async def program():
        async with shardraft_router.open_router(single.endpoints, timeout_seconds=TIMEOUT_SECONDS) as router:

            def start_another(event):
                anyio.from_thread.run(router.admin.backup, BackupFile(tmp_path / "second"))

            with pytest.raises(ShardraftError, match="already running a backup"):
                await router.admin.backup(
                    BackupFile(tmp_path / "first"), on_progress=start_another, timeout_seconds=0.5
                )
            assert (await router.admin.recover()).healthy_shards == (1, 2)
            with pytest.raises(Conflict, match="no majority"):
                await router.admin.away(1, 60, check=True)
            return await router.admin.backup(BackupFile(tmp_path / "saved"))

    assert sum(shard.keys for shard in anyio.run(program, backend=backend).shards) == len(ITEMS)
    assert list(tmp_path.iterdir()) == [tmp_path / "saved"]


def test_endpoints_of_two_clusters_are_refused(single):
    with cluster(hosts=1, shards=1) as other, pytest.raises(Conflict, match="different clusters"):
        run("recover", "--endpoint", f"{single.endpoint},{other.endpoint}")


def test_backup_restore_and_recover_around_splits(tmp_path: Path) -> None:
    with cluster(shards=1) as hosts, open_router(hosts.endpoints, timeout_seconds=TIMEOUT_SECONDS) as router:
        there = ("--endpoint", hosts.endpoint, "--timeout", TIMEOUT_SECONDS)
        hosts.kill(3)
        router.put_many(ITEMS)
        router.put(b"lease", b"held", ttl_seconds=3600)
        run("backup", tmp_path / "before", *there)
        assert [router.admin.split(shard).new_shard for shard in (1, 2)] == [2, 3]
        router.put(b"later", b"after the splits")
        assert len(run("backup", tmp_path / "after", *there)["shards"]) == 3
        split_map = read_backup(tmp_path / "after").shard_map

        # Host 3 receives the split shard map but has no data, so all three shards must come from the earlier backup.
        hosts.kill(1)
        hosts.kill(2)
        hosts.restart(3)
        with open_router([hosts.endpoint_of(3)], timeout_seconds=TIMEOUT_SECONDS) as survivor:
            run_procedure(survivor, request_one(hosts.endpoint_of(3), PushMapRequest(0, split_map), AddressReply))
        done = run("recover", "--lost", "1,2", "--backup", tmp_path / "before", *there)["done"]
        assert [(each["shard"], each["source"]) for each in done] == [(shard, "the backup") for shard in (3, 2, 1)]
        assert router.admin.split(3).new_shard > SMALL_GAP
        assert dict(router.scan()) == {**ITEMS, b"lease": b"held"}

        hosts.kill(3)
        ticket: list[str] = []
        for host in (1, 2, 3):
            shutil.rmtree(hosts.data_dir / f"host-{host}")
            directory = ("--data-dir", hosts.data_dir / f"host-{host}")
            ticket = ["--ticket", run("restore", tmp_path / "after", "--id", host, *directory, *ticket)["ticket"]]
            hosts._launch(host)
        with open_router(hosts.endpoints, timeout_seconds=TIMEOUT_SECONDS) as restored:
            assert dict(restored.scan()) == {**ITEMS, b"lease": b"held", b"later": b"after the splits"}
            wait_until_equal(hosts)
            assert restored.admin.split(2).new_shard == 4
            assert restored.get_many(ITEMS) == ITEMS
