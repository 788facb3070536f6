"""Hosts keep their splits when a forced recovery misses one, and a repeated recovery repairs the map."""

import attrs
import pytest

from shardraft.admin.health.verdict import health_of
from shardraft.admin.operations import host_reports, request_leader
from shardraft.admin.procedure import request_all, request_one
from shardraft.admin.view import Unreachable, view_of
from shardraft.errors import Conflict, InvalidArgument
from shardraft.host.splits.guards import unapplied_divisions
from shardraft.placement.maps import map_of
from shardraft.placement.splits import starting_request
from shardraft.placement.state import state_of
from shardraft.requests import AddressReply, StatusRequest
from shardraft.requests.placement import PushMapRequest
from shardraft.requests.recovery import FenceRequest, ForceRecoverRequest, HoldSplitsRequest
from shardraft.requests.splits import RecordSplitRequest
from shardraft.shards.lineage import SMALL_GAP
from shardraft.sim.scenarios.disaster import Aftermath
from tests.sim.splits.split_scenarios import PartialLossScene, before_each_request, without_blocking


class Interrupted(Exception):
    pass


def map_without_splits(scene, host):
    return scene.cluster.process(host).disk.store.shard_map.with_splits((), 1 + SMALL_GAP)


def push(scene, host):
    request = PushMapRequest(0, map_without_splits(scene, host))
    scene.run(request_one(scene.cluster.process(host).endpoint, request, AddressReply))


def health(scene):
    reports = scene.run(host_reports())
    down = [Unreachable(host, f"h:{host}", "refused") for host in scene.lost]
    view = view_of(scene.run(request_all(scene.endpoints, StatusRequest(0))), map_of(reports), down)
    return {each.code: each for each in health_of(view, None, state_of(reports)).findings}


def drop_the_split(scene):
    """Recover the cluster with a map that lacks a split. Hosts of 0.2.0 could store such a map."""
    scene.world.invariants.check_splits = lambda host, turn: None

    def accept_any_map(request):
        for host in scene.survivors:
            scene.cluster.host(host).addresses._check_splits_kept = lambda stored, pushed: None

    scene.run(before_each_request(accept_any_map)(scene.paused_before_its_map(without_blocking(scene.recovery()))))
    scene.cluster.run(seconds=2)
    scene.world.invariants = Aftermath(scene.world)
    assert scene.cluster.process(1).disk.store.shard_map.shard_by_id(scene.child) is None


def test_a_host_refuses_a_map_without_a_split_that_it_has_yet_to_apply():
    scene = PartialLossScene()
    cluster, leader = scene.cluster, scene.cluster.leader()
    follower = cluster.followers()[0]
    # Let the split reach the logs, but no map.
    for host in scene.survivors:
        cluster.host(host).splits.after_flush = lambda now_us: None
    scene.try_to_split()
    assert cluster.host(follower).voters[1].split_entry is not None
    for host in (leader, follower):
        assert not cluster.process(host).disk.store.shard_map.splits
        with pytest.raises(InvalidArgument, match="lacks shard 3, which was split from shard 1"):
            push(scene, host)


def test_a_leader_refuses_a_map_without_a_split_that_it_may_still_commit():
    scene = PartialLossScene()
    cluster, leader = scene.cluster, scene.cluster.leader()
    voter = cluster.host(leader).voters[1]
    scene.world.splitter.split(1, scene.boundary)
    while not unapplied_divisions(voter):
        scene.world.run_until(scene.world.agenda.now_us + 20)
    scene.world.silenced.add(1)
    with pytest.raises(InvalidArgument, match="lacks shard 3"):
        push(scene, leader)
    assert voter.commit_index < unapplied_divisions(voter)[0].index


@pytest.mark.heavy
def test_a_host_that_accepted_the_map_before_it_got_the_split_keeps_the_keys():
    scene = PartialLossScene()
    late = scene.cluster.followers()[0]
    others = [host for host in scene.survivors if host != late]
    for host in others:
        scene.cluster.cut_one_way(host, late)
        scene.cluster.cut_one_way(late, host)
    scene.cluster.run(seconds=3)
    scene.try_to_split()
    push(scene, late)
    scene.world.silenced.add(scene.child)
    scene.world.uncut(list(scene.world.network.cut))
    scene.cluster.run(seconds=5)
    assert scene.stored_values() == {b"kept"}
    scene.world.silenced.clear()
    scene.cluster.run(seconds=5)
    assert scene.run(scene.recovery()).unmapped_shards == (scene.child,)
    scene.finish()


