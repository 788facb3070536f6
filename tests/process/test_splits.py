"""Manual splits on real processes, and which clusters allow splits by default."""

import json
import shutil
import urllib.request

import pytest

import shardraft.testing
from shardraft.cli.main import run
from shardraft_router.blocking import open_router
from tests.dev_cluster import dev_cluster
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster, process_cluster
from tests.process.test_growing import Operator
from tests.upgrade import released

pytestmark = pytest.mark.slow

DATA = {b"{user%03d}/name" % number: b"%d" % number for number in range(200)}


@pytest.fixture
def command(capsys):
    def run_command(endpoints, line, code=0):
        """Run a CLI command, assert its exit code, and return its stdout and stderr."""
        found = run([*line.split(), "--endpoint", ",".join(endpoints), "--timeout", "30"])
        printed = capsys.readouterr()
        assert found == code, printed
        return printed

    return run_command


def test_a_new_hash_cluster_splits_and_restarts_with_its_original_command_line(tmp_path, command):
    arguments = ("--hosts", "1", "--shards", "1", "--learners", "1")
    with dev_cluster(tmp_path, *arguments) as cluster, open_router(cluster.endpoints) as router:
        router.put_many(DATA)
        assert router.admin.reshape().on
        assert json.loads(command(cluster.endpoints, "split 1 --json").out)["new_shard"] == 2
        assert router.admin.split(2).new_shard == 3
        assert {router.admin.shard_of(b"key-%d" % number) for number in range(100)} == {1, 2, 3}
        eventually(lambda: router.admin.health().findings == ())  # The learner gets the new shards a little later.
        with urllib.request.urlopen(f"http://{cluster.ready_info['http']}/v1/kv/%7Buser007%7D/name") as response:
            assert response.read() == b"7"
        assert "is off" in command(cluster.endpoints, "reshape --off").out
    with dev_cluster(tmp_path, *arguments) as cluster, open_router(cluster.endpoints) as router:
        assert dict(router.scan()) == DATA
        assert "shardraft reshape --on" in command(cluster.endpoints, "split 1", code=1).err
        assert len(json.loads(command(cluster.endpoints, "status --json").out)["shards"]) == 3
        slots = [each["first_slot"] for each in json.loads(command(cluster.endpoints, "shards --json").out)["shards"]]
        assert 0 == slots[0] < slots[1] < slots[2]
        assert "shards 1-3" in command(cluster.endpoints, "tree").out


def test_a_range_cluster_splits_outside_tags_once_that_is_allowed(command):
    with (
        shardraft.testing.cluster(shards=1, learners=1, partitioning="range") as cluster,
        open_router(cluster.endpoints, timeout_seconds=30) as router,
    ):
        endpoints = cluster.endpoints
        router.put_many(DATA)
        assert "shardraft reshape --on" in command(endpoints, "split 1", code=1).err
        cluster.kill(101)
        assert "no contact with learner 101" in command(endpoints, "reshape --on").err
        assert 'shard 2 begins at key "{user150}"' in command(endpoints, "split 1 --at {user150}/name").out
        assert "was already split" in command(endpoints, "split 1 --at {user150}/other").out
        assert "which is in shard 2" in command(endpoints, "split 1 --at {user170}", code=2).err
        cluster.kill(3)
        assert b"{user070" < router.admin.split(1).key < b"{user080"
        for host in (3, 101, 1):
            cluster.restart(host)
        assert dict(router.scan()) == DATA
        eventually(lambda: router.admin.health().findings == ())
        assert len(router.admin.view().shards) == 3


def test_an_emptied_host_rejoins_after_a_split_and_does_not_switch_reshaping_on(tmp_path, command):
    with process_cluster(tmp_path, shards=1) as cluster, open_router(cluster.voter_endpoints) as router:
        router.put_many(DATA)
        command(cluster.voter_endpoints, "split 1")
        router.admin.reshape(False)
        emptied = cluster.processes[3]
        emptied.kill()
        shutil.rmtree(emptied.data_dir)
        emptied.more_arguments = ("--rejoin-if-empty",)
        emptied.start()
        emptied.wait_for_event("rejoined")
        eventually(lambda: [shard.in_sync for shard in router.admin.view().shards] == [(1, 2, 3)] * 2)
        assert [reply.shard_map.is_reshaping for reply in router.admin.survey()] == [False] * 3
        assert dict(router.scan()) == DATA


def test_a_late_founder_does_not_switch_reshaping_on_in_an_upgraded_cluster(tmp_path, capsys):
    if why_not := released.unpack(tmp_path / "released"):
        pytest.skip(why_not)
    cluster = ProcessCluster(tmp_path, shards=1)
    operator = Operator(cluster, capsys)
    try:
        for host in (1, 2):
            cluster.processes[host].source_tree = tmp_path / "released"
        cluster.start(1, 2)
        operator.put_with_release(tmp_path / "released", "colour", "blue")
        cluster_id = cluster.shard_map().cluster_id
        for host in (1, 2):
            cluster.processes[host].kill()
            cluster.processes[host].source_tree = None
        cluster.start()
        cluster.wait_until_ready()
        operator.wait_for_level()
        assert "reshaping is off" in operator.run_command("split 1 --at colour", code=1)
        operator.run_command("reshape --on")
        assert "shard 1 is split" in operator.run_command("split 1 --at colour")
        assert (operator.run_command("get colour"), cluster.shard_map().cluster_id) == ("blue\n", cluster_id)
    finally:
        cluster.destroy()
