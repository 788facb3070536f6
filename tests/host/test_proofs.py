"""Freshness proofs between real hosts, on a network without latency."""

from __future__ import annotations

from itertools import count

import pytest

from shardraft.config import HostConfig, RaftConfig
from shardraft.errors import InvalidArgument, NotYet, ShardraftError, TooStale
from shardraft.host.events import LinkFrameReceived, PeerFrameReceived
from shardraft.host.messages import Ask, Proof
from shardraft.host.reads.proofs import ASKS_MAX, REPEAT_US
from shardraft.raft.messages import Heartbeat, HeartbeatReply
from shardraft.requests import Consistency, ErrorReply, ReadReply, ReadRequest, WriteReply
from shardraft.types import NEVER_US
from tests.host.cluster import Cluster, Process, put_batch, write_request


class Chain:
    """A leader, a follower, a learner below the follower, and a leaf learner below that.

    ``asks`` records the follower's proof requests, which are dropped while ``is_cut`` is set.
    """

    def __init__(self, config: HostConfig | None = None) -> None:
        self.cluster = cluster = Cluster(shards=1, config=config)
        cluster.run(2.0)
        owner, self.key = cluster.shard_map.locate(b"key")
        self.shard = owner.shard
        self.leader = cluster.leader_of(self.shard)
        self.follower = next(each for each in cluster.processes.values() if each is not self.leader)
        self.learner = cluster.add_learner(101, self.follower.host.host)
        self.leaf = cluster.add_learner(102, 101)
        cluster.run(1.0)
        self.asks: list[Ask] = []
        self.is_cut = False
        self._numbers = count(1)
        cluster.loses = self._loses

    def _loses(self, source: int, target: int, message: object) -> bool:
        if isinstance(message, Ask):
            self.asks.append(message)
        return self.is_cut and isinstance(message, Ask)

    def put(self, value: bytes) -> int:
        number = next(self._numbers)
        self.cluster.send_request(self.leader, write_request(number, self.shard, put_batch(number, {self.key: value})))
        self.cluster.settle()
        reply = self.cluster.reply_to(self.leader, number)
        assert isinstance(reply, WriteReply)
        return reply.index

    def read(self, at: Process, age_us: int | None = None, index: int = 0, timeout_ms: int = 5_000) -> int:
        mode = Consistency.BOUNDED if age_us is not None else Consistency.AT_LEAST if index else Consistency.STALE
        number = next(self._numbers)
        self.cluster.send_request(
            at, ReadRequest(number, self.shard, 1, timeout_ms, mode, [self.key], age_us or 0, index)
        )
        self.cluster.settle()
        return number

    def answer(self, at: Process, number: int) -> ReadReply:
        reply = self.cluster.reply_to(at, number)
        assert isinstance(reply, ReadReply)
        return reply

    def refusal(self, at: Process, number: int) -> ShardraftError:
        reply = self.cluster.reply_to(at, number)
        assert isinstance(reply, ErrorReply)
        return reply.error

    def prove(self, number: int, index: int = 1, age_us: int = 0) -> None:
        """Deliver a proof from the leader to the follower, in reply to the ``Ask`` with this ``number``."""
        proof = Proof(self.shard, number, index, age_us)
        self.follower.host.step(PeerFrameReceived(self.cluster.now_us, self.leader.host.host, (proof,)))
        self.cluster.settle()

    def is_idle(self) -> bool:
        return all(each.host.proofs.deadline_us == NEVER_US for each in self.cluster.processes.values())


@pytest.fixture
def chain() -> Chain:
    return Chain()


def test_a_bound_of_zero_sees_the_last_write_at_every_tier_without_any_timer(chain: Chain) -> None:
    for number, at in enumerate((chain.leader, chain.follower, chain.learner, chain.leaf)):
        chain.put(b"%d" % number)
        reply = chain.answer(at, chain.read(at, 0))
        assert (reply.values, reply.age_us) == ([b"%d" % number], 0)


def test_no_proof_is_requested_while_there_are_no_reads(chain: Chain) -> None:
    chain.read(chain.leaf, 100_000)
    chain.put(b"value")
    assert chain.is_idle()
    chain.cluster.run(3.0)
    assert len(chain.asks) == 1


def test_stale_reads_wait_for_nothing_and_renew_the_proof_once_a_second(chain: Chain) -> None:
    ages = []
    for _ in range(30):
        ages.append(chain.answer(chain.leaf, chain.read(chain.leaf)).age_us)
        chain.cluster.run(0.1)
    assert ages[0] >= 1_000_000, "the proof with which the learner caught up"
    assert all(age is not None and 100_000 < age < 1_002_000 for age in ages[1:])
    assert len(chain.asks) == 3


def test_an_age_includes_a_margin_for_clock_drift_and_one_tick(chain: Chain) -> None:
    chain.read(chain.leaf, 0)
    chain.cluster.run(0.999)
    assert (chain.answer(chain.leaf, chain.read(chain.leaf)).age_us or 0) >= (999_000 + 1) / 0.999