def test_a_split_that_was_recorded_before_the_recovery_is_finished_first():
    scene, recorded = PartialLossScene(), []

    def record(request):
        if isinstance(request, RecordSplitRequest) and not recorded:
            recorded.append(starting_request(scene.run(host_reports()), 1, scene.boundary, 1_000))
            scene.run(request_leader(1, recorded[0]))

    scene.run(before_each_request(record)(scene.recovery()))
    assert scene.cluster.process(1).disk.store.shard_map.shard_by_id(scene.child) is not None
    scene.finish()


@pytest.mark.parametrize("has_restarted", [False, True])
@pytest.mark.sweep
@pytest.mark.replaces_code
def test_a_repeated_recovery_adds_a_shard_that_the_map_lacks(has_restarted):
    scene = PartialLossScene(learners=(1, 1))
    drop_the_split(scene)
    if has_restarted:
        scene.restart(*scene.survivors, *scene.cluster.learners())
    finding = health(scene)["range-unreachable"]
    assert (finding.severity, finding.shards) == ("unavailable", (scene.child,))
    broken = scene.cluster.process(1).disk.store.shard_map
    assert scene.run(scene.recovery(())).unmapped_shards == (scene.child,)
    assert scene.cluster.process(1).disk.store.shard_map == broken

    scene.run(scene.recovery((), repair=True) if has_restarted else scene.recovery())
    scene.finish()
    assert "range-unreachable" not in health(scene)
    assert scene.cluster.process(1).disk.store.shard_map.next_shard >= broken.next_shard
    scene.restart(*scene.survivors, *scene.cluster.learners())
    scene.finish()


def test_a_shard_that_was_split_again_meanwhile_gets_its_true_range():
    scene = PartialLossScene()
    drop_the_split(scene)
    scene.world.splitter.split(1, b"\x00\x08")
    scene.cluster.run(seconds=3)
    scene.run(scene.recovery())
    scene.finish()
    shard_map = scene.cluster.process(2).disk.store.shard_map
    ranges = {shard: each.machine.key_range for shard, each in scene.cluster.host(2).replicas.items()}
    assert len(ranges) == 4
    assert ranges == {each.shard: each.key_range for each in shard_map.shards}


def test_health_reports_a_range_whose_shard_no_host_has():
    scene = PartialLossScene()
    drop_the_split(scene)
    reports = scene.run(host_reports())
    statuses = [
        attrs.evolve(reply, shards=tuple(each for each in reply.shards if each.shard != scene.child))
        for reply in scene.run(request_all(scene.endpoints, StatusRequest(0)))
    ]
    finding = health_of(view_of(statuses, map_of(reports)), None, state_of(reports)).findings[0]
    assert (finding.code, finding.shards) == ("range-unreachable", (1,))


def test_a_repair_does_not_recover_shards_without_a_quorum():
    scene = PartialLossScene()
    with pytest.raises(Conflict, match="shards 2 have no quorum"):
        scene.run(scene.recovery((), repair=True))


@pytest.mark.parametrize("step", [PushMapRequest, HoldSplitsRequest, ForceRecoverRequest])
@pytest.mark.sweep
def test_health_advises_repeating_a_recovery_that_was_interrupted_after_fencing(step):
    scene, seen = PartialLossScene(), set()
    assert not any("again" in each.remedy for each in health(scene).values())

    def interrupt(request):
        seen.add(type(request))
        if FenceRequest in seen and step in seen:
            raise Interrupted

    with pytest.raises(Interrupted):
        scene.run(before_each_request(interrupt)(scene.recovery()))
    findings = health(scene)
    assert "no-quorum" in findings
    assert all("run `shardraft recover --lost 4,5` again" in each.remedy for each in findings.values() if each.hosts)
    scene.restart(*scene.survivors)
    scene.run(scene.recovery())
    scene.cluster.run(seconds=3)
    assert "cannot return" in health(scene)["host-unreachable"].remedy
