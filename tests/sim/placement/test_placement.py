"""The real placement coordinators in simulated clusters: scenarios, and seeds under all faults."""

from __future__ import annotations

import attrs
import pytest

from shardraft.config import HostConfig, PlannerConfig, RaftConfig
from shardraft.host.events import StopRequested
from shardraft.placement.coordinator import Coordinator
from shardraft.placement.maps import map_to_push
from shardraft.placement.state import state_of
from shardraft.requests import ClientReply, ErrorReply
from shardraft.requests.placement import HostReport, HostReportRequest, PushMapRequest
from shardraft.shards.marks import MarkKind
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft.sim.workloads.keys import WorkloadOptions
from shardraft.sim.world import World
from shardraft.types import Membership
from tests.sim.cluster import Cluster


def grown(spares: int, shards: int, dead_ms: int = 4_000, domains: str = "abcdef", distant: str = "") -> World:
    """``domains`` has a letter for each host. The hosts of the domain ``distant`` have leader priority 0."""
    config = HostConfig(
        planner=PlannerConfig(dead_after_ms=dead_ms, suspect_after_ms=dead_ms // 4, settle_ms=0, manual_ms=0)
    )
    options = SimulationOptions(
        seed=0, spares=spares, shards=shards, learners=(), planner=True, config=config,
        workload=WorkloadOptions(clients=0),
    )  # fmt: skip
    world = World(options)
    assert world.placement is not None
    world.placement.domains.update(enumerate(domains, 1))
    world.placement.priorities.update((host, int(domain != distant)) for host, domain in enumerate(domains, 1))
    world.start()
    for _ in range(spares):
        world.placement.join(world.processes[1])
    world.placement.await_convergence()
    return world


def holders(world: World) -> list[set[int]]:
    committed = [world.invariants.members.committed(shard.shard) for shard in world.shard_map.shards]
    return [{member.host for member in each.members} for each in committed]


def ask(world: World, host: int, request: object) -> ClientReply:
    replies: list[ClientReply] = []
    world.operator.forward(world.processes[host], request, replies.append)
    world.run(0.2)
    return replies[0]


def host_report(world: World, host: int) -> HostReport:
    reply = ask(world, host, HostReportRequest(0))
    assert isinstance(reply, HostReport)
    return reply


@pytest.mark.parametrize(("seed", "hosts"), [(0, 3), (3, 1), (6, 5)])
@pytest.mark.heavy
def test_the_planner_converges_to_a_balanced_placement(seed: int, hosts: int) -> None:
    simulate(SimulationOptions(seed=seed, hosts=hosts, spares=2, shards=3, learners=(1,), seconds=10.0, planner=True))


@pytest.mark.heavy
def test_the_planner_splits_shards_under_faults_and_converges() -> None:
    options = SimulationOptions(seed=24, spares=2, shards=1, learners=(1,), seconds=6.0, planner=True, splits=True)
    assert simulate(options).faults_by_kind["planned: split"] > 0


@pytest.mark.heavy
@pytest.mark.parametrize("after_ms", [12_900, 15_000], ids=["at the end of the planner's silence", "after it"])
def test_the_final_check_waits_for_a_split_that_a_late_leadership_transfer_has_delayed(after_ms: int) -> None:
    config = HostConfig(raft=RaftConfig(preferred_after_ms=after_ms), planner=PlannerConfig(split_bytes=800))
    cluster = Cluster(config=config, planner=True, splits=True)
    world, preferred = cluster.world, cluster.elect()
    world.crash(preferred)
    cluster.run_until(lambda: world.leader_of(1) is not None)
    world.start_process(preferred)
    cluster.settle()
    for number in range(20):
        cluster.put(b"key %d" % number, bytes(100))
    cluster.run(seconds=7)
    assert (len(world.shard_map.shards), leaders(world) & {preferred}) == (1, set())
    world.placement.await_convergence()
    assert len(world.shard_map.shards) > 1


@pytest.mark.heavy
def test_other_shards_heal_when_the_first_has_lost_its_majority() -> None:
    world = grown(spares=2, shards=5)
    before = holders(world)
    lost = set(sorted(before[0])[:2])
    for host in lost:
        world.crash(host)
    world.run(25)
    healed = [after for hosts, after in zip(before, holders(world), strict=True) if len(hosts & lost) == 1]
    assert healed
    assert all(hosts == {1, 2, 3, 4, 5} - lost for hosts in healed)


def test_a_maintenance_mark_sent_to_one_host_survives_restarts_and_then_expires() -> None:
    world = grown(spares=1, shards=1)
    before = holders(world)
    absent_host, informed = sorted(before[0])[:2]
    ask(
        world,
        informed,
        PushMapRequest(0, map_to_push([host_report(world, informed)], (MarkKind.AWAY, absent_host, 12_000))),
    )
    for host in range(1, 5):
        world.crash(host)
        if host != absent_host:
            world.start_process(host)
    world.run(11)
    assert holders(world) == before
    world.run(10)
    assert holders(world) == [{1, 2, 3, 4} - {absent_host}]


def test_a_pushed_map_creates_no_voter_and_a_foreign_map_is_refused() -> None:
    world = Cluster(spares=1).world
    shard = attrs.evolve(world.shard_map.shards[0], membership=Membership.of({1: 1, 2: 2, 4: 4}), membership_index=9)
    assert not isinstance(ask(world, 4, PushMapRequest(0, attrs.evolve(world.shard_map, shards=(shard,)))), ErrorReply)
    assert world.processes[4].disk.store.states == {}
    assert isinstance(ask(world, 4, PushMapRequest(0, attrs.evolve(world.shard_map, cluster_id=bytes(16)))), ErrorReply)


@pytest.mark.heavy
def test_an_idle_cluster_is_polled_for_host_reports_twice_a_minute() -> None:
    lines: list[str] = []
    options = SimulationOptions(seed=0, learners=(), planner=True, config=HostConfig(), shards=3)
    world = World(attrs.evolve(options, workload=WorkloadOptions(clients=0)), lines.append)
    world.start()
    world.run(25)
    lines.clear()
    world.run(120)
    assert sum("HostReportRequest" in line for line in lines) == 4 * options.hosts


@pytest.mark.heavy
def test_a_host_whose_disk_hangs_is_seldom_asked_to_lead() -> None:
    world = grown(spares=1, shards=8, dead_ms=600_000)
    world.processes[4].disk.hang(log=True, state=True)
    for shard, hosts in enumerate(holders(world), 1):
        world.operator.transfer(shard, min(hosts))
    world.run(25)
    before = world.effect_counts["planned: lead"]
    world.run(25)
    assert world.effect_counts["planned: lead"] - before <= 6


def leaders(world):
    return {world.leader_of(shard.shard).node for shard in world.shard_map.shards}


@pytest.mark.heavy
def test_a_stopped_machine_is_remembered_across_restarts_and_replaced_only_after_a_drain():
    world = grown(spares=3, shards=2, domains="abcabc")
    before = holders(world)
    for host in range(1, 7):
        world.crash(host)
    for host in (1, 2, 4, 5):
        world.start_process(host)
    world.run(12)
    state = state_of([host_report(world, 1)])
    assert ("".join(state.domains.values()), state.is_dead(3), holders(world)) == ("abcabc", True, before)
    drains = [(MarkKind.DRAIN, host, 1) for host in (3, 6)]
    ask(world, 1, PushMapRequest(0, map_to_push([host_report(world, 1)], *drains)))
    world.run(8)
    assert [len(hosts - {3, 6}) for hosts in holders(world)] == [3, 3]


def test_a_changed_label_replaces_the_stored_one():
    world = grown(spares=0, shards=1, distant="c")
    world.placement.domains[3], world.placement.priorities[3] = "", 1
    world.crash(3)
    world.start_process(3)
    world.run(3)
    label = host_report(world, 2).shard_map.label_of(3)
    assert (label.domain, label.leader_priority) == ("", 1)


def test_a_host_whose_map_lacks_the_labels_is_behind():
    world = grown(spares=0, shards=1)
    first, second, third = (host_report(world, host) for host in (1, 2, 3))
    reports = [first, attrs.evolve(second, shard_map=attrs.evolve(first.shard_map, labels=())), third]
    assert Coordinator(1, first.config).decide(reports, 0).behind == (2,)


@pytest.mark.heavy
def test_leaders_stay_off_a_distant_host_also_when_another_host_stops():
    world = grown(spares=0, shards=6, distant="a")
    assert leaders(world) == {2, 3}
    ask(world, 2, PushMapRequest(0, map_to_push([host_report(world, 2)], (MarkKind.PLANNER_OFF, 0, 1))))
    world.run(2)
    world.processes[2].take(StopRequested)
    world.run(1)
    assert leaders(world) == {3}
    world.run(10)
    assert 1 not in leaders(world)


def test_a_host_with_priority_0_is_elected_when_it_must_be():
    world = grown(spares=0, shards=1, domains="abb", distant="b")
    world.crash(1)
    world.run(3)
    assert leaders(world) <= {2, 3}
    world.start_process(1)
    world.run(8)
    assert leaders(world) == {1}


def test_swaps_that_do_not_relieve_a_host_become_rare():
    world = grown(spares=0, shards=6)
    reports = [
        attrs.evolve(
            report,
            busy_percent=90 if report.host == 1 else 5,
            replicas=tuple(attrs.evolve(each, operations_per_second=100) for each in report.replicas),
        )
        for report in (host_report(world, host) for host in (1, 2, 3))
    ]
    coordinator = Coordinator(1, PlannerConfig(target_backoff_ms=1))
    minutes = [minute for minute in range(100) if coordinator.decide(reports, minute * 60_000_000).moves]
    assert minutes == [0, 2, 6, 14, 30, 62, 94]
