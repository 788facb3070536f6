"""A cluster whose stored shard map has invalid addresses starts, serves requests, and can be repaired online."""

from __future__ import annotations

from pathlib import Path

import attrs
import pytest

from shardraft.cli import main
from shardraft.server.options import ServerOptions
from shardraft.server.startup.boot import open_voter_store
from shardraft.shards.shard_map import HostAddress
from tests.process.cluster import ProcessCluster

UNUSABLE = (
    HostAddress(4, "http://127.0.0.1:7404"),
    HostAddress(5, "[http://127.0.0.1]:7405"),
    HostAddress(6, "ü..b:7001"),
)


def store_unusable(cluster: ProcessCluster) -> None:
    """Store a shard map with invalid addresses, as a version without address validation could have done."""
    listen = cluster.endpoints[1]
    options = ServerOptions(data_dir=cluster.processes[1].data_dir, host=1, listen=listen, peers=((1, listen),))
    store, recovered = open_voter_store(attrs.evolve(options, shards=1, cluster_token=str(cluster.directory)))
    assert recovered.shard_map is not None
    store.save_shard_map(attrs.evolve(recovered.shard_map, hosts=(*recovered.shard_map.hosts, *UNUSABLE)))
    store.close()


def test_stored_invalid_addresses_are_harmless_and_can_be_removed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = ProcessCluster(tmp_path, hosts=1, shards=1)
    address = str(cluster.endpoints[1])

    def run(*words: str) -> str:
        assert main.run([*words, "--endpoint", address]) == 0
        return capsys.readouterr().out

    store_unusable(cluster)
    try:
        cluster.start()
        cluster.wait_until_ready()
        assert run("put", "a", "b")
        assert run("get", "a") == "b\n"
        assert UNUSABLE[1].endpoint in run("status")
        for host in UNUSABLE:
            run("member", "remove", "--host", str(host.host))
        assert cluster.shard_map().hosts == (HostAddress(1, address),)
    finally:
        cluster.destroy()
