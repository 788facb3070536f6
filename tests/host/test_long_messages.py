"""A message that takes seconds to arrive delays the heartbeats behind it, but causes no election."""

from __future__ import annotations

import attrs
import pytest

from shardraft.config import HostConfig, RaftConfig
from shardraft.host.events import PeerFrameReceived, PeerIsReceiving, PeerIsSending
from shardraft.host.messages import PeerMessage
from shardraft.raft.ready import BecameFollower, Campaigned
from tests.host.cluster import Cluster, Process
from tests.host.test_host import SHARD, put

STEP_SECONDS = 0.05
LINK_DELAY_SECONDS = 4.0
"""The delay of every message from the leader's host. It spans many election timeouts."""


@attrs.define
class Frame:
    arrives_us: int
    source: int
    target: int
    messages: tuple[PeerMessage, ...]


class SlowLeader(Cluster):
    """A cluster in which the frames of host ``slow`` arrive gradually, and are complete after
    ``LINK_DELAY_SECONDS``.
    """

    def __init__(self, config: HostConfig | None = None) -> None:
        super().__init__(config=config)
        self.slow = 0
        self.in_flight: list[Frame] = []

    def _send(self, process: Process, messages: tuple[tuple[int, tuple[object, ...]], ...]) -> None:
        source = process.host.host
        for host, of_host in messages:
            if not of_host:
                self.processes[host].host.step(PeerIsReceiving(self.now_us, source))
            elif source == self.slow:
                arrives_us = self.now_us + int(LINK_DELAY_SECONDS * 1e6)
                self.in_flight.append(Frame(arrives_us, source, host, of_host))  # type: ignore[arg-type]
            else:
                super()._send(process, ((host, of_host),))

    def run_slowly(self, seconds: float, *, parts_arrive: bool = True) -> None:
        for _ in range(int(seconds / STEP_SECONDS)):
            self.run(STEP_SECONDS)
            while self.in_flight and self.in_flight[0].arrives_us <= self.now_us:
                frame = self.in_flight.pop(0)
                receiver = self.processes[frame.target].host
                receiver.step(PeerFrameReceived(self.now_us, frame.source, frame.messages))
            if parts_arrive:
                for target, source in sorted({(frame.target, frame.source) for frame in self.in_flight}):
                    self.processes[target].host.step(PeerIsSending(self.now_us, source))

    def elections(self) -> list[object]:
        log_events = [event for process in self.processes.values() for event in process.log_events]
        return [event for event in log_events if isinstance(event, Campaigned | BecameFollower)]


def slow_leader(config: HostConfig | None = None) -> tuple[SlowLeader, Process]:
    cluster = SlowLeader(config)
    cluster.run(8)
    leader = cluster.leader_of(SHARD)
    for process in cluster.processes.values():
        process.log_events.clear()
    cluster.slow = leader.host.host
    return cluster, leader


@pytest.mark.heavy
def test_a_write_is_committed_over_a_link_whose_delay_exceeds_the_election_timeout() -> None:
    cluster, leader = slow_leader()
    put(cluster, leader, 1, b"k")
    cluster.run_slowly(3 * LINK_DELAY_SECONDS)
    assert cluster.reply_to(leader, 1) is not None
    assert cluster.elections() == []


def test_a_slow_link_causes_no_election_in_quiescent_groups() -> None:
    cluster, _ = slow_leader()
    cluster.run_slowly(3 * LINK_DELAY_SECONDS)
    assert cluster.elections() == []


def test_a_link_on_which_no_bytes_arrive_causes_an_election() -> None:
    cluster, leader = slow_leader()
    put(cluster, leader, 1, b"k")
    cluster.run_slowly(LINK_DELAY_SECONDS, parts_arrive=False)
    assert cluster.elections() != []


def test_partial_frames_prevent_an_election_only_up_to_long_message_ms_max() -> None:
    config = HostConfig(raft=RaftConfig(long_message_ms_max=2_000))
    cluster, leader = slow_leader(config)
    put(cluster, leader, 1, b"k")
    cluster.run_slowly(1.9)
    assert cluster.elections() == []
    cluster.run_slowly(2)
    assert cluster.elections() != []


def test_a_host_that_receives_part_of_a_frame_sends_a_keepalive_at_once() -> None:
    cluster = Cluster()
    cluster.run(8)
    host = cluster.processes[2].host
    host.step(PeerIsSending(cluster.now_us, 1))
    assert (1, ()) in host.begin_turn(cluster.now_us).messages


@pytest.mark.parametrize("parts_arrive", [True, False])
def test_a_follower_considers_its_leader_alive_while_parts_of_a_frame_arrive(parts_arrive: bool) -> None:
    cluster, leader = slow_leader()
    put(cluster, leader, 1, b"k")
    cluster.run_slowly(0.4)
    voter = next(process for process in cluster.processes.values() if process is not leader).host.voters[SHARD]
    cluster.now_us += 600_000
    if parts_arrive:
        cluster.processes[voter.raft.host_of(voter.raft.replica)].host.step(
            PeerIsSending(cluster.now_us, leader.host.host)
        )
    voter.raft.advance(cluster.now_us)
    assert voter.raft.state.has_live_leader() is parts_arrive
