"""A host without disk space for a snapshot keeps running, and the transfer is retried later or from another sender."""

from __future__ import annotations

import attrs
import pytest

from shardraft.host.turn import SnapshotImpossible
from shardraft.learner.ready import Following
from tests.host.cluster import Process
from tests.host.test_compaction import count_events
from tests.host.test_delegated_snapshots import LIMITS, Delegating
from tests.host.test_host import SHARD
from tests.host.test_leaving_parents import following

AGAIN = attrs.evolve(LIMITS, snapshot_again_ms_min=2_000, snapshot_again_ms_max=8_000)


def failures(process: Process) -> list[int]:
    return [event.attempt for event in process.log_events if isinstance(event, SnapshotImpossible)]


def test_a_learner_switches_to_a_parent_that_has_disk_space_for_a_snapshot() -> None:
    scenario = Delegating(AGAIN)
    cluster, full = scenario.cluster, scenario.leader
    full.store.snapshot_space_bytes = 0
    learner = cluster.add_learner(101, parent=full.host.host)
    cluster.run(1)
    assert following(learner) is Following.UNKNOWN
    cluster.run(3)
    assert failures(full) == [1, 2]
    cluster.attach(101, scenario.source.host.host)
    cluster.run(2)
    assert following(learner) is Following.STREAMING


def test_the_only_parent_retries_the_snapshot_with_backoff_until_it_has_disk_space() -> None:
    scenario = Delegating(AGAIN)
    cluster, full = scenario.cluster, scenario.leader
    full.store.snapshot_space_bytes = 0
    learner = cluster.add_learner(101, parent=full.host.host)
    for _ in range(16):
        if not learner.links:
            cluster.attach(101, full.host.host)
        cluster.run(1)
    assert failures(full) == [1, 2, 3, 4]
    full.store.snapshot_space_bytes = None
    for _ in range(12):
        if not learner.links:
            cluster.attach(101, full.host.host)
        cluster.run(1)
    assert following(learner) is Following.STREAMING


def test_the_leader_sends_the_snapshot_if_the_source_lacks_disk_space() -> None:
    scenario = Delegating(AGAIN)
    scenario.source.store.snapshot_space_bytes = 0
    scenario.come_back()
    scenario.run_until_installed()
    assert scenario.senders() == [scenario.leader.host.host]
    assert failures(scenario.source) == [1]


@pytest.mark.heavy
def test_if_no_host_can_send_a_snapshot_the_follower_waits_and_the_leader_still_compacts() -> None:
    scenario = Delegating(AGAIN)
    for process in (scenario.source, scenario.leader):
        process.store.snapshot_space_bytes = 0
    scenario.come_back()
    scenario.write(120)
    assert max(len(failures(scenario.source)), len(failures(scenario.leader))) <= 5
    assert scenario.log.log_bytes <= 2 * AGAIN.log_bytes_max
    for process in (scenario.source, scenario.leader):
        process.store.snapshot_space_bytes = None
    scenario.run_until_installed()
    scenario.write(5)
    assert scenario.caught_up()


@pytest.mark.heavy
def test_a_follower_without_disk_space_refuses_at_once_and_the_transfers_back_off() -> None:
    scenario = Delegating(AGAIN)
    scenario.slow.store.snapshot_space_bytes = 0
    scenario.come_back()
    scenario.cluster.run(12)
    assert 2 <= len(failures(scenario.slow)) <= 10
    assert len({chunk.snapshot_id for _, chunk in scenario.sent}) <= 10
    scenario.slow.store.snapshot_space_bytes = None
    scenario.run_until_installed()
    scenario.write(5)
    assert scenario.caught_up()


@pytest.mark.heavy
def test_a_snapshot_for_a_lost_replica_is_refused_and_frees_its_slot() -> None:
    scenario = Delegating()
    cluster, emptied, senders = scenario.cluster, scenario.slow, (scenario.source, scenario.leader)
    # A host that rejoins on an emptied volume has only a tombstone for its former replica.
    emptied.store.remove_replica(SHARD, emptied.host.voters[SHARD].raft.replica)
    emptied.store.remove_log(SHARD)
    scenario.come_back()
    for step in (cluster.connect, cluster.disconnect, cluster.connect):
        step(scenario.leader.host.host, emptied.host.host)
    cluster.run(1)
    assert not any(each.host.snapshots.sends_to_follower(SHARD) for each in senders)
    cluster.run(60)
    assert [count_events(each, "copy begun") for each in senders] == [1, 1]
    assert not emptied.host.voters


def test_a_learner_without_disk_space_requests_the_snapshot_again_with_backoff() -> None:
    scenario = Delegating(AGAIN)
    cluster, parent = scenario.cluster, scenario.leader
    learner = cluster.add_learner(101, parent=parent.host.host)
    learner.store.snapshot_space_bytes = 0
    for _ in range(16):
        cluster.run(1)
        if not learner.links:
            cluster.attach(101, parent.host.host)
    assert failures(learner) == [1, 2, 3, 4, 5]
    learner.store.snapshot_space_bytes = None
    for _ in range(12):
        cluster.run(1)
        if not learner.links:
            cluster.attach(101, parent.host.host)
    assert following(learner) is Following.STREAMING
