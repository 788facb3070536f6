"""Host-level heartbeat rounds: when groups become quiescent, what wakes them, and which rounds are ignored."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import attrs
import pytest

from shardraft.config import HostConfig, RaftConfig
from shardraft.host.events import PeerConnected, PeerDisconnected, PeerFrameReceived
from shardraft.host.messages import ROUND_CHANGES_MAX, PeerMessage, Round, RoundReply
from shardraft.raft.contact import Contact, QuiescentGroup
from shardraft.raft.messages import Heartbeat
from shardraft.raft.ready import BecameLeader, Campaigned, Refused, Role
from shardraft.requests import Consistency, ReadReply
from shardraft.types import INTEGER_MAX
from tests.host.cluster import Cluster, Process
from tests.host.test_host import SHARD, follower_of, put, read

HANDED_BACK_SECONDS = RaftConfig().preferred_after_ms / 1000 + 0.5
"""The time after which a live preferred replica leads again. Until then its group does not become quiescent."""


class CountingCluster(Cluster):
    """A cluster that counts its messages, and drops those of the ``lost`` types or from or to an ``isolated`` host."""

    def __init__(self, shards: int = 2, config: HostConfig | None = None) -> None:
        super().__init__(shards=shards, config=config)
        self.sent: Counter[type] = Counter()
        self.last: dict[type, tuple[Process, int, PeerMessage]] = {}
        self.answers: list[tuple[int, int, RoundReply]] = []
        self.lost: set[type] = set()
        self.isolated: set[int] = set()
        self.frames: Counter[tuple[int, int]] = Counter()

    def _send(self, process: Process, messages: tuple[tuple[int, tuple[object, ...]], ...]) -> None:
        own = process.host.host
        passed = []
        for host, of_host in messages:
            self.frames[own, host] += 1
            self.sent.update(type(message) for message in of_host)
            self.last.update({type(message): (process, host, message) for message in of_host})  # type: ignore[misc]
            self.answers += [(own, host, message) for message in of_host if isinstance(message, RoundReply)]
            kept = tuple(message for message in of_host if type(message) not in self.lost)
            if kept and own not in self.isolated and host not in self.isolated:
                passed.append((host, kept))
        super()._send(process, tuple(passed))

    def deliver(self, process: Process, sender: int, *messages: PeerMessage) -> None:
        process.host.step(PeerFrameReceived(self.now_us, sender, messages))
        self.settle()

    def log_events_of(self, *kinds: type) -> list[object]:
        return [
            event for process in self.processes.values() for event in process.log_events if isinstance(event, kinds)
        ]

    def forget(self) -> None:
        self.sent.clear()
        for process in self.processes.values():
            process.log_events.clear()


@pytest.fixture
def cluster() -> CountingCluster:
    cluster = CountingCluster()
    cluster.run(3)
    cluster.forget()
    return cluster


def is_quiescent(process: Process, shard: int = SHARD) -> bool:
    raft = process.host.voters[shard].raft
    return raft.leading.quiescence.is_quiescent if raft.leading is not None else raft.quiescent_contact is not None


def all_quiescent(processes: Iterable[Process]) -> bool:
    return all(is_quiescent(process, shard) for process in processes for shard in process.host.voters)


def test_idle_groups_send_only_host_level_rounds(cluster: CountingCluster) -> None:
    cluster.run(10)
    assert set(cluster.sent) == {Round, RoundReply}
    assert cluster.sent[Round] == cluster.sent[RoundReply]
    pairs = 2 * len({process.host.host for process in cluster.processes.values() if process.host.leads()})
    assert cluster.sent[Round] <= pairs * 10 * 20 + pairs
    assert all_quiescent(cluster.processes.values())
    assert cluster.log_events_of(Campaigned) == []


@pytest.mark.heavy
def test_a_hundred_idle_groups_cost_as_many_messages_as_two() -> None:
    cluster = CountingCluster(shards=100)
    cluster.run(3)
    cluster.forget()
    cluster.run(5)
    assert set(cluster.sent) == {Round, RoundReply}
    assert cluster.sent[Round] <= 6 * (5 * 10 + 1)


def test_a_write_wakes_its_group_which_then_becomes_quiescent_again(cluster: CountingCluster) -> None:
    leader = cluster.leader_of(SHARD)
    put(cluster, leader, 1, b"k")
    cluster.settle()
    assert cluster.reply_to(leader, 1) is not None
    assert not is_quiescent(leader)
    cluster.run(0.5)
    assert all_quiescent(cluster.processes.values())


def test_two_hosts_that_follow_each_other_exchange_one_frame_each_way_per_round(cluster: CountingCluster) -> None:
    cluster.run(2)
    cluster.forget()
    cluster.frames.clear()
    cluster.run(1)
    rounds = 1000 // (RaftConfig().election_timeout_ms // 3)
    follow_each_other = [pair for pair, count in cluster.frames.items() if count]
    assert follow_each_other
    assert max(cluster.frames.values()) <= rounds + 2
    assert cluster.sent[RoundReply] >= cluster.sent[Round] - len(follow_each_other), "and every round is answered"


@pytest.mark.parametrize(
    ("heartbeat_ms", "round_ms"),
    [(50, 166), (166, 166)],
    ids=["a third of the election timeout", "no more often than heartbeats"],
)
def test_rounds_are_sent_at_the_expected_interval(heartbeat_ms: int, round_ms: int) -> None:
    config = HostConfig(raft=RaftConfig(heartbeat_ms=heartbeat_ms, election_timeout_ms=500))
    cluster = CountingCluster(config=config)
    cluster.run(HANDED_BACK_SECONDS)
    cluster.frames.clear()
    cluster.run(3)
    assert all_quiescent(cluster.processes.values())
    assert 3000 // round_ms - 3 <= max(cluster.frames.values()) <= 3000 // round_ms + 3


def test_a_linearizable_read_needs_a_heartbeat_round_of_its_own_group(cluster: CountingCluster) -> None:
    leader = cluster.leader_of(SHARD)
    cluster.lost.add(Heartbeat)
    read(leader, cluster, 1, b"k", Consistency.LINEARIZABLE)
    cluster.run(0.3)
    assert cluster.sent[Heartbeat] > 0
    assert cluster.reply_to(leader, 1) is None, "a round between hosts proves nothing about a group"
    cluster.lost.clear()
    cluster.run(0.2)
    assert isinstance(cluster.reply_to(leader, 1), ReadReply)


def test_an_unused_lease_lapses_and_reads_renew_it_in_time() -> None:
    cluster = CountingCluster(config=HostConfig(raft=RaftConfig(lease_ms=300)))
    cluster.run(3)
    leader, answered_at_once = cluster.leader_of(SHARD), []
    for request_id in range(1, 13):
        read(leader, cluster, request_id, b"k", Consistency.LINEARIZABLE)
        cluster.turn(leader)
        answered_at_once.append(cluster.reply_to(leader, request_id) is not None)
        cluster.run(0.13)
    assert answered_at_once == [False] + [True] * 11
    cluster.run(0.5)
    cluster.forget()
    cluster.run(2)
    assert cluster.sent[Heartbeat] == 0


@pytest.mark.heavy
def test_the_groups_of_a_silent_host_elect_new_leaders_and_its_return_causes_no_election() -> None:
    cluster = CountingCluster(shards=60)
    cluster.run(3)
    dead = cluster.leader_of(SHARD)
    led = set(dead.host.leads())
    cluster.forget()
    cluster.isolated.add(dead.host.host)
    cluster.run(3)
    assert not dead.host.leads(), "check-quorum ends the office of those that rested, too"
    won = [event.shard for event in cluster.log_events_of(BecameLeader) if isinstance(event, BecameLeader)]
    assert set(won) == led
    assert len(won) <= 2 * len(led)
    alive = [process for process in cluster.processes.values() if process is not dead]
    assert all_quiescent(alive), "they rest without the dead host"
    cluster.forget()
    cluster.isolated.clear()
    for process in alive:
        process.host.step(PeerConnected(cluster.now_us, dead.host.host))
        dead.host.step(PeerConnected(cluster.now_us, process.host.host))
    cluster.run(3)
    assert cluster.log_events_of(BecameLeader) == []
    cluster.run(HANDED_BACK_SECONDS)
    assert set(dead.host.leads()) == led, "what it should lead is handed back to it, without a vote against anybody"
    assert all_quiescent(cluster.processes.values())


def test_a_closed_connection_makes_quiescent_followers_start_an_early_pre_vote(cluster: CountingCluster) -> None:
    leader = cluster.leader_of(SHARD)
    host = leader.host.host
    cluster.isolated.add(host)
    for process in cluster.processes.values():
        if process is not leader:
            process.host.step(PeerDisconnected(cluster.now_us, host))
    cluster.run(0.1)
    assert cluster.leader_of(SHARD) is not leader


def test_a_follower_that_returns_without_reconnecting_rejoins_without_a_leader_change(cluster: CountingCluster) -> None:
    leader = cluster.leader_of(SHARD)
    lost = follower_of(cluster)
    cluster.isolated.add(lost.host.host)
    cluster.run(3)
    cluster.isolated.clear()
    cluster.forget()
    cluster.run(3)
    assert cluster.leader_of(SHARD) is leader
    assert cluster.log_events_of(BecameLeader) == []
    cluster.run(HANDED_BACK_SECONDS)
    assert all_quiescent(cluster.processes.values())


def test_a_quiescent_group_probes_a_silent_follower_unless_its_connection_is_closed(cluster: CountingCluster) -> None:
    lost = follower_of(cluster)
    cluster.isolated.add(lost.host.host)
    cluster.run(3)
    others = [process for process in cluster.processes.values() if process is not lost]
    assert all_quiescent(others)
    cluster.forget()
    cluster.run(5)
    led = sum(len(process.host.leads()) for process in others)
    assert 4 * led <= cluster.sent[Heartbeat] <= 5 * led
    for process in others:
        process.host.step(PeerDisconnected(cluster.now_us, lost.host.host))
    cluster.run(1)
    cluster.forget()
    cluster.run(5)
    assert cluster.sent[Heartbeat] == 0
    assert all_quiescent(others)


def test_rounds_do_not_count_for_a_restarted_follower_until_its_leader_has_contacted_it(
    cluster: CountingCluster,
) -> None:
    leader, follower = cluster.leader_of(SHARD), follower_of(cluster)
    follower.start(cluster.now_us)
    cluster.run(1)
    assert cluster.sent[Heartbeat] > 0, "the exception woke the leader"
    assert cluster.leader_of(SHARD) is leader
    assert [
        event for event in cluster.log_events_of(Campaigned) if isinstance(event, Campaigned) and event.shard == SHARD
    ] == []
    cluster.run(HANDED_BACK_SECONDS)
    assert all_quiescent(cluster.processes.values())


def test_a_restarted_leader_numbers_its_rounds_above_its_earlier_ones(cluster: CountingCluster) -> None:
    leader = cluster.leader_of(SHARD)
    host = leader.host.host
    listeners = [process for process in cluster.processes.values() if process is not leader]
    before = [process.host.rounds._peer(host).last_received for process in listeners]
    leader.start(cluster.now_us)
    cluster.run(4)
    assert all_quiescent(cluster.processes.values())
    target = listeners[0].host.host
    first = Round(leader.host.rounds._peer(target).sent + 1, 1, 0)
    assert all(first.number > number for number in before)


def test_a_lost_change_to_the_list_of_quiescent_groups_is_sent_again(cluster: CountingCluster) -> None:
    leader = cluster.leader_of(SHARD)
    put(cluster, leader, 1, b"k")
    cluster.lost.add(Round)
    cluster.run(0.3)
    assert is_quiescent(leader)
    cluster.lost.clear()
    cluster.run(0.1)
    assert all_quiescent(cluster.processes.values())
    assert cluster.log_events_of(Campaigned) == []


def test_lost_round_replies_wake_the_groups_but_cause_no_election(cluster: CountingCluster) -> None:
    leader = cluster.leader_of(SHARD)
    cluster.lost.add(RoundReply)
    cluster.run(0.8)
    assert cluster.sent[Heartbeat] > 0
    assert cluster.leader_of(SHARD) is leader
    assert cluster.log_events_of(Campaigned) == []


def test_rounds_of_a_stale_leader_do_not_count_for_a_follower_with_a_higher_term(cluster: CountingCluster) -> None:
    stale = cluster.leader_of(SHARD)
    _, _, message = cluster.last[Round]
    assert isinstance(message, Round)
    follower = follower_of(cluster)
    raft = follower.host.voters[SHARD].raft
    group = QuiescentGroup(SHARD, raft.term, raft.leader, raft.replica)
    raft.become_follower(raft.term + 1, 0, "a later term was seen")
    peer = follower.host.rounds._peer(stale.host.host)
    number = peer.last_received + 1
    cluster.lost.add(Heartbeat)
    cluster.deliver(follower, stale.host.host, Round(number, peer.version, 0, (group,)))
    assert peer.contact.excepted == {SHARD}
    assert not is_quiescent(follower)


def test_a_quiescent_leader_steps_down_if_its_follower_has_a_higher_term(cluster: CountingCluster) -> None:
    stale, follower = cluster.leader_of(SHARD), follower_of(cluster)
    raft = follower.host.voters[SHARD].raft
    term = raft.term
    raft.become_follower(term + 1, 0, "a later term was seen")
    follower.host.touch(follower.host.voters[SHARD])
    cluster.run(0.1)
    assert stale.host.voters[SHARD].raft.term > term, "the exception made it ask, and the answer deposed it"


def test_a_duplicate_or_reordered_round_is_ignored(cluster: CountingCluster) -> None:
    _, receiver, message = cluster.last[Round]
    assert isinstance(message, Round)
    process = cluster.processes[receiver]
    sender = next(host for host, peer in process.host.rounds._peers.items() if peer.last_received == message.number)
    peer = process.host.rounds._peer(sender)
    heard_us, version = peer.contact.active_us, peer.version
    cluster.now_us += 7
    cluster.forget()
    cluster.deliver(process, sender, message, attrs.evolve(message, number=message.number - 1, since=0, groups=()))
    assert (peer.contact.active_us, peer.version) == (heard_us, version)
    assert cluster.sent[RoundReply] == 0


@pytest.mark.parametrize(
    "message",
    [
        Round(INTEGER_MAX, 1, 2),
        Round(INTEGER_MAX, INTEGER_MAX + 1, 0),
        Round(INTEGER_MAX, 1, 0, (), (1,) * (ROUND_CHANGES_MAX + 1)),
        RoundReply(INTEGER_MAX, 1),
        RoundReply(1, INTEGER_MAX + 1),
        RoundReply(1, 1, (1,) * (ROUND_CHANGES_MAX + 1)),
    ],
)
def test_an_impossible_round_is_refused_and_changes_nothing(cluster: CountingCluster, message: PeerMessage) -> None:
    leader, follower = cluster.leader_of(SHARD), follower_of(cluster)
    terms = [voter.raft.term for voter in follower.host.voters.values()]
    cluster.deliver(follower, leader.host.host, message)
    assert len(cluster.log_events_of(Refused)) == 1
    assert [voter.raft.term for voter in follower.host.voters.values()] == terms
    cluster.run(0.5)
    assert all_quiescent(cluster.processes.values())


@pytest.mark.parametrize(
    "place", [QuiescentGroup(99, 1, 1, 2), QuiescentGroup(SHARD, 2**63, 1, 2), QuiescentGroup(SHARD, 1, 9, 9)]
)
def test_an_invalid_group_in_a_round_is_reported_in_the_reply_and_changes_nothing(
    cluster: CountingCluster, place: QuiescentGroup
) -> None:
    follower = follower_of(cluster)
    term = follower.host.voters[SHARD].raft.term
    sender = cluster.leader_of(SHARD).host.host
    number = follower.host.rounds._peer(sender).last_received + 1
    cluster.deliver(follower, sender, Round(number, 1, 0, (place,)))
    assert (follower.host.host, sender, RoundReply(number, 1, (place.shard,))) in cluster.answers
    assert follower.host.voters[SHARD].raft.term == term
    assert follower.host.voters[SHARD].raft.role is Role.FOLLOWER


def test_a_long_list_of_quiescent_groups_is_sent_in_parts() -> None:
    contact = Contact(10)
    for shard in range(1, 6):
        contact.add_group(QuiescentGroup(shard, 1, 1, 2), 0)
    assert contact.changes_since(0, 3) == (13, [1, 2, 3])
    assert contact.changes_since(13, 3) == (15, [4, 5])
    contact.remove_group(2)
    assert contact.changes_since(13, 3) == (16, [4, 5, 2])
    contact.forget_until(16)
    assert contact.changes_since(0, 9) == (16, [1, 3, 4, 5])
    assert contact.changes_since(16, 9) == (16, [])
    contact.remove_group(3)
    contact.forget_until(16)
    assert contact.changes_since(16, 9) == (17, [3]), "that it woke is not told yet"
    contact.forget_until(17)
    assert contact.changes_since(0, 9) == (17, [1, 4, 5])


def test_hosts_synchronize_their_rounds_to_save_wake_ups() -> None:
    cluster = CountingCluster(shards=30)
    cluster.run(3)
    assert all(process.host.leads() for process in cluster.processes.values())
    cluster.now_us += 13_000
    for process in cluster.processes.values():
        process.host.rounds._due_us = cluster.now_us + 5_000 * process.host.host
    cluster.run(1)
    assert len({process.host.rounds._due_us for process in cluster.processes.values()}) == 1
