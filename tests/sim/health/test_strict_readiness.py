"""The strict probe passes only for a host on which a disruption budget can count."""

from random import Random

import pytest

from shardraft.host.status.readiness import CUT_OFF_US_MAX
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.sim.scenarios.enrollment import EnrollingHosts
from tests.sim.cluster import Cluster

CUT_OFF_SECONDS = CUT_OFF_US_MAX / 1e6


def probe(cluster, node):
    return cluster.host(node).readiness.probe(cluster.process(node).clock.now_us())


def run_until_all_pass(cluster, *nodes):
    cluster.run_until(lambda: all(probe(cluster, node).strict_reason == "" for node in nodes))


def test_a_restarted_host_that_reaches_nobody_passes_only_the_plain_probe():
    cluster = Cluster()
    cluster.write(b"key", b"1")
    cluster.crash(1)
    cluster.isolate(1)
    cluster.restart(1)
    cluster.run(seconds=12)
    assert probe(cluster, 1).ready
    assert "cut off from hosts 2, 3" in probe(cluster, 1).strict_reason
    cluster.heal()
    run_until_all_pass(cluster, 1, 2, 3)


def test_a_restarted_host_fails_while_its_shard_has_no_majority():
    cluster = Cluster(hosts=5)
    cluster.write(b"key", b"1")
    cluster.crash(1, 2, 3, 4, 5)
    cluster.restart(1, 5)
    cluster.run(seconds=12)
    assert probe(cluster, 1).ready
    assert probe(cluster, 1).strict_reason == "it has not caught up with a leader of shard 1"


@pytest.mark.parametrize("is_leader", [True, False])
def test_a_host_fails_once_it_has_been_cut_off_for_long_and_until_it_has_caught_up(is_leader):
    cluster = Cluster()
    cluster.write(b"key", b"1")
    run_until_all_pass(cluster, 1, 2, 3)
    node = cluster.leader() if is_leader else cluster.followers()[0]
    cluster.isolate(node)
    cluster.run(seconds=CUT_OFF_SECONDS - 2)
    assert probe(cluster, node).strict_reason == ""
    cluster.run(seconds=4)
    assert [each for each in (1, 2, 3) if probe(cluster, each).strict_reason] == [node]
    assert probe(cluster, node).ready
    revision = cluster.write(b"key", b"2")
    cluster.heal()
    run_until_all_pass(cluster, node)
    assert cluster.host(node).voters[1].machine.revision >= revision


@pytest.mark.parametrize(("shape", "nodes"), [({"hosts": 1}, [1]), ({"spares": 1}, [1, 2, 3, 4])])
def test_idle_hosts_pass_even_without_peers_or_replicas(shape, nodes):
    cluster = Cluster(**shape)
    cluster.write(b"key", b"1")
    run_until_all_pass(cluster, *nodes)
    cluster.run(seconds=CUT_OFF_SECONDS + 2)
    assert {probe(cluster, node).strict_reason for node in nodes} == {""}


def test_the_other_process_of_a_machine_does_not_count_as_a_peer():
    def reasons_after(seconds):
        hosts.agenda.run_until(hosts.agenda.now_us + int(seconds * 1e6))
        return [hosts.processes[host].host.readiness.strict_reason(hosts.agenda.now_us) for host in (1, 1001)]

    addresses = (HostAddress(1, "a:7000"), HostAddress(2, "b:7000"), HostAddress(1001, "a:7001"))
    hosts = EnrollingHosts(ShardMap.bootstrap(bytes(16), addresses, 1), Random(0), print)
    for address in addresses:
        hosts.start(address.host)
    assert not any("cut off" in reason for reason in reasons_after(5))
    hosts.crash(2)
    assert all("cut off from host 2:" in reason for reason in reasons_after(CUT_OFF_SECONDS + 2))
