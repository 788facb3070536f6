"""A test harness for one Raft group: replicas with in-memory disks, and a queue of undelivered messages.

Nothing happens automatically. A test takes each ``Ready``, completes writes, delivers messages and advances the time
step by step, or calls ``stabilize`` to run until no work is left. A disk contains exactly the completed writes; a crash
loses the others. Replica n is on host n.

``Invariants`` checks every outgoing message against the sender's disk, and every append and commit against those of
all other replicas.
"""

from __future__ import annotations

import random
from collections import deque

import attrs

from shardraft.config import RaftConfig
from shardraft.raft.core import Raft
from shardraft.raft.entry import Entry, EntryKind, encode_entry
from shardraft.raft.log import RaftLog
from shardraft.raft.membership import UNKNOWN, MembershipChange, decode_membership
from shardraft.raft.messages import ShardMessage
from shardraft.raft.ready import BecameLeader, HardState, RaftLogEvent, ReadLost, ReadState, Ready, Refused, Role
from shardraft.types import NO_REPLICA, HostId, Index, Member, Membership, ReplicaId, Term
from tests.raft.invariants import NOBODY, SHARD, Copy, Disk, Invariants, Lost, Message, SnapshotDone, is_quorum

ONE_SECOND_US = 1_000_000


class Node:
    """One replica, its disk, and the ``Ready`` values whose writes are in flight.

    ``drift_ppm`` is the error in the rate of the replica's clock.
    """

    def __init__(self, cluster: Cluster, replica: ReplicaId, membership: Membership, drift_ppm: int = 0) -> None:
        self.cluster = cluster
        self.replica = replica
        self.drift_ppm = drift_ppm
        self.disk = Disk(membership)
        self.disk_paused = False
        self.pending: deque[Ready] = deque()
        self.log_events: list[RaftLogEvent] = []
        self.read_states: list[ReadState] = []
        self.reads_lost: list[ReadLost] = []
        self.snapshots_wanted: list[ReplicaId] = []
        self.checked_index: Index = 0
        self.raft = self._start()

    def _start(self) -> Raft:
        cluster, disk = self.cluster, self.disk
        config = cluster.config
        log = RaftLog(SHARD, disk, disk.summary(), cache_bytes_max=config.log_cache_bytes_max)
        return Raft(
            shard=SHARD,
            replica=self.replica,
            membership=disk.membership,
            log=log,
            hard_state=disk.hard_state,
            config=config,
            random=random.Random(cluster.random.getrandbits(32)),
            now_us=self.now_us,
            time_us=disk.time_us,
            preferred=cluster.preferred,
        )

    @property
    def now_us(self) -> int:
        """The time on this replica's own clock, including its drift."""
        return self.cluster.now_us * (1_000_000 + self.drift_ppm) // 1_000_000

    def memberships(self) -> list[Membership]:
        """Return the configurations that were appended since the last write was taken, newest first, and the one before
        them.

        They are read from the log, independently of ``Raft``. A commit under the older configuration may have
        immediately caused the newer one to be appended.
        """
        log, index = self.raft.log, self.raft.log.last_index
        found = []
        while index >= log.first_index and (index, log.term_at(index)) not in self.cluster.invariants.appended:
            (entry,) = log.entries(index, index + 1, 0)  # No write has included this entry yet.
            if entry.kind == EntryKind.MEMBERSHIP:
                found.append(decode_membership(entry.payload))
            index -= 1
        return [*found, self.membership_at(index)]

    @property
    def membership(self) -> Membership:
        return self.memberships()[0]

    def membership_at(self, index: Index) -> Membership:
        return self.cluster.invariants.membership_at(index, self.raft.log, self.disk.membership)[1]

    def restart(self) -> None:
        """Crash, losing every write in flight, and restart from the disk."""
        self.pending.clear()
        self.snapshots_wanted.clear()
        self.checked_index = 0
        self.raft = self._start()

    def take(self) -> Ready:
        """Take the replica's ``Ready``, send its messages, and start its write."""
        before = self.raft.log.last_index
        ready = self.raft.take_ready()
        assert ready.write is not None or not ready.messages_after_persist
        if ready.write is not None:
            self.pending.append(ready)
            for entry in ready.write.entries:
                self.cluster.invariants.check_entry(entry, self.raft.log, self.disk.membership)
        self.log_events += ready.log_events
        self.read_states += ready.read_states
        self.reads_lost += ready.reads_lost
        self.snapshots_wanted += ready.snapshots_wanted
        for log_event in ready.log_events:
            if isinstance(log_event, BecameLeader):
                self.cluster.invariants.check_leader(log_event, self.replica, self.membership)
            self.cluster.record(self.replica, log_event)
        for state in ready.read_states:
            self.cluster.record(self.replica, state)
        for lost in ready.reads_lost:
            self.cluster.record(self.replica, lost)
        self._send(ready.messages)
        self.check_commits()
        assert self.raft.log.last_index == before, "taking a ready appends nothing"
        return ready

    def persist(self) -> None:
        """Complete the oldest write, and send the messages that waited for it."""
        ready = self.pending.popleft()
        assert ready.write is not None
        self.disk.write(ready.write)
        self._send(ready.messages_after_persist)
        self.raft.persisted(ready.write)
        self.check_commits()

    def install(self, snapshot: Copy) -> None:
        """Install a snapshot: complete the writes in flight, reset the disk, and then call ``Raft.restore``."""
        while self.pending:
            self.persist()
        self.disk.reset(snapshot.index, snapshot.index_term, snapshot.time_us, snapshot.membership)
        self.raft.restore(snapshot.index, snapshot.index_term, snapshot.membership, snapshot.time_us)
        self.checked_index = snapshot.index

    def check_commits(self) -> None:
        raft, invariants = self.raft, self.cluster.invariants
        low = max(self.checked_index + 1, raft.log.first_index)
        for entry in raft.log.entries(low, raft.commit_index + 1, 1 << 30):
            invariants.check_commit(entry)
        if raft.role is Role.LEADER and raft.commit_index > self.checked_index:
            self._check_durable_on_majority(raft.commit_index)
        self.checked_index = max(self.checked_index, raft.commit_index)

    def _check_durable_on_majority(self, index: Index) -> None:
        entry = self.raft.log.entries(index, index + 1, 0)[0]
        held = {node.replica for node in self.cluster.nodes.values() if node.holds_durably(entry)}
        memberships = self.memberships()
        assert len(memberships) <= 2, "two changes of membership in one turn"
        assert any(is_quorum(each, held) for each in memberships), f"{entry!r} was committed with {held}: {memberships}"

    def holds_durably(self, entry: Entry) -> bool:
        return entry.index < self.disk.first_index or self.disk.entry(entry.index) == entry

    def _send(self, messages: tuple[ShardMessage, ...]) -> None:
        for message in messages:
            assert message.from_replica == self.replica
            self.cluster.invariants.check_message(message, self.disk)
            self.cluster.send(message)


