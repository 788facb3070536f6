"""Checks of elections: pre-votes depose no living leader, and nobody is elected while another holds a lease.

See docs/protocol.md, "Leases".

An answer that is too old shows a lease that is too long only when somebody happens to ask in those milliseconds.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from shardraft.host.events import PeerFrameReceived
from shardraft.host.host import Host
from shardraft.host.messages import PeerMessage
from shardraft.raft.messages import RequestPreVote, RequestPreVoteReply, ShardMessage
from shardraft.raft.ready import BecameLeader
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.process import Process
from shardraft.types import HostId, ReplicaId, ShardId


class Leases:
    """Looks at every process that leads, when another becomes leader of the same shard."""

    def __init__(self, processes: Mapping[HostId, Process]) -> None:
        self._processes = processes
        self.checked = 0
        """How many leaders that were deposed without knowing it were looked at."""

    def check_elected(self, elected: Process, note: BecameLeader) -> None:
        """``elected`` has become leader: those that led before have no lease any more, each by its own clock."""
        for process in self._processes.values():
            voter = process.host.voters.get(note.shard) if process.host is not None else None
            if process is elected or process.impersonates or voter is None:
                continue
            raft = voter.raft
            if raft.leading is None or raft.term > note.term:
                continue
            self.checked += 1
            if raft.leading.lease.holds(process.clock.now_us()):
                raise SimulationFailure(
                    f"lease: host {elected.node} leads shard {note.shard} in term {note.term}, and host"
                    f" {process.node} may answer reads from its lease of term {raft.term}"
                )


class PreVotes:
    """Who may be told that it would win an election: nobody by a voter that hears its leader (thesis 4.2.3, 9.6).

    docs/protocol.md, "Early pre-votes": a closed connection lets a follower ask early, and a voter that still hears
    the leader refuses, hint or not. A healthy leader would be deposed otherwise, and no other check would mind.

    The questions that the host whose turn it is took in, and whether it heard the leader at each.
    """

    def __init__(self) -> None:
        self.asked: dict[tuple[ShardId, ReplicaId], bool] = {}
        """By shard and asker: whether it heard the leader. A question may come twice in a turn: True means at both."""

    def taken(self, host: Host, event: PeerFrameReceived) -> None:
        """A frame is about to be stepped."""
        outdated: set[ShardId] = set()  # An earlier message of this frame will make the voter forget its leader.
        for message in event.messages:
            if not isinstance(message, ShardMessage) or message.shard not in host.voters:
                continue
            raft = host.voters[message.shard].raft
            if type(message) is RequestPreVote:
                raft.advance(event.now_us)
                asked, hears_leader = (message.shard, message.from_replica), raft.state.hears_leader()
                self.asked[asked] = hears_leader and message.shard not in outdated and self.asked.get(asked, True)
            elif message.term > raft.term:
                outdated.add(message.shard)

    def check(self, host: HostId, messages: Iterable[PeerMessage]) -> None:
        """Answers leave. Raises ``SimulationFailure``."""
        for message in messages:
            if type(message) is not RequestPreVoteReply or not message.vote_granted:
                continue
            if self.asked.get((message.shard, message.to_replica)):
                raise SimulationFailure(
                    f"host {host}, shard {message.shard}: grants replica {message.to_replica} a pre-vote while it"
                    " hears its leader"
                )

    def turn_ended(self) -> None:
        """The next host's turn comes."""
        self.asked.clear()
