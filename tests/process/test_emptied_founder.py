"""The only founder of a grown cluster restarts empty. Each test follows one part of its error's advice."""

import shutil

import pytest

from shardraft.cli.main import run
from shardraft.errors import ShardraftError
from shardraft.server.startup.former_cluster import MARKER_NAME
from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster, free_endpoint
from tests.process.test_founding import restart_with

pytestmark = pytest.mark.slow


def start_founder(cluster):
    return restart_with(cluster, 1, f"--peer=1={cluster.endpoints[1]}", "--shards=1")


def get(endpoints, key, seconds=30):
    with open_router(endpoints, timeout_seconds=seconds) as router:
        return router.get(key)


@pytest.fixture
def cluster(tmp_path):
    """Hosts 2 and 3 have the key ``former``. Host 1 has acknowledged ``new`` while they were down, and has exited."""
    cluster = ProcessCluster(tmp_path, shards=1)
    try:
        start_founder(cluster)
        first = cluster.voter_endpoints[0]
        for host in (2, 3):
            restart_with(cluster, host, f"--join={first}").wait_for_event("founding-id-stored")
        eventually(lambda: len(cluster.shard_map().hosts) == 3)
        for host in (2, 3):
            assert run(["member", "add", f"--host={host}", "--endpoint", first, "--timeout=60"]) == 0
        with open_router(first, timeout_seconds=30) as router:
            router.put("former", b"paid")
        cluster.wait_until_ready()
        cluster.destroy()
        cluster.processes[1].data_dir.rename(tmp_path / "former")
        founder = start_founder(cluster)
        with open_router(first, timeout_seconds=30) as router:
            router.put("new", b"paid")
        cluster.start(2, 3)
        assert founder.exit_code() == 1
        yield cluster
    finally:
        cluster.destroy()


def advice_of(cluster):
    return cluster.processes[1].wait_for_event("failed", reason="of a former cluster")["reason"]


def test_the_founder_rejoins_the_former_cluster_and_the_writes_of_both_are_kept(cluster, tmp_path):
    first = cluster.voter_endpoints[0]
    with pytest.raises(ShardraftError):
        get(first, "former", seconds=0.5)
    assert get(cluster.voter_endpoints, "former") == b"paid"
    (join,) = [each for each in cluster.voter_endpoints if f"--join {each} " in advice_of(cluster)]
    assert restart_with(cluster, 1, f"--join={join}", "--rejoin-if-empty").exit_code() == 1, "it is not empty yet"

    assert run(["host", f"--listen={first}", f"--data-dir={cluster.processes[1].data_dir}", "--check-start"]) == 1

    # The manual's steps, which run the new cluster where the former one does not call it.
    saved, elsewhere, dump = tmp_path / "saved", free_endpoint(), str(tmp_path / "new.jsonl")
    cluster.processes[1].data_dir.rename(saved)
    (saved / MARKER_NAME).unlink()
    arguments = [f"--listen={elsewhere}", f"--peer=1={elsewhere}", f"--data-dir={saved}", "--shards=1"]
    restart_with(cluster, 1, *arguments).wait_for_event("started")
    assert run(["export", dump, f"--endpoint={elsewhere}", "--timeout=30"]) == 0

    restart_with(cluster, 1, f"--join={join}", "--rejoin-if-empty").wait_for_event("rejoined")
    assert run(["import", dump, f"--endpoint={first}", "--timeout=30"]) == 0
    assert (get(first, "former"), get(first, "new")) == (b"paid", b"paid")


def test_the_founder_returns_to_its_former_directory(cluster, tmp_path):
    assert "on its former directory" in advice_of(cluster)
    assert f"delete {cluster.processes[1].data_dir}/" in advice_of(cluster)
    shutil.rmtree(cluster.processes[1].data_dir)
    (tmp_path / "former").rename(cluster.processes[1].data_dir)
    start_founder(cluster)
    cluster.wait_until_ready()
    assert get(cluster.voter_endpoints[0], "former") == b"paid"


def test_the_new_cluster_is_kept_with_what_it_has_acknowledged(cluster):
    cluster.destroy()
    assert start_founder(cluster).exit_code() == 1, "the former hosts may be down only for a moment"
    marker = cluster.processes[1].data_dir / MARKER_NAME
    assert f"delete {marker}," in advice_of(cluster)
    marker.unlink()
    start_founder(cluster)
    assert (get(cluster.voter_endpoints[0], "new"), get(cluster.voter_endpoints[0], "former")) == (b"paid", None)
