"""What operators' commands say about real hosts that are unreachable from the client, dead, or being removed."""

from __future__ import annotations

import json

import pytest

from shardraft.cli.main import run
from shardraft_router.runtime.dialing import Destinations
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster, process_cluster
from tests.process.test_growing import QUICK, SECONDS_MAX, Operator

pytestmark = pytest.mark.slow


@pytest.mark.nightly
def test_a_quorum_is_reported_lost_only_once_the_reachable_host_has_lost_it(tmp_path, capsys, monkeypatch):
    with process_cluster(tmp_path, shards=3) as cluster:
        eventually(lambda: cluster.status(3).peers)
        reachable, destination_of = str(cluster.endpoints[3]), Destinations.of

        def only_host_3(self, endpoint):
            if endpoint != reachable:
                raise OSError("no route to host")
            return destination_of(self, endpoint)

        def output(*command):
            code = run([*command, "--endpoint", reachable])
            return code, "".join(capsys.readouterr())

        monkeypatch.setattr(Destinations, "of", only_host_3)
        code, said = output("health")
        assert code != 0
        assert "cannot be judged from here" in said
        assert "recover" not in said
        assert "no quorum" not in said
        assert "no majority" not in output("status")[1]
        eventually(lambda: "do not carry out this plan" in output("recover")[1])

        for host in (1, 2):
            cluster.processes[host].kill()
        eventually(lambda: "shardraft recover" in output("health")[1], within_seconds=SECONDS_MAX)
        assert "trying for" not in output("health")[1]
        assert "--lost 1,2" in output("recover")[1]


def test_a_host_that_has_not_connected_since_the_start_is_not_said_to_be_in_contact(tmp_path, capsys):
    cluster = ProcessCluster(tmp_path, hosts=3, shards=1, learners=None, limits="", data_dirs=None)

    def links_to_host_3():
        replies = [cluster.status(host) for host in (1, 2)]
        return [peer.is_running for reply in replies if reply for peer in reply.peers if peer.host == 3]

    try:
        cluster.start()
        cluster.wait_until_ready()
        cluster.destroy()
        cluster.start(1, 2)
        eventually(lambda: links_to_host_3() == [False, False], within_seconds=SECONDS_MAX)
        assert run(["health", "--endpoint", str(cluster.endpoints[1])]) != 0
        said = capsys.readouterr().out
        assert "host 3 is unreachable" in said
        assert "cannot be judged" not in said
        cluster.start(3)
        eventually(lambda: links_to_host_3() == [True, True], within_seconds=SECONDS_MAX)
    finally:
        cluster.destroy()


def test_shards_are_listed_in_key_order_and_a_drained_host_is_reported_removed(tmp_path, capsys):
    with process_cluster(tmp_path, shards=2, limits=QUICK) as cluster:
        operator = Operator(cluster, capsys)
        eventually(lambda: "level 0 is in use" not in operator.run_command("level"), within_seconds=SECONDS_MAX)
        eventually(
            lambda: ";" not in operator.run_command("level").removeprefix("not held;"), within_seconds=SECONDS_MAX
        )
        operator.run_command("reshape --on")
        operator.run_command("split 1")
        rows = [line.split()[0] for line in operator.run_command("shards").splitlines() if "slot" in line]
        assert rows == ["1", "3", "2"]
        assert [each["shard"] for each in json.loads(operator.run_command("shards --json"))["shards"]] == [1, 2, 3]
        operator.add_host(4)
        eventually(lambda: str(cluster.endpoints[4]) in operator.run_command("hosts"), within_seconds=SECONDS_MAX)
        operator.run_command(f"drain 4 --within {SECONDS_MAX}")
        assert operator.run_command("member remove --host 4") == "host 4 is removed from the cluster\n"