def group(*replicas: ReplicaId) -> Membership:
    """Return the non-joint configuration of these voters. Replica n is on host n."""
    return Membership.of({replica: replica for replica in replicas})


class Cluster:
    """The replicas of one group. ``messages`` are in flight; ``cuts`` are directed links that drop every message."""

    def __init__(
        self,
        voters: tuple[ReplicaId, ...] = (1, 2, 3),
        *,
        voters_outgoing: tuple[ReplicaId, ...] = (),
        config: RaftConfig | None = None,
        seed: int = 1,
        preferred: ReplicaId = NO_REPLICA,
    ) -> None:
        self.random = random.Random(seed)
        # Send commit indexes without delay, so that the message sequence in a test is easy to follow.
        self.config = RaftConfig(commit_push_ms=0) if config is None else config
        plain = Membership.of({replica: replica for replica in sorted({*voters, *voters_outgoing})})
        self.membership = attrs.evolve(plain, voters=voters, voters_outgoing=voters_outgoing)
        self.now_us = 0
        self.invariants = Invariants()
        self.messages: list[Message] = []
        self.cuts: set[tuple[ReplicaId, ReplicaId]] = set()
        self.trace: list[tuple[ReplicaId, object]] = []
        self.preferred = preferred
        self.destroyed: set[ReplicaId] = set()
        replicas = [member.replica for member in self.membership.members]
        self.nodes = {replica: Node(self, replica, self.membership) for replica in replicas}

    def raft(self, replica: ReplicaId) -> Raft:
        return self.nodes[replica].raft

    def node(self, replica: ReplicaId) -> Node:
        """Return the node of ``replica``. An unknown replica is created empty, as a host would create a new member."""
        if replica not in self.nodes:
            self.nodes[replica] = Node(self, replica, UNKNOWN)
        return self.nodes[replica]

    # Messages

    def record(self, replica: ReplicaId, what: object) -> None:
        self.trace.append((replica, what))

    def send(self, message: Message) -> None:
        self.messages.append(message)

    def deliver(self, message: Message) -> None:
        """Deliver a message, which need not come from the queue. A cut link drops it."""
        if (message.from_replica, message.to_replica) in self.cuts:
            self.record(NOBODY, Lost(message))
            return
        if message.to_replica in self.destroyed:
            return
        node = self.node(message.to_replica)
        if isinstance(message, Copy):
            self.record(NOBODY, message)
            self._deliver_snapshot(node, message)
        elif isinstance(message, SnapshotDone):
            node.raft.snapshot_finished(message.from_replica, message.index)
        else:
            self.record(NOBODY, message)
            node.raft.step(message, node.now_us)
        node.check_commits()

    def _deliver_snapshot(self, node: Node, snapshot: Copy) -> None:
        if not node.raft.accept_snapshot(snapshot.from_replica, snapshot.term, node.now_us):
            self.send(SnapshotDone(node.replica, snapshot.from_replica, None))
            return
        if node.raft.begin_restore(snapshot.index, snapshot.index_term):
            node.install(snapshot)
        # The follower has the entries up to this index, whether or not it needed the snapshot.
        self.send(SnapshotDone(node.replica, snapshot.from_replica, snapshot.index))

    def deliver_all(self) -> None:
        """Deliver the messages that are currently in flight, in order."""
        waiting, self.messages = self.messages, []
        for message in waiting:
            self.deliver(message)

    def send_snapshots(self, node: Node) -> None:
        """Send a snapshot at the node's commit index to every follower in its ``snapshots_wanted``."""
        raft = node.raft
        for replica in node.snapshots_wanted:
            index = raft.commit_index
            term = raft.log.term_at(index)
            assert term is not None
            membership = node.membership_at(index)
            self.send(Copy(raft.term, node.replica, replica, index, term, raft.last_time_us(), membership))
        node.snapshots_wanted.clear()

    def prepare(self, replica: ReplicaId, terms: tuple[Term, ...], *, current_term: Term = 0) -> None:
        """Restart ``replica`` from a disk that has one entry for each item of ``terms``, with that term."""
        node = self.nodes[replica]
        node.disk.entries = [
            encode_entry(SHARD, index, term, EntryKind.BATCH, index, f"{index}/{term}".encode())
            for index, term in enumerate(terms, 1)
        ]
        node.disk.hard_state = HardState(max((current_term, *terms)))
        node.restart()

    # Running

    def turn(self) -> None:
        """Take every replica's ``Ready``, and complete the writes of all disks that are not paused."""
        for node in list(self.nodes.values()):
            if node.raft.has_ready:
                node.take()
            while node.pending and not node.disk_paused:
                node.persist()
            self.send_snapshots(node)

    def stabilize(self, turns_max: int = 200) -> None:
        """Run turns and deliver messages until no work is left, without advancing the time."""
        for _ in range(turns_max):
            self.turn()
            if not self.messages and not any(node.raft.has_ready for node in self.nodes.values()):
                return
            self.deliver_all()
        raise AssertionError(f"still busy after {turns_max} turns: {self.messages[:3]}")

    def run(self, seconds: float, *, paused: tuple[ReplicaId, ...] = (), tick_ms: int = 10) -> None:
        """Advance the time tick by tick, and stabilize after each tick. ``paused`` replicas are not ticked."""
        end_us = self.now_us + round(seconds * ONE_SECOND_US)
        while self.now_us < end_us:
            self.now_us += tick_ms * 1000
            for node in self.nodes.values():
                if node.replica not in paused:
                    node.raft.tick(node.now_us)
            self.stabilize()

    def campaign(self, replica: ReplicaId) -> None:
        """Advance the time to the election deadline of ``replica``, and tick only that replica."""
        raft = self.raft(replica)
        assert raft.role is not Role.LEADER
        self.now_us = max(self.now_us, raft.deadline_us)
        raft.tick(self.now_us)

    def elect(self, replica: ReplicaId) -> Raft:
        self.campaign(replica)
        self.stabilize()
        raft = self.raft(replica)
        assert raft.role is Role.LEADER, raft.role
        return raft

    def elect_without_stabilizing(self, replica: ReplicaId) -> Raft:
        """Elect ``replica``, and stop before anything of its term reaches a follower."""
        self.campaign(replica)
        while self.raft(replica).role is not Role.LEADER:
            self.turn()
            self.deliver_all()
        self.turn()
        self.messages.clear()
        return self.raft(replica)

    def heartbeat(self, replica: ReplicaId) -> None:
        """Advance the time to the leader's next deadline, tick the leader, and stabilize."""
        raft = self.raft(replica)
        assert raft.role is Role.LEADER
        self.now_us = max(self.now_us, raft.deadline_us)
        raft.tick(self.now_us)
        self.stabilize()

    def propose(self, replica: ReplicaId, text: str) -> Entry:
        return self.raft(replica).propose(EntryKind.BATCH, text.encode(), self.now_us)

    def change(self, replica: ReplicaId, add: tuple[ReplicaId, ...] = (), remove: tuple[ReplicaId, ...] = ()) -> Entry:
        """Propose a membership change at ``replica``. Replica n is on host n."""
        change = MembershipChange(tuple(Member(new, new) for new in add), remove)
        return self.raft(replica).propose_membership(change, self.now_us)

    def destroy(self, replica: ReplicaId) -> None:
        """Delete a removed replica, and record its id so that it is not recreated."""
        self.invariants.check_left(replica, self.membership)
        del self.nodes[replica]
        self.destroyed.add(replica)

    def settle(self, seconds: float = 1.0) -> None:
        """Stabilize and then advance the time, so that changes complete and removed replicas learn of their removal."""
        self.stabilize()
        self.run(seconds)

    # Faults

    def lose(self, replica: ReplicaId) -> None:
        """Take the ``Ready`` of ``replica``, which starts its write, and drop all messages in flight."""
        self.nodes[replica].take()
        self.messages.clear()

    def isolate(self, replica: ReplicaId) -> None:
        for other in self.nodes:
            if other != replica:
                self.cuts |= {(replica, other), (other, replica)}

    def heal(self) -> None:
        self.cuts.clear()

    def disconnect(self, replica: ReplicaId, host: HostId) -> None:
        self.raft(replica).peer_disconnected(host, self.now_us)

    # Inspection

    def leaders(self) -> list[ReplicaId]:
        return [node.replica for node in self.nodes.values() if node.raft.role is Role.LEADER]

    def terms(self, replica: ReplicaId) -> list[Term]:
        log = self.raft(replica).log
        return [log.term_at(index) or 0 for index in range(log.first_index, log.last_index + 1)]

    def refusals(self, replica: ReplicaId) -> list[str]:
        return [log_event.reason for log_event in self.nodes[replica].log_events if isinstance(log_event, Refused)]
