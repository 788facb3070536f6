"""The output of a Raft replica: ``Ready``, and the writes, read results and log events that it contains."""

from __future__ import annotations

from enum import Enum
from typing import Final, Protocol, TypeAlias, TypeVar

import attrs

from shardraft.raft.entry import Entry
from shardraft.raft.messages import ShardMessage
from shardraft.types import NEVER_US, NO_REPLICA, Index, Membership, ReplicaId, ShardId, Term

_Item = TypeVar("_Item")


class Role(Enum):
    """The role of a replica. A pre-candidate runs a pre-vote, and has not incremented its term yet."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


COMMIT_STEP: Final = 32
"""The number of entries by which the commit index must advance before a log write persists it again.

The stored value only lets a restarted replica apply entries before it finds a leader; safety does not depend on it.
Writing it with every entry would cost about as much as the entry itself.
"""


@attrs.frozen(slots=True)
class HardState:
    """Raft's persistent state (Figure 2). It must be durable before any message that depends on it is sent.

    The term and the commit index never decrease, and a vote never changes within a term.
    """

    current_term: Term = 0
    voted_for: ReplicaId = NO_REPLICA
    commit_index: Index = 0
    """A lower bound on the commit index, which lets a restarted replica apply entries before it finds a leader.

    It may lag, because it is persisted only with a new term or vote, or with a log write once it has advanced by
    ``COMMIT_STEP`` entries.
    """


@attrs.frozen(slots=True)
class LogWrite:
    """One group's part of a log write: truncate, then append, then store the hard state.

    The caller passes it unchanged to ``Raft.persisted`` once it is durable.
    """

    shard: ShardId
    generation: int
    """The log's count of truncations and resets when this write was created.

    It reveals whether the write's entries were overwritten while it was in flight (docs/protocol/raft.md, "Log
    generations").
    """
    truncate_from: Index | None = None
    """If not None, the stored entries from this index on are deleted before ``entries`` are appended."""
    entries: tuple[Entry, ...] = ()
    hard_state: HardState | None = None


@attrs.frozen(slots=True)
class ReadState:
    """A confirmed linearizable read: the read identified by ``context`` may be answered once ``index`` is applied."""

    context: int
    index: Index


@attrs.frozen(slots=True)
class ReadLost:
    """A failed linearizable read: the leader stepped down before it confirmed the read identified by ``context``."""

    context: int


@attrs.frozen(slots=True)
class BecameLeader:
    shard: ShardId
    term: Term


@attrs.frozen(slots=True)
class BecameFollower:
    """The replica became a follower in ``term``, or identified its leader.

    ``leader`` is ``NO_REPLICA`` if it is unknown. ``reason`` is a short text for the log.
    """

    shard: ShardId
    term: Term
    leader: ReplicaId
    reason: str


@attrs.frozen(slots=True)
class Campaigned:
    """The replica started an election, or a pre-vote if ``pre_vote`` is set."""

    shard: ShardId
    term: Term
    pre_vote: bool


@attrs.frozen(slots=True)
class Truncated:
    """The leader of ``term`` overwrote this replica's uncommitted entries from ``index`` on."""

    shard: ShardId
    term: Term
    index: Index


@attrs.frozen(slots=True)
class Refused:
    """A message that no correct replica would send was dropped."""

    shard: ShardId
    reason: str


@attrs.frozen(slots=True)
class StateLost:
    """This replica's disk has lost data that the replica acknowledged to the leader of ``term``.

    The leader has an acknowledgement up to ``index``, but the log ends earlier, at ``last_index``, or the replica
    started from the state of an earlier term. A vote may have been lost too, so the host must stop the replica, and an
    operator must replace it (docs/protocol/identity.md, "Lost state").
    """

    shard: ShardId
    term: Term
    index: Index
    last_index: Index


@attrs.frozen(slots=True)
class Reconfigured:
    """``membership``, the configuration at ``index``, took effect through an append, a truncation or a snapshot."""

    shard: ShardId
    index: Index
    membership: Membership


