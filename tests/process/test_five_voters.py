"""A cluster with five voters survives two losses, and keeps its voters (docs/operate/shards.md, "Five voters")."""

import shutil

import pytest

from shardraft.admin.redundancy import removal_warnings
from shardraft_router.blocking import open_router
from tests.drills.drill import commands_in, printed_findings, reported
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster, free_endpoint
from tests.process.server_process import ServerProcess
from tests.process.test_backup import run

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

ITEMS = {b"%d" % number: b"value" for number in range(30)}


@pytest.fixture
def cluster(tmp_path):
    hosts = ProcessCluster(tmp_path, hosts=5, shards=2)
    yield hosts
    hosts.destroy()


def start(cluster, hosts, *options):
    for host in hosts:
        cluster.processes[host].more_arguments = (f"--domain=rack-{host}", *options)
    cluster.start(*hosts)


def command(cluster, *words):
    return run(*words, f"--endpoint={cluster.endpoints[1]}", "--timeout=60")


def await_status(cluster, voters, losses):
    def matches():
        status = command(cluster, "status")
        return ([len(each["voters"]) for each in status["shards"]], status["machine_losses_survived"]) == (
            voters,
            losses,
        )

    eventually(lambda: cluster.view().all_led and matches(), within_seconds=60)


@pytest.mark.parametrize("follows_remedy", [False, True])
def test_five_voters_outlast_a_split_a_lost_disk_and_a_replacement(cluster, follows_remedy):
    start(cluster, cluster.hosts, "--voters=5")
    await_status(cluster, [5, 5], 2)
    with open_router([str(cluster.endpoints[1])], timeout_seconds=60) as router:
        router.put_many(ITEMS)
        assert "will have 4 voters" in next(removal_warnings(router.admin.view(), 5, None))
        command(cluster, "split", 1)
        await_status(cluster, [5, 5, 5], 2)
        for host in (4, 5):
            cluster.processes[host].kill()
        router.put_many(ITEMS)
        await_status(cluster, [5, 5, 5], 0)
        shutil.rmtree(cluster.processes[4].data_dir)
        start(cluster, [4], "--voters=5", "--rejoin-if-empty")
        await_status(cluster, [5, 5, 5], 1)
        cluster.endpoints[6] = address = free_endpoint()
        cluster.processes[6] = ServerProcess("host", 6, address, cluster.directory / "6")
        start(cluster, [6], f"--join={cluster.endpoints[1]}")
        eventually(lambda: 6 in [each.host for each in router.admin.view().hosts])
        remedy = reported(printed_findings(cluster.endpoints[1]), "host-unreachable", remedy="drain 5").remedy
        for words in commands_in(remedy if follows_remedy else "`shardraft member replace --host 5 --by 6`"):
            command(cluster, *words)
        await_status(cluster, [5, 5, 5], 2)
        assert dict(router.scan()) == ITEMS


@pytest.mark.parametrize(("options", "voters", "losses"), [((), 3, 1), (("--voters=5",), 5, 2)])
def test_a_founder_logs_how_many_losses_its_cluster_survives(cluster, options, voters, losses):
    start(cluster, [1], *options)
    event = cluster.processes[1].wait_for_event("starting-as-founder")
    assert (event["voters"], event["host_losses_survived"]) == (voters, losses)


def test_an_existing_cluster_warns_and_the_advice_gives_five_voters(cluster):
    start(cluster, cluster.hosts)
    cluster.wait_until_ready()
    cluster.processes[5].kill()
    start(cluster, [5], "--voters=5")
    await_status(cluster, [3, 3], 1)
    warnings = eventually(lambda: [each for each in cluster.processes[5].events if each["event"] == "voters-ignored"])
    assert "member add" in warnings[0]["remedy"]
    for host in cluster.hosts:
        command(cluster, "member", "add", f"--host={host}")
    await_status(cluster, [5, 5], 2)
