"""What a group asks of its caller: one value that holds the whole contract."""

from __future__ import annotations

from enum import Enum
from typing import Final, Protocol, TypeAlias, TypeVar

import attrs

from shardraft.raft.entry import Entry
from shardraft.raft.messages import ShardMessage
from shardraft.types import NO_REPLICA, Index, Membership, ReplicaId, ShardId, Term

_Item = TypeVar("_Item")


class Role(Enum):
    """Raft's roles; a pre-candidate asks before it raises its term."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


COMMIT_STEP: Final = 32
"""The commit index is written again when it has grown by so much.

It lets a replica that starts before it hears a leader apply what it holds, and nothing rests on it; to write it with
each entry would cost about as much as the entry.
"""


@attrs.frozen(slots=True)
class HardState:
    """Durable before anything that rests on it leaves (Figure 2, persistent state). Never goes back.

    ``commit_index`` is written along with other writes only, and not with each; it is a lower bound after a restart.
    """

    current_term: Term = 0
    voted_for: ReplicaId = NO_REPLICA
    commit_index: Index = 0


@attrs.frozen(slots=True)
class LogWrite:
    """What one group writes in one commit: truncate, then append, then hard state.

    ``truncate_from``: delete all entries from that index up. ``generation`` is the log's when the
    write was taken; the caller hands the write back to ``Raft.persisted`` unchanged.
    """

    shard: ShardId
    generation: int
    truncate_from: Index | None = None
    entries: tuple[Entry, ...] = ()
    hard_state: HardState | None = None


@attrs.frozen(slots=True)
class ReadState:
    """The read of ``context`` may be answered once ``index`` is applied."""

    context: int
    index: Index


@attrs.frozen(slots=True)
class ReadLost:
    """The read of ``context`` lost its leader before its round was acknowledged; nothing was answered."""

    context: int


@attrs.frozen(slots=True)
class BecameLeader:
    shard: ShardId
    term: Term


@attrs.frozen(slots=True)
class BecameFollower:
    """``leader`` is the leader of ``term`` as far as known; ``reason`` is a few words for a person."""

    shard: ShardId
    term: Term
    leader: ReplicaId
    reason: str


@attrs.frozen(slots=True)
class Campaigned:
    """An election began (``pre_vote``: a question that raises no term)."""

    shard: ShardId
    term: Term
    pre_vote: bool


@attrs.frozen(slots=True)
class Truncated:
    """Uncommitted entries from ``index`` up were overwritten by the leader of ``term``."""

    shard: ShardId
    term: Term
    index: Index


@attrs.frozen(slots=True)
class Refused:
    """A message that no correct replica sends was refused and counted; nothing changed."""

    shard: ShardId
    reason: str


@attrs.frozen(slots=True)
class StateLost:
    """This replica's disk lost something: the leader of ``term`` was told, durably, of more than it holds.

    It acknowledged the entries up to ``index`` in that term. Either its log ends before, at ``last_index``, or it
    started from a state of an earlier term. Whatever else is missing, a vote may be, so it takes part in nothing
    any more, and an operator replaces it (docs/protocol.md, "Lost state").
    """

    shard: ShardId
    term: Term
    index: Index
    last_index: Index


@attrs.frozen(slots=True)
class Reconfigured:
    """``membership`` is in effect here: its entry at ``index`` was appended, or a later one was truncated."""

    shard: ShardId
    index: Index
    membership: Membership


@attrs.frozen(slots=True)
class TransferBegan:
    """The leader of ``term`` takes no proposals until ``target`` leads, or an election timeout has passed."""

    shard: ShardId
    term: Term
    target: ReplicaId


@attrs.frozen(slots=True)
class TransferGivenUp:
    """``target`` did not take over in time; the leader of ``term`` takes proposals again."""

    shard: ShardId
    term: Term
    target: ReplicaId


RaftLogEvent: TypeAlias = (
    BecameLeader
    | BecameFollower
    | Campaigned
    | Truncated
    | Refused
    | StateLost
    | Reconfigured
    | TransferBegan
    | TransferGivenUp
)


@attrs.frozen(slots=True)
class Ready:
    """Everything that came of the inputs since the last one was taken. See the package's contract.

    ``snapshots_wanted``: followers whose next entry is compacted; the caller sends each a snapshot and
    says ``Raft.snapshot_finished``. Each is named once per need.
    """

    messages: tuple[ShardMessage, ...] = ()
    messages_after_persist: tuple[ShardMessage, ...] = ()
    write: LogWrite | None = None
    read_states: tuple[ReadState, ...] = ()
    reads_lost: tuple[ReadLost, ...] = ()
    snapshots_wanted: tuple[ReplicaId, ...] = ()
    log_events: tuple[RaftLogEvent, ...] = ()


class LogReader(Protocol):
    """Where entries are read from that the in-memory tail no longer holds. Synchronous."""

    def read_entries(self, shard: ShardId, low: Index, high: Index, bytes_max: int) -> list[bytes]:
        """Encoded entries from ``low`` up to and without ``high``, at least one, at most ``bytes_max`` bytes."""
        ...


@attrs.frozen(slots=True)
class LogSummary:
    """What a log is known by at start, without its payloads.

    Entries run from ``first_index``; ``terms`` and ``sizes`` (encoded bytes) name each of them in
    order. ``previous_term`` is the term at ``first_index - 1`` (0 at the very start).
    """

    first_index: Index = 1
    previous_term: Term = 0
    terms: tuple[Term, ...] = ()
    sizes: tuple[int, ...] = ()


class ReadyBuilder:
    """What a group has to say, collected until the next ready is taken, and what still rests on its disk.

    Messages that rest on a write leave with it. A message that rests on an *earlier* write which is still under way,
    and has none of its own to travel with, is held here until that one is durable.

    The lists are appended to by the roles and emptied by ``take``.
    """

    __slots__ = (
        "_held",
        "_in_flight_us",
        "_writes_persisted",
        "_writes_taken",
        "after_persist",
        "log_events",
        "messages",
        "read_states",
        "reads_lost",
        "snapshots_wanted",
    )

    def __init__(self) -> None:
        self.messages: list[ShardMessage] = []
        self.after_persist: list[ShardMessage] = []
        self.read_states: list[ReadState] = []
        self.reads_lost: list[ReadLost] = []
        self.snapshots_wanted: list[ReplicaId] = []
        self.log_events: list[RaftLogEvent] = []
        self._held: list[tuple[int, ShardMessage]] = []
        self._in_flight_us: list[int] = []
        self._writes_taken = 0
        self._writes_persisted = 0

    def take(self, write: LogWrite | None, now_us: int) -> Ready:
        """Everything collected, with ``write``, which begins at ``now_us``."""
        if write is not None:
            self._writes_taken += 1
            self._in_flight_us.append(now_us)
        elif self.after_persist:
            self._release_or_hold()
        return Ready(
            _taken(self.messages),
            _taken(self.after_persist),
            write,
            _taken(self.read_states),
            _taken(self.reads_lost),
            _taken(self.snapshots_wanted),
            _taken(self.log_events),
        )

    def write_persisted(self) -> bool:
        """The oldest write under way is durable; True when held messages may leave."""
        assert self._in_flight_us, "a write was reported as persisted that was never taken"
        self._in_flight_us.pop(0)
        self._writes_persisted += 1
        held = self._held
        while held and held[0][0] <= self._writes_persisted:
            self.messages.append(held.pop(0)[1])
        return bool(self.messages)

    def stalled(self, now_us: int, stall_us_max: int) -> bool:
        """Whether the oldest write under way began more than ``stall_us_max`` ago."""
        return bool(self._in_flight_us) and now_us - self._in_flight_us[0] > stall_us_max

    def _release_or_hold(self) -> None:
        """Nothing is written with these messages: they wait for the writes under way, or for none."""
        if self._in_flight_us:
            self._held.extend([(self._writes_taken, message) for message in self.after_persist])
        else:
            self.messages += self.after_persist
        self.after_persist = []


def _taken(items: list[_Item]) -> tuple[_Item, ...]:
    """What is in a list, which is empty from then on, as most of them always are."""
    if not items:
        return ()
    taken = tuple(items)
    items.clear()
    return taken
