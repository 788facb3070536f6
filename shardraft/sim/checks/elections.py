"""Checks of elections: pre-votes never depose a live leader, and no leader is elected while another holds a lease.

See docs/protocol/reads.md, "Leases". Leases are checked directly, because a lease that lasts too long causes a stale
read only if a client happens to read during those few milliseconds.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from shardraft.config import RaftConfig
from shardraft.host.events import PeerFrameReceived
from shardraft.host.host import Host
from shardraft.host.messages import PeerMessage
from shardraft.raft.leader import HUNG_TIMEOUTS, LAST_RESORT_TIMEOUTS, Leader
from shardraft.raft.messages import RequestPreVote, RequestPreVoteReply, ShardMessage
from shardraft.raft.ready import BecameLeader
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.process import Process
from shardraft.types import HostId, ReplicaId, ShardId

_STEP_DOWN_HEARTBEATS_MAX: Final = 4
"""A leader needs one heartbeat to append an entry and one to see it committed, and its clock may be slow."""


class Leases:
    """Checks the leases of a shard's earlier leaders whenever a new leader is elected."""

    def __init__(self, processes: Mapping[HostId, Process]) -> None:
        self._processes = processes
        self.checked = 0
        """The number of deposed leaders that were checked while they still considered themselves leaders."""

    def check_elected(self, elected: Process, log_event: BecameLeader) -> None:
        """Check that the lease of every earlier leader has expired on that leader's own clock when ``elected`` wins."""
        for process in self._processes.values():
            voter = process.host.voters.get(log_event.shard) if process.host is not None else None
            if process is elected or process.impersonates or voter is None:
                continue
            raft = voter.raft
            if raft.leading is None or raft.term > log_event.term:
                continue
            self.checked += 1
            if raft.leading.lease.holds(process.clock.now_us()):
                raise SimulationFailure(
                    f"lease: host {elected.node} leads shard {log_event.shard} in term {log_event.term}, and host"
                    f" {process.node} may answer reads from its lease of term {raft.term}"
                )


class HungLeaders:
    """Checks that a host whose log hangs gives up its leaderships in time (docs/protocol/raft.md, "Slow disks")."""

    def __init__(self, config: RaftConfig) -> None:
        self._hang_us_max = 2_000 * config.election_timeout_ms * 1_010_000 // (1_000_000 - config.rho_ppm)
        """After this much world time, a host must treat a log write as hung, even if its clock is slow."""
        self._heartbeat_us = 1_000 * config.heartbeat_ms
        self._overdue: dict[tuple[HostId, ShardId], tuple[int, int]] = {}
        """For each leader that should step down: its last turn, and for how long it has been running since."""

    def check(self, process: Process, now_us: int) -> bool:
        """Check the leaders of ``process`` after one of its turns. Returns whether its log hangs."""
        since_us = process.disk.log_commit_started_us
        if process.host is None or since_us is None or now_us - since_us <= self._hang_us_max:
            return False
        for shard, voter in process.host.voters.items():
            last_us, ran_us = self._overdue.pop((process.node, shard), (0, 0))
            leading = voter.raft.leading
            if leading is None or voter.raft.is_sole_voter or voter.stopped:
                continue
            if now_us - since_us > _timeouts_to_step_down(leading) * self._hang_us_max:
                # A longer gap between two turns is a pause of the process.
                ran_us = ran_us + min(now_us - last_us, self._heartbeat_us) if last_us > since_us else 0
                self._overdue[process.node, shard] = now_us, ran_us
                if ran_us > _STEP_DOWN_HEARTBEATS_MAX * self._heartbeat_us:
                    raise SimulationFailure(
                        f"host {process.node} leads shard {shard}, and its disk has been hanging for"
                        f" {(now_us - since_us) // 1000} ms"
                    )
        return True


def _timeouts_to_step_down(leader: Leader) -> int:
    """Return for how many election timeouts ``leader`` may keep leading while a write hangs."""
    if leader.commit_us or leader.change_in_progress:
        return HUNG_TIMEOUTS
    # A quiescent leader counts no voter as active, so it would always seem to be the best.
    if leader.quiescence.is_quiescent or not leader.transfer.is_best_despite_slow_disk():
        return 1
    # Full followers may store nothing, and then give no evidence that they are faster.
    return LAST_RESORT_TIMEOUTS if leader.raft.commit_index > leader.raft.log.persisted_index else HUNG_TIMEOUTS


class PreVotes:
    """Checks that a voter never grants a pre-vote while it is in contact with its leader (thesis 4.2.3, 9.6).

    A follower whose connection to the leader has closed starts a pre-vote early, and a voter that is still in contact
    with the leader must reject it (docs/protocol/raft.md, "Early pre-votes"). Otherwise a healthy leader would be
    deposed, which no other check would detect.
    """

    def __init__(self) -> None:
        self.requests: dict[tuple[ShardId, ReplicaId], bool] = {}
        """For each (shard, candidate) that requested a pre-vote in the current turn, whether the voter was in contact
        with its leader when the request arrived.

        If a request arrives twice in a turn, True means that the voter was in contact both times.
        """

    def record_frame(self, host: Host, event: PeerFrameReceived) -> None:
        """Record the pre-vote requests in a frame, just before ``host`` handles the frame."""
        # The shards in which an earlier message of this frame has a higher term, which will make the voter forget its
        # leader.
        outdated: set[ShardId] = set()
        for message in event.messages:
            if not isinstance(message, ShardMessage) or message.shard not in host.voters:
                continue
            raft = host.voters[message.shard].raft
            if type(message) is RequestPreVote:
                raft.advance(event.now_us)
                request_key, has_live_leader = (message.shard, message.from_replica), raft.state.has_live_leader()
                self.requests[request_key] = (
                    has_live_leader and message.shard not in outdated and self.requests.get(request_key, True)
                )
            elif message.term > raft.term:
                outdated.add(message.shard)

    def check(self, host: HostId, messages: Iterable[PeerMessage]) -> None:
        """Check the pre-vote replies among outgoing ``messages``. Raises ``SimulationFailure``."""
        for message in messages:
            if type(message) is not RequestPreVoteReply or not message.vote_granted:
                continue
            if self.requests.get((message.shard, message.to_replica)):
                raise SimulationFailure(
                    f"host {host}, shard {message.shard}: grants replica {message.to_replica} a pre-vote while it"
                    " hears its leader"
                )

    def turn_ended(self) -> None:
        """Discard the requests of the turn that has ended."""
        self.requests.clear()
