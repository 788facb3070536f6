"""Learners that cannot keep up (docs/deploy/learners.md, "When a learner falls behind")."""

import pytest

from shardraft.admin.health.learners import LEARNER_AGE_SECONDS_MAX
from shardraft.admin.health.verdict import health_of
from shardraft.admin.view import Unreachable, view_of
from shardraft.config import HostConfig, Limits
from shardraft.host.disk.free_space import LEARNER_RESERVE_BYTES
from shardraft.host.events import DiskSpace
from shardraft.host.turn import DiskUsage
from shardraft.requests import Consistency, ReadReply, StatusRequest
from shardraft.requests.recovery import FetchRequest, RecoveryReply
from shardraft_router.core.routing.ranking import SINGLE_REPLICA_READS_MAX
from shardraft_router.core.speculation import KeyRead
from tests.sim.cluster import Cluster
from tests.sim.learners.test_learner_parts import KEYS, read_all
from tests.sim.learners.test_learner_parts import tree as divided_tree
from tests.sim.reads.catch_up_scenarios import ask, serves
from tests.sim.routing.test_replica_choice import client_in, read, tree

PLENTY = DiskUsage(1 << 40)
AT_QUOTA = DiskUsage(1 << 40, 0, Limits().state_bytes_max)
LOW_DISK = DiskUsage(Limits().disk_free_bytes_min // 2 - 1)
SMALL_LOGS = HostConfig(limits=Limits(log_bytes_max=20_000, feed_bytes_in_flight_max=8000, feed_message_bytes_max=4000))


def findings(cluster, *firewalled):
    replies = [ask(cluster, node, StatusRequest) for node in cluster.world.processes if node not in firewalled]
    unreachable = [Unreachable(node, cluster.process(node).endpoint, "no answer", True) for node in firewalled]
    found = health_of(view_of(replies, cluster.world.shard_map, unreachable)).findings
    return [each for each in found if set(each.hosts) & set(cluster.learners())]


def overwrite(cluster):
    for _ in range(60):
        cluster.write(b"large", bytes(2000))
    cluster.run(seconds=1)


def stop_applying(cluster, node):
    cluster.host(node).flusher.buffer_bytes += 1 << 30


@pytest.mark.parametrize(("usage", "cause"), [(AT_QUOTA, "state_bytes_max"), (LOW_DISK, "its disk has")])
def test_a_learner_without_space_pauses_says_why_and_resumes(usage, cause):
    cluster = Cluster(learners=(1,), config=SMALL_LOGS)
    cluster.write(b"key", b"value")
    cluster.run(seconds=2)
    replica = cluster.host(101).replicas[1]
    index = replica.last_index
    cluster.process(101).take(DiskSpace, usage)
    overwrite(cluster)
    assert (replica.last_index, cluster.world.snapshots_installed) == (index, 0)
    assert read(cluster, client_in(cluster)) == {101: 1}
    for found in (findings(cluster), findings(cluster, 101)):
        assert [(each.severity, each.code, cause in each.reason) for each in found] == [
            ("degraded", "disk-space", True)
        ]
    cluster.process(101).take(DiskSpace, PLENTY)
    cluster.settle()
    assert not findings(cluster)


def test_a_learner_flushes_sooner_near_its_quota_and_keeps_a_reserve():
    cluster = Cluster(learners=(1,))
    cluster.run(seconds=2)
    flusher, usable_bytes = cluster.host(101).flusher, AT_QUOTA.state_bytes - LEARNER_RESERVE_BYTES
    for state_bytes, buffer_bytes in [(0, 48 << 20), (usable_bytes - 1, 2 << 20), (usable_bytes, 2 << 20)]:
        cluster.process(101).take(DiskSpace, DiskUsage(1 << 40, 0, state_bytes))
        cluster.run(seconds=1)
        assert flusher.buffer_bytes_max == buffer_bytes
        assert [each.code for each in findings(cluster)] == ([] if state_bytes < usable_bytes else ["disk-space"])


@pytest.mark.heavy
@pytest.mark.parametrize(("room_bytes", "do_fit"), [(LEARNER_RESERVE_BYTES // 2, True), (1 << 20, False)])
def test_a_paused_learner_applies_the_entries_that_it_has_received_while_they_fit(room_bytes, do_fit):
    cluster = Cluster(learners=(1,))
    cluster.write(b"key", b"value")
    cluster.run(seconds=2)
    stop_applying(cluster, 101)
    overwrite(cluster)
    cluster.process(101).take(DiskSpace, DiskUsage(1 << 40, 0, AT_QUOTA.state_bytes - room_bytes))
    cluster.run(seconds=1)
    replica = cluster.host(101).replicas[1]
    assert replica.last_applied < replica.last_index
    cluster.host(101).flusher.buffer_bytes -= 1 << 30
    cluster.run(seconds=2)
    assert (replica.last_applied == replica.last_index) is do_fit
    assert read(cluster, client_in(cluster)) == {101: 1}
    reply = ask(cluster, 101, lambda number: FetchRequest(number, 1, 0, replica.last_index))
    assert isinstance(reply, RecoveryReply) if do_fit else "raise state_bytes_max" in str(reply)
    cluster.process(101).take(DiskSpace, PLENTY)
    cluster.settle()


def test_near_its_quota_a_learner_applies_a_backlog_in_small_steps():
    limits = Limits(state_bytes_max=1 << 20)
    cluster = Cluster(learners=(1,), config=HostConfig(limits=limits))
    cluster.run(seconds=2)
    stop_applying(cluster, 101)
    overwrite(cluster)
    cluster.process(101).take(DiskSpace, PLENTY)
    flusher, replica = cluster.host(101).flusher, cluster.host(101).replicas[1]
    flusher.buffer_bytes -= 1 << 30
    before = replica.written_bytes
    flusher.apply(replica, 0)
    assert 0 < replica.written_bytes - before <= flusher.buffer_bytes_max


def test_a_new_learner_that_pauses_is_not_reported_as_catching_up():
    cluster = Cluster(learners=(1,))
    cluster.process(101).take(DiskSpace, AT_QUOTA)
    cluster.run(seconds=5)
    assert not ask(cluster, 101, StatusRequest).readiness.ready
    assert [each.code for each in findings(cluster)] == ["disk-space"]


def test_a_learner_compacts_its_log_although_its_write_buffer_stays_small():
    cluster = Cluster(learners=(1,), config=SMALL_LOGS)
    cluster.run(seconds=2)
    overwrite(cluster)
    assert cluster.host(101).replicas[1].log.log_bytes <= SMALL_LOGS.limits.log_bytes_max


def test_a_learner_that_cannot_apply_receives_only_one_window():
    cluster = Cluster(learners=(1,), config=SMALL_LOGS)
    cluster.run(seconds=2)
    stop_applying(cluster, 101)
    overwrite(cluster)
    assert cluster.host(101).replicas[1].log.log_bytes <= SMALL_LOGS.limits.feed_bytes_in_flight_max


@pytest.mark.parametrize("pause", [0.0, 0.2])
def test_stale_reads_avoid_a_lagging_learner_until_it_has_caught_up(pause):
    cluster = tree(2)
    cluster.process(101).take(DiskSpace, AT_QUOTA)
    cluster.write(b"other", b"value")
    cluster.run(seconds=5)
    client = client_in(cluster)
    assert read(cluster, client, 80, pause=pause)[102] >= 78
    cluster.process(101).take(DiskSpace, PLENTY)
    cluster.run(seconds=5)
    assert read(cluster, client, 80)[101] >= 20


def test_an_old_proof_alone_does_not_make_a_learner_lag():
    cluster = tree(2)
    client = client_in(cluster)
    read(cluster, client, SINGLE_REPLICA_READS_MAX, pause=4)
    assert read(cluster, client, 6, pause=4) == {101: 3, 102: 3}


def test_a_lagging_learner_still_answers_if_the_current_one_is_far_away():
    cluster = tree(2, regions=2)
    cluster.process(101).take(DiskSpace, AT_QUOTA)
    cluster.run(seconds=5)
    client = client_in(cluster, 1)
    client.core._exchange.frontier.saw(1, 1000)
    assert read(cluster, client, 10) == {101: 10}


def test_reads_avoid_only_the_part_that_lags():
    cluster = divided_tree(2)
    cluster.process(1101).take(DiskSpace, AT_QUOTA)
    cluster.wait(*[cluster.put(key, key) for key in KEYS])
    cluster.run(seconds=5)
    client = client_in(cluster)
    for shard, replica in cluster.host(1102).replicas.items():  # The rotation may never send a shard to both parts.
        client.core._exchange.frontier.saw(shard, replica.last_applied)
    served = [read_all(cluster, client) for _ in range(8)]
    assert 1101 not in set().union(*served[4:])
    assert {101, 2101} & set().union(*served[4:])


@pytest.mark.heavy
def test_firewalled_parts_are_judged_by_their_parents():
    cluster = divided_tree(1)
    parts = cluster.learners()
    assert [(each.severity, each.hosts) for each in findings(cluster, *parts)] == [("warning", tuple(sorted(parts)))]
    stop_applying(cluster, 1101)
    cluster.wait(*[cluster.put(key, key) for key in KEYS])
    cluster.run(seconds=LEARNER_AGE_SECONDS_MAX + 7)
    behind = [(each.severity, each.hosts) for each in findings(cluster, *parts) if "s behind" in each.reason]
    assert behind == [("warning", (1101,))]  # The part hangs, and its learner is not declared.


def test_a_learner_with_an_old_proof_is_preferred_to_one_with_older_data():
    cluster = tree(2)
    cluster.run(seconds=20)
    read(cluster, client_in(cluster, seeds=(101,)))
    cluster.run(seconds=0.1)
    cluster.process(101).take(DiskSpace, AT_QUOTA)
    cluster.write(b"other", b"value")
    cluster.run(seconds=5)
    client = client_in(cluster)
    # A router that has just written is ahead of even a current learner.
    client.core._exchange.frontier.saw(1, 1000)
    assert read(cluster, client, 20, pause=0.1)[102] >= 18


def test_the_fast_path_avoids_a_lagging_learner():
    cluster = tree(2)
    client = client_in(cluster)
    read(cluster, client, 6, pause=0.01)
    index, served = cluster.host(102).replicas[1].last_index, []
    for _ in range(6):
        now_us = client.clock.now_us()
        client.core._replicas.update(now_us)
        speculation = KeyRead(client.core, now_us + 1_000_000, now_us, b"key")
        assert speculation.plan(Consistency.STALE, False)
        ((endpoint, request),) = speculation.requests
        served.append(cluster.world.process_at(endpoint).node)
        position = (index - 1, 60_000_000) if served[-1] == 101 else (index, 1000)
        assert speculation.take_read_reply(ReadReply(request.request_id, *position, 1, [b"value"], [1]), now_us)
        speculation.record(now_us)
        speculation.finish(now_us)
    assert served.count(101) == 1


def test_a_child_with_readers_leaves_a_paused_parent():
    cluster = tree(2, 1)
    cluster.process(cluster.host(103).tree.learner.parent).take(DiskSpace, AT_QUOTA)
    cluster.write(b"other", b"value")
    for _ in range(6):
        assert serves(cluster, 103)
        cluster.run(seconds=1)
    assert cluster.host(103).replicas[1].last_applied == cluster.host(1).replicas[1].commit_index


@pytest.mark.heavy
@pytest.mark.parametrize("shards", [1, 2])
def test_a_learner_without_space_for_a_snapshot_says_why_and_resumes(shards):
    cluster = Cluster(shards=shards, learners=(1,), config=SMALL_LOGS)
    cluster.write(b"key", b"value")
    cluster.run(seconds=2)
    store = cluster.process(101).disk.store
    store.snapshot_space_bytes = 100
    cluster.process(101).take(DiskSpace, AT_QUOTA)
    overwrite(cluster)
    cluster.process(101).take(DiskSpace, PLENTY)
    cluster.run(seconds=5)
    for _ in range(20):
        cluster.run(seconds=3)
        cluster.process(101).take(DiskSpace, PLENTY)
        for found in (findings(cluster), findings(cluster, 101)):
            assert [(each.severity, each.code, "a snapshot takes" in each.reason) for each in found] == [
                ("degraded", "disk-space", True)
            ]
    store.snapshot_space_bytes = None
    cluster.run(seconds=60)
    cluster.settle()
    assert cluster.world.snapshots_installed == 1
    assert not findings(cluster)
    assert [each.severity for each in findings(cluster, 101)] == ["warning"]
