"""On slow disks, a cluster is only as slow as they are (docs/protocol/raft.md, "Slow disks")."""

import pytest

from shardraft.admin.operations import transfer
from shardraft.admin.splits import reshape
from shardraft.host.events import StopRequested
from shardraft.host.transactions.proposals import Proposals
from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.raft.leader import HUNG_TIMEOUTS
from shardraft.requests import TransferReply
from shardraft.sim.operators.procedures import SimAdmin
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft_router.core import RouterLimits
from shardraft_router.core.core import RouterCore
from tests.sim.disks.slow_disk_scenarios import SlowCluster, all_disks_are_slow, leader_crashes, majority_hangs


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("hosts", "tasks", "seconds"),
    [(1, 8, 2), (3, 8, 2), (3, 1, 2), (5, 8, 2), (3, 8, 1.2), (3, 1, 0.7), (3, 8, 0.55), (3, 8, 0.3)],
)
def test_leaders_calls_and_leases_survive_slow_disks(hosts, tasks, seconds):
    all_disks_are_slow(1, seconds, hosts, tasks)


@pytest.mark.heavy
@pytest.mark.parametrize("seconds", [2, 0.55])
@pytest.mark.parametrize("hosts", [3, 5])
def test_writes_resume_after_a_leaders_crash(hosts, seconds):
    for seed in range(3):
        leader_crashes(seed, seconds, hosts)


@pytest.mark.heavy
@pytest.mark.replaces_code
@pytest.mark.parametrize("sends_pings", [True, False])
def test_a_transaction_across_shards_commits_and_repeats_no_step(monkeypatch, sends_pings):
    if not sends_pings:
        monkeypatch.setattr(RouterCore, "_ping_if_quiet", lambda *_: None)
    cluster = SlowCluster(shards=2)
    cluster.set_syncs(2)
    client, steps, add = cluster.client(), [], Proposals.add
    monkeypatch.setattr(Proposals, "add", lambda *given, **named: steps.append(given[1]) or add(*given, **named))
    puts = [(PUT, cluster.key_in(shard), b"", ANY_REVISION) for shard in cluster.shards]
    call = client.core.write_atomic(puts, client.clock.now_us() + 18_000_000)
    client.pump()
    cluster.wait(call)
    assert call.error is None
    cluster.run(seconds=6)
    assert [type(step).__name__ for step in steps] == ["Begin", "Prepare", "Commit", "Apply", "End", "OpenList"]


def test_a_fast_candidate_waits_for_the_vote_of_a_slow_disk():
    cluster = SlowCluster(shards=1)
    cluster.set_syncs(2, 3)
    cluster.crash(1)
    cluster.write(b"key", b"")


@pytest.mark.parametrize("hosts", [1, 3])
def test_a_stopped_cluster_starts(hosts):
    cluster = SlowCluster(hosts=hosts)
    cluster.crash(*range(1, hosts + 1))
    cluster.set_syncs(2)
    cluster.restart(*range(1, hosts + 1))
    cluster.settle(seconds_max=20)


def test_failover_is_fast_once_the_disks_are():
    cluster = SlowCluster(shards=1)
    cluster.set_syncs(2)
    cluster.write(b"key", b"")
    cluster.set_syncs(0)
    cluster.run(seconds=0.1)
    cluster.crash(1)
    cluster.run_until(lambda: cluster.leader() is not None, seconds_max=0.2)


@pytest.mark.parametrize("is_busy", [False, True])
def test_a_leadership_transfer_succeeds(is_busy):
    cluster = SlowCluster(shards=1)
    cluster.set_syncs(2)
    if is_busy:
        cluster.keep_calling(1, tasks=8, timeout_us=60_000_000)
        cluster.run(seconds=5)
    term = cluster.term(1)
    cluster.transfer(2)
    cluster.run_until(lambda: cluster.leader() == 2, seconds_max=20)
    assert cluster.term(2) == term + 1


def test_a_transfer_in_an_idle_cluster_is_reported_as_done():
    cluster = SlowCluster(shards=1)
    cluster.set_syncs(2)
    reply = SimAdmin(cluster.world, ["node1:7000"]).run(transfer(1, 2))
    assert isinstance(reply, TransferReply)
    assert reply.leader == 2


def test_a_transfer_to_a_host_that_crashes_does_not_wait_for_its_disk():
    cluster = SlowCluster(shards=1)
    cluster.set_syncs(2)
    cluster.write(b"key", b"")
    cluster.transfer(2)
    cluster.run(seconds=0.2)
    cluster.crash(2)
    raft = cluster.host(1).voters[1].raft
    raft.peer_disconnected(2, raft.now_us)
    cluster.run_until(lambda: not raft.transferee, seconds_max=1)