@attrs.frozen(slots=True)
class TransferBegan:
    """A leadership transfer began.

    The leader rejects proposals until ``target`` leads or the transfer times out.
    """

    shard: ShardId
    term: Term
    target: ReplicaId


@attrs.frozen(slots=True)
class TransferGivenUp:
    """A leadership transfer to ``target`` timed out. The leader of ``term`` accepts proposals again."""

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
    """The output of a replica since the previous ``take_ready``. The package docstring describes how to process it."""

    messages: tuple[ShardMessage, ...] = ()
    """The messages that may be sent immediately."""
    messages_after_persist: tuple[ShardMessage, ...] = ()
    """The messages that must not be sent before ``write`` is durable. Empty if there is no ``write``."""
    write: LogWrite | None = None
    read_states: tuple[ReadState, ...] = ()
    reads_lost: tuple[ReadLost, ...] = ()
    snapshots_wanted: tuple[ReplicaId, ...] = ()
    """The followers whose next entry is compacted. Each is listed once per snapshot that it needs.

    The caller sends each a snapshot, and reports the outcome to ``Raft.snapshot_finished``.
    """
    log_events: tuple[RaftLogEvent, ...] = ()


class LogReader(Protocol):
    """Synchronously reads persisted entries that are not in the log's cache."""

    def read_entries(self, shard: ShardId, low: Index, high: Index, bytes_max: int) -> list[bytes]:
        """Return a prefix of the encoded entries in [``low``, ``high``): at most ``bytes_max`` bytes, but at least one
        entry.
        """
        ...


@attrs.frozen(slots=True)
class LogSummary:
    """The metadata of a stored log, from which ``RaftLog`` is built at startup.

    ``terms`` and ``sizes`` (encoded bytes) have one item for each entry from ``first_index`` on. ``previous_term`` is
    the term at ``first_index - 1``, or 0 if that index is 0.
    """

    first_index: Index = 1
    previous_term: Term = 0
    terms: tuple[Term, ...] = ()
    sizes: tuple[int, ...] = ()


class ReadyBuilder:
    """Collects a replica's output for the next ``Ready``, and tracks its writes in flight.

    The roles append to the public lists, and ``take`` empties them. Messages in ``after_persist`` are returned together
    with the next write. If there is nothing to write, they may still depend on an *earlier* write, so they are deferred
    until all writes then in flight are durable.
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
        """The messages that wait for writes in flight, each with the value that ``_writes_persisted`` must
        reach first.
        """
        self._in_flight_us: list[int] = []
        """The start time of each write in flight, oldest first."""
        self._writes_taken = 0
        self._writes_persisted = 0

    def take(self, write: LogWrite | None, now_us: int) -> Ready:
        """Return the collected output together with ``write``, which starts at ``now_us``."""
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
        """Record that the oldest write in flight is durable, and release the messages that were waiting for it.

        Returns whether any messages are ready to be sent.
        """
        assert self._in_flight_us, "a write was reported as persisted, but none is in flight"
        self._in_flight_us.pop(0)
        self._writes_persisted += 1
        held = self._held
        while held and held[0][0] <= self._writes_persisted:
            self.messages.append(held.pop(0)[1])
        return bool(self.messages)

    @property
    def oldest_write_us(self) -> int:
        """When the oldest write in flight started, or ``NEVER_US`` if there is none."""
        return self._in_flight_us[0] if self._in_flight_us else NEVER_US

    def _release_or_hold(self) -> None:
        """Defer the ``after_persist`` messages until the writes in flight are durable, or release them if there are
        none.
        """
        if self._in_flight_us:
            self._held.extend([(self._writes_taken, message) for message in self.after_persist])
        else:
            self.messages += self.after_persist
        self.after_persist = []


def _taken(items: list[_Item]) -> tuple[_Item, ...]:
    """Return the items as a tuple, and clear the list. Most lists are empty, so that case allocates nothing."""
    if not items:
        return ()
    taken = tuple(items)
    items.clear()
    return taken