def test_a_bounded_read_requests_a_new_proof_at_half_its_bound_without_waiting_for_it(chain: Chain) -> None:
    chain.read(chain.leaf, 0)
    chain.asks.clear()
    chain.is_cut = True
    for expected in ([], [500_000]):
        chain.cluster.run(0.4)
        chain.answer(chain.leaf, chain.read(chain.leaf, 1_000_000))
        assert [proof_request.age_us_max for proof_request in chain.asks] == expected


def test_a_parent_answers_its_children_from_its_own_proof(chain: Chain) -> None:
    leaves = [chain.cluster.add_learner(host, 101) for host in range(110, 114)]
    chain.cluster.run(0.5)
    chain.asks.clear()
    for leaf in leaves:
        chain.answer(leaf, chain.read(leaf, 200_000))
    assert len(chain.asks) == 1


def test_a_partitioned_replica_refuses_after_a_wait_then_at_once_and_later_recovers(chain: Chain) -> None:
    chain.read(chain.leaf, 0)
    chain.is_cut = True
    first = chain.read(chain.leaf, 0)
    chain.cluster.run(0.249)
    assert chain.cluster.reply_to(chain.leaf, first) is None
    chain.cluster.run(0.002)
    for number in (first, chain.read(chain.leaf, 0)):
        error = chain.refusal(chain.leaf, number)
        assert isinstance(error, TooStale)
        assert error.age_seconds == pytest.approx(0.251, abs=0.002)
    chain.is_cut = False
    chain.cluster.run(REPEAT_US / 1e6)
    chain.answer(chain.leaf, chain.read(chain.leaf, 0))


@pytest.mark.heavy
def test_a_lost_proof_request_is_retransmitted_unchanged_and_not_forever(chain: Chain) -> None:
    chain.is_cut = True
    chain.read(chain.leaf, 0)
    chain.cluster.run(2.0)
    assert len(chain.asks) > 1
    assert len(set(chain.asks)) == 1
    chain.cluster.run(40.0)  # The learners keep retrying for a while, to find a responsive parent.
    chain.asks.clear()
    chain.cluster.run(10.0)
    assert not chain.asks
    assert chain.is_idle()


def test_proof_requests_in_flight_are_limited_and_later_reads_wait_for_the_next_one(chain: Chain) -> None:
    chain.is_cut = True
    reads = [chain.read(chain.follower, 0) for _ in range(ASKS_MAX + 3)]
    assert len(chain.asks) == ASKS_MAX
    chain.prove(chain.asks[-1].number)
    assert [reply.request_id for reply in chain.follower.replies] == reads[:ASKS_MAX]
    chain.prove(chain.asks[-1].number)
    assert [reply.request_id for reply in chain.follower.replies] == reads


def test_the_oldest_proof_requests_of_a_sender_are_dropped_at_the_limit(chain: Chain) -> None:
    sent: list[object] = []
    chain.cluster.loses = lambda source, target, message: bool(sent.append(message))
    asks = tuple(Ask(chain.shard, number, 0) for number in range(100))
    chain.leader.host.step(PeerFrameReceived(chain.cluster.now_us, chain.follower.host.host, asks))
    chain.cluster.settle()
    assert [each.number for each in sent if isinstance(each, Proof)] == list(range(100 - ASKS_MAX, 100))


def test_a_proof_that_matches_no_request_or_comes_from_a_child_is_ignored(chain: Chain) -> None:
    chain.is_cut = True
    chain.read(chain.follower, 1_000)
    number = chain.asks[0].number
    chain.prove(number - 1)
    chain.prove(number, age_us=2**64 - 1)
    (child,) = chain.follower.links
    chain.follower.host.step(LinkFrameReceived(chain.cluster.now_us, child, (Proof(chain.shard, number, 1, 0),)))
    assert chain.answer(chain.follower, chain.read(chain.follower)).age_us >= 1_000_000


def test_a_replica_behind_the_token_waits_for_a_quarter_of_the_timeout(chain: Chain) -> None:
    index = chain.put(b"old")
    patient, hasty = (chain.read(chain.leaf, index=index + 1, timeout_ms=ms) for ms in (5_000, 200))
    chain.cluster.run(0.051)
    error = chain.refusal(chain.leaf, hasty)
    assert isinstance(error, NotYet)
    assert error.applied_index == index
    chain.put(b"new")
    chain.cluster.run(0.01)
    assert chain.answer(chain.leaf, patient).values == [b"new"]


def test_a_token_from_before_a_recovery_is_refused(chain: Chain) -> None:
    index = chain.put(b"value")
    chain.leaf.host.replicas[chain.shard].machine.lineage = (1 << 40).to_bytes(8, "big")
    assert isinstance(chain.refusal(chain.leaf, chain.read(chain.leaf, index=index)), InvalidArgument)