def test_an_administrative_change_waits_for_the_disks_of_live_hosts():
    cluster = SlowCluster(shards=1)
    cluster.set_syncs(5)
    SimAdmin(cluster.world, ["node1:7000"]).run(reshape(True))


@pytest.mark.heavy
def test_a_stopping_host_hands_over_every_shard():
    cluster = SlowCluster(shards=6)
    cluster.set_syncs(2)
    cluster.keep_calling(1, tasks=8, timeout_us=60_000_000)
    cluster.run(seconds=5)
    cluster.process(1).take(StopRequested)
    cluster.run_until(lambda: cluster.host(1).departure.is_done, seconds_max=20)
    assert {cluster.leader(shard) for shard in cluster.shards} == {2, 3}


@pytest.mark.heavy
def test_a_busy_shard_replaces_a_voter():
    cluster = SlowCluster(shards=1, spares=1)
    cluster.set_syncs(2)
    cluster.keep_calling(1, tasks=8)
    cluster.request_members(add=4, remove=3)
    cluster.run_until(lambda: cluster.members() == [1, 2, 4], seconds_max=60)


@pytest.mark.parametrize("seconds", [2, 1_000])
def test_a_host_whose_disk_alone_is_slow_gives_up_its_idle_shards_too(seconds):
    cluster = SlowCluster(shards=6)
    assert len(cluster.host(1).leads()) == 2
    cluster.set_syncs(seconds, 1)
    cluster.put(cluster.key_in(2), b"")
    cluster.run_until(lambda: not cluster.host(1).leads(), seconds_max=1.1)
    cluster.run_until(lambda: {cluster.leader(shard) for shard in cluster.shards} == {2, 3}, seconds_max=1.1)


def test_a_hung_leader_steps_down_even_if_nothing_commits():
    cluster = SlowCluster(shards=1)
    for host in (1, 2):
        cluster.process(host).disk.hang(log=True, state=True)
    cluster.put(b"key", b"")
    cluster.run(seconds=HUNG_TIMEOUTS - 1)
    assert cluster.read(b"key") is None
    cluster.run_until(lambda: not cluster.leads(1), seconds_max=1.2)


@pytest.mark.sweep
@pytest.mark.parametrize(("hung", "crashed"), [((2, 3), ()), ((1, 2), ()), ((1, 2, 3), ()), ((2, 3), (1,))])
def test_ttls_pause_while_the_disks_of_a_majority_hang(hung, crashed):
    majority_hangs(1, hung, crashed)


@pytest.mark.heavy
def test_ttls_run_on_slow_disks():
    cluster = SlowCluster(shards=1)
    cluster.set_syncs(2)
    cluster.keep_calling(1)
    cluster.put_expiring(cluster.client(), b"brief", 20_000)
    assert cluster.read(b"brief") is not None
    cluster.run(seconds=25)
    assert cluster.read(b"brief") is None


def test_a_router_leaves_a_hung_host_after_the_silence_timeout():
    cluster = SlowCluster(shards=1, hosts=1)
    cluster.write(b"key", b"")
    cluster.process(1).pause(5_000_000)
    cluster.put(b"key", b"")
    cluster.run(seconds=RouterLimits().silence_ms_max / 1000 - 0.05)
    assert not cluster.client().hosts_dropped
    cluster.run(seconds=0.1)
    assert cluster.client().hosts_dropped == 1


@pytest.mark.replaces_code
@pytest.mark.parametrize("seconds", [1.502, 2, 5])
def test_the_retries_of_a_router_that_sends_no_pings_are_not_appended(monkeypatch, seconds):
    monkeypatch.setattr(RouterCore, "_ping_if_quiet", lambda *_: None)
    cluster = SlowCluster(shards=1, hosts=1)
    cluster.write(b"key", b"")
    cluster.set_syncs(seconds)
    cluster.write(b"key", b"new")
    assert cluster.client().hosts_dropped
    cluster.settle()
    assert cluster.world.invariants.oracle(1).duplicates == 0


@pytest.mark.seeds
@pytest.mark.parametrize("first", range(0, 16, 4))
def test_slowness_mixed_with_other_faults(first):
    for seed in range(first, first + 4):
        assert simulate(SimulationOptions(seed=seed, seconds=14.0, slowness=True)).checked["slow_calls"] > 0
