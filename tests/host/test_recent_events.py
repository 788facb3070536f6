"""What a host's status reports for the status page: its recent events and the latency of its requests."""

from __future__ import annotations

from shardraft.host.status.recent_events import EVENTS_MAX, MERGE_US, RecentEvents
from shardraft.host.turn import DiskSpaceLogEvent, ShardSplit
from shardraft.raft.ready import BecameLeader
from shardraft.requests import ChangeMembersRequest, Consistency, ReadRequest, StatusReply, StatusRequest
from shardraft.requests.admin import RecentEvent
from tests.host.cluster import Cluster, Process, put_batch, write_request

KEY = b"\0\0key"


def status_of(cluster: Cluster, process: Process) -> StatusReply:
    cluster.send_request(process, StatusRequest(99))
    cluster.settle()
    reply = process.replies.pop()
    assert isinstance(reply, StatusReply)
    return reply


def test_elections_at_about_the_same_time_are_one_event() -> None:
    events = RecentEvents(2, {})
    events.started(2, 0, is_learner=False)
    events.record([BecameLeader(shard, 1) for shard in range(1, 1000)], 1_000_000)
    assert events.report(1_000_000)[-1].text == "host 2 became the leader of shards 1-999"
    events.record([BecameLeader(1000, 1)], 1_000_000 + MERGE_US)
    events.record([BecameLeader(7, 2)], 5_000_000)
    assert events.report(6_000_000) == (
        RecentEvent("restart", "host 2 restarted", 6000),
        RecentEvent("election", "host 2 became the leader of shards 1-1000", 5000),
        RecentEvent("election", "host 2 became the leader of shard 7", 1000),
    )


def test_a_learner_is_called_a_learner() -> None:
    events = RecentEvents(201, {})
    events.started(1, 0, is_learner=True)
    events.record([DiskSpaceLogEvent(is_low=True, free_bytes=0, reason="its quota")], 0)
    assert [each.text for each in events.report(0)] == ["learner 201 started", "learner 201 is low on space for data"]


def test_only_the_latest_events_are_kept() -> None:
    events = RecentEvents(1, {})
    for peer in range(2, 2 + 2 * EVENTS_MAX):
        events.peer_disconnected(peer, 0)
    texts = [each.text for each in events.report(0)]
    assert (len(texts), texts[-1]) == (EVENTS_MAX, f"host {1 + 2 * EVENTS_MAX} disconnected")


def test_only_the_leader_reports_a_move_or_a_split() -> None:
    cluster = Cluster(shards=1)
    cluster.run(3)
    leader, follower = cluster.processes[1], cluster.processes[2]
    for request in (ChangeMembersRequest(1, 1, 5000, 9, 3), ChangeMembersRequest(2, 1, 5000, 0, 9)):
        cluster.send_request(leader, request)
        cluster.run(0.1)
    for process in (leader, follower):
        process.host.reporter.events.record([*process.log_events, ShardSplit(1, 2, 2, 10)], cluster.now_us)
    assert [each.text for each in status_of(cluster, leader).events] == [
        "host 1 became the leader of shard 1",
        "shard 1 began to move from host 3 to host 9",
        "the voters of shard 1 are now on hosts 1, 2, 3",
        "shard 2 was split from shard 1",
    ]
    assert status_of(cluster, follower).events == ()


def test_latency_includes_timeouts_but_not_redirects() -> None:
    cluster = Cluster(shards=1)
    cluster.run(3)
    leader, follower = cluster.processes[1], cluster.processes[2]
    for process in (leader, follower):
        cluster.send_request(process, write_request(1, 1, put_batch(1, {KEY: b"value"})))
    cluster.now_us += 3000
    cluster.settle()
    assert dict(status_of(cluster, follower).counters)["write_latency_us_count"] == 0
    del cluster.processes[2], cluster.processes[3]
    cluster.send_request(leader, ReadRequest(2, 1, 1, 50, Consistency.LINEARIZABLE, (KEY,)))
    cluster.run(0.1)
    counters = dict(status_of(cluster, leader).counters)
    assert [counters[f"write_latency_us_{end}"] for end in ("le_2000", "le_4000", "sum")] == [0, 1, 3000]
    assert [counters[f"read_latency_us_{end}"] for end in ("count", "sum")] == [1, 50_000]