# A request for a proof as an acknowledgement.


def messages_of_a_read(chain: Chain, at: Process) -> list[type]:
    """Read with a bound of zero, and return the kinds of the messages that this causes between voter hosts."""
    sent: list[type] = []
    chain.cluster.loses = lambda source, target, message: bool(sent.append(type(message)))
    chain.answer(at, chain.read(at, 0))
    return sent


def ask_leader(chain: Chain, term: int) -> list[Proof]:
    """Deliver a request of the follower to the leader, which is cut off from all voters, and return its proofs."""
    sent: list[object] = []
    chain.cluster.loses = lambda source, target, message: not sent.append(message)
    ask = Ask(chain.shard, 1, 0, term)
    chain.leader.host.step(PeerFrameReceived(chain.cluster.now_us, chain.follower.host.host, (ask,)))
    chain.cluster.settle()
    return [each for each in sent if isinstance(each, Proof)]


def test_a_followers_request_needs_no_heartbeat_round_also_for_its_learners(chain: Chain) -> None:
    for at in (chain.follower, chain.leaf):
        assert messages_of_a_read(chain, at) == [Ask, Proof]


def test_the_proof_brings_its_commit_index_so_that_the_read_does_not_wait_for_it(chain: Chain) -> None:
    leader, follower = (each.host.voters[chain.shard] for each in (chain.leader, chain.follower))
    chain.put(b"new")
    assert follower.commit_index < leader.commit_index
    assert chain.answer(chain.follower, chain.read(chain.follower, 0)).values == [b"new"]


def test_a_request_without_a_term_is_answered_after_a_heartbeat_round(chain: Chain) -> None:
    sent: list[type] = []
    chain.cluster.loses = lambda source, target, message: bool(sent.append(type(message)))
    chain.leader.host.step(PeerFrameReceived(chain.cluster.now_us, chain.follower.host.host, (Ask(chain.shard, 1, 0),)))
    chain.cluster.settle()
    assert sent.index(HeartbeatReply) < sent.index(Proof)


def test_the_leader_uses_a_request_for_no_other_read_or_request(chain: Chain) -> None:
    raft = chain.leader.host.voters[chain.shard].raft
    assert ask_leader(chain, 0) == []
    waiting = [chain.read(chain.leader, 0), chain.read(chain.leader, 100_000)]
    assert ask_leader(chain, raft.term) == [Proof(chain.shard, 1, raft.commit_index, 0)]
    waiting.append(chain.read(chain.leader, 100_000))
    assert [chain.cluster.reply_to(chain.leader, number) for number in waiting] == [None] * 3
    assert ask_leader(chain, 0) == []


def test_requests_keep_neither_a_lease_nor_a_leadership_alive() -> None:
    chain = Chain(config=HostConfig(raft=RaftConfig(lease_ms=400)))
    chain.read(chain.leader, 0)  # Only reads renew a lease.
    chain.cluster.run(0.05)
    raft = chain.leader.host.voters[chain.shard].raft
    term, leases = raft.term, []
    while ask_leader(chain, term):
        leases.append(raft.leading.lease.holds(chain.cluster.now_us))
        assert len(leases) < 100
        chain.cluster.run(0.05)
    assert (leases[0], leases[-1], raft.leading) == (True, False, None)


def test_a_request_from_the_read_tree_is_no_acknowledgement(chain: Chain) -> None:
    chain.cluster.add_learner(103, chain.leader.host.host, 1)
    chain.cluster.run(1.0)
    (child,), term = chain.leader.links, chain.leader.host.voters[chain.shard].raft.term
    chain.cluster.loses = lambda source, target, message: True
    chain.leader.host.step(LinkFrameReceived(chain.cluster.now_us, child, (Ask(chain.shard, 1, 0, term),)))
    turn = chain.leader.host.begin_turn(chain.cluster.now_us)
    assert not [each for _, messages in turn.link_messages for each in messages if isinstance(each, Proof)]


def test_a_request_carries_a_term_only_once_that_term_is_durable(chain: Chain) -> None:
    raft, leader = (each.host.voters[chain.shard].raft for each in (chain.follower, chain.leader))
    chain.is_cut = True
    chain.read(chain.follower, 0)
    assert [each.term for each in chain.asks] == [leader.term]
    heartbeat = Heartbeat(chain.shard, leader.term + 1, leader.replica, raft.replica, 0, 1)
    chain.follower.host.step(PeerFrameReceived(chain.cluster.now_us, chain.leader.host.host, (heartbeat,)))
    turn = chain.follower.host.begin_turn(chain.cluster.now_us + 4 * REPEAT_US // 3)
    resent = [each for _, messages in turn.messages for each in messages if isinstance(each, Ask)]
    assert [(each.number, each.term) for each in resent] == [(chain.asks[0].number, 0)]
