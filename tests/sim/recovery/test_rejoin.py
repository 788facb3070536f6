"""Hosts with emptied disks that rejoin while some peers are unreachable (docs/protocol/identity.md, "Rejoining")."""

from random import Random

import attrs
import pytest

from shardraft.host.identity.record import IdentityRecord
from shardraft.requests.placement import MoveRequest
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.sim.scenarios.enrollment import EnrollingHosts
from tests.host.guards import OURS


def hosts_of(count, shards):
    addresses = tuple(HostAddress(host, f"node{host}:7000") for host in range(1, count + 1))
    return EnrollingHosts(ShardMap.bootstrap(bytes(16), addresses, shards, voters_max=3), Random(0), print)


def run(hosts, *started, seconds=5):
    for host in started:
        hosts.start(host)
    hosts.agenda.run_until(hosts.agenda.now_us + seconds * 1_000_000)


def replicas(hosts, host):
    return {shard: voter.raft.replica for shard, voter in hosts.processes[host].host.voters.items()}


def change_shard_2(hosts, **change):
    (leader,) = [each.host for each in hosts.processes.values() if each.is_up and 2 in each.host.leads()]
    hosts.send_request(leader.host, MoveRequest(1, 2, 3_000, leader.voters[2].raft.membership_index, **change), print)
    run(hosts)


@pytest.mark.heavy
@pytest.mark.parametrize("held_shard_2", [False, True])
def test_a_host_rejoins_while_a_shard_that_the_map_assigns_to_other_hosts_is_down(held_shard_2):
    hosts = hosts_of(7, 2)  # Shard 1 is on hosts 1 to 3, and shard 2 on hosts 4 to 6.
    hosts.policy = attrs.evolve(hosts.policy, may_rejoin=True)
    run(hosts, *hosts.processes)
    if held_shard_2:
        change_shard_2(hosts, add=(1,), remove=(6,))  # No planner runs, so hosts 2 and 3 do not learn of it.
        assert replicas(hosts, 1) == {1: 1, 2: 4}
    for host in (4, 5, 6):
        hosts.crash(host)
    hosts.empty(1)
    run(hosts, 1, seconds=10)
    assert replicas(hosts, 1) == {1: 4}
    assert (hosts.guards[1].record.lost, hosts.guards[1].record.deferred) == ((), {2: None})

    hosts.crash(1)
    run(hosts, 1, 4, 5, 6, seconds=10)
    assert not hosts.guards[1].record.is_rejoining
    if not held_shard_2:
        change_shard_2(hosts, add=(1,), remove=(6,))
    assert replicas(hosts, 1) == {1: 4, 2: 5 if held_shard_2 else 4}


def test_a_host_waits_for_a_majority_of_its_own_shard():
    hosts = hosts_of(3, 1)
    hosts.policy = attrs.evolve(hosts.policy, may_rejoin=True)
    run(hosts, 1, 2, 3)
    hosts.crash(2)
    hosts.empty(1)
    run(hosts, 1)
    assert hosts.guards[1].is_pending


def test_a_host_learns_of_a_late_founder_from_a_peer_that_is_already_linked():
    hosts = hosts_of(3, 1)
    for host in (1, 2):  # Host 3 has answered the probes of the founding, and has crashed before it joined.
        hosts.volumes[host].record = IdentityRecord(founding_id=OURS)
    run(hosts, 1, 2)
    hosts.links.process_started = lambda process: None  # The link between hosts 1 and 2 sees no further hello.
    hosts.network.cut.update([(1, 3), (3, 1)])
    run(hosts, 3)
    hosts.crash(2)
    hosts.empty(3)
    hosts.network.cut.clear()
    run(hosts, 3)
    assert not hosts.processes[3].is_up
    assert hosts.volumes[3].record.emptied_from == hosts.volumes[1].record.founding_id
