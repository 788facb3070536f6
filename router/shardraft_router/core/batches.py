"""A batch, numbered by its session and frozen when it is first sent.

Every retry repeats the same payload, so it applies once (thesis 6.3; docs/protocol.md, "Sessions").

A session belongs to one router and one shard. All of a router's sessions have ids derived from
its one random 128-bit number, so the identity of an operation, (session, sequence, position), is
unique in the cluster, sequences of a shard have no gaps that would use up its window, and tables
that a merge unites cannot confuse two operations.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol, TypeAlias

from shardraft.errors import ShardraftError
from shardraft.kv.commands import ANY_REVISION, DELETE, PUT, Batch, BatchCodec
from shardraft.requests import ClientReply
from shardraft.shards.shard_map import ShardMap
from shardraft.types import SessionId, ShardId
from shardraft_router.core.calls import AtomicCall, PutsCall, WriteCall, WriteGroup
from shardraft_router.core.limits import RouterLimits
from shardraft_router.core.routing.links import Link

SESSION_BYTES: Final = 16
NO_POSITIONS: Final[Sequence[int]] = ()
_PUTS: Final = bytes([PUT])

BatchCalls: TypeAlias = Sequence[WriteCall | PutsCall] | Sequence[AtomicCall]
"""What one batch carries: coalesced calls, or calls that are each all or nothing."""
AtomicMember: TypeAlias = tuple[AtomicCall, Sequence[int]]


class Session:
    """Numbers batches, and knows which of them may still be sent again.

    ``opened`` once the shard acknowledged a batch. ``outstanding`` counts, per sequence, the pieces of
    the batch that are not settled; a batch has several after it was regrouped. It is ordered, since
    sequences are handed out ascending.
    """

    __slots__ = ("has_lost_attempt", "next_sequence", "opened", "outstanding", "session")

    def __init__(self, session: SessionId) -> None:
        self.session = session
        self.next_sequence = 0
        self.opened = False
        self.has_lost_attempt = False
        """Some batch was never answered, so a copy of it may still arrive."""
        self.outstanding: dict[int, int] = {}

    @property
    def answered_below(self) -> int:
        """Nothing below this will ever be sent again, so the shard may forget its results.

        A late copy of something below is refused by the shard, never applied afresh.
        """
        for sequence in self.outstanding:
            return sequence
        return self.next_sequence

    @property
    def may_close(self) -> bool:
        """Whether the shard may forget it now. A late copy of a first batch would open it anew, and apply twice."""
        return self.opened and not self.outstanding and not self.has_lost_attempt

    def begin(self) -> int:
        """The sequence of a fresh batch."""
        sequence = self.next_sequence
        self.next_sequence = sequence + 1
        self.outstanding[sequence] = 1
        return sequence

    def divide(self, sequence: int, pieces: int) -> None:
        """One piece of ``sequence`` became ``pieces`` (0: it is settled)."""
        remaining = self.outstanding[sequence] - 1 + pieces
        if remaining:
            self.outstanding[sequence] = remaining
        else:
            del self.outstanding[sequence]

    def finish(self, sequence: int) -> None:
        """One piece of ``sequence`` is settled: answered, or given up and never sent again."""
        self.divide(sequence, 0)


class SessionSource:
    """Derives session ids from the router's random number: no two of a router are equal."""

    __slots__ = ("_next",)

    def __init__(self, seed: bytes) -> None:
        if len(seed) != SESSION_BYTES:
            raise ValueError(f"a session is {SESSION_BYTES} random bytes, not {len(seed)}")
        self._next = int.from_bytes(seed, "big")

    def fresh(self) -> Session:
        number = self._next
        self._next = (number + 1) % (1 << (8 * SESSION_BYTES))
        return Session(number.to_bytes(SESSION_BYTES, "big"))


class BatchOwner(Protocol):
    """The lane that sends a batch and hears what became of it."""

    def batch_answered(self, batch: FrozenBatch, link: Link, reply: ClientReply, now_us: int) -> None: ...

    def batch_lost(self, batch: FrozenBatch, link: Link, now_us: int, reason: ShardraftError) -> None: ...


class FrozenBatch:
    """Operations that keep one identity, (``session``, ``sequence``, position), through every retry.

    ``calls`` are coalesced puts and deletes, or ``AtomicCall``s; ``operations`` is how many operations they are.
    ``regrouped``: it is a piece of a batch that met a change of the map; ``positions`` then names its operations,
    unless it is the whole. ``has_moved``: a split has given its keys to another shard than the session's.
    ``in_flight``: an attempt is sent and not answered; ``lost_attempts``: so many were never answered.
    ``maybe_applied``: some attempt ended with an unknown outcome, so that only a result from the session table can
    make any operation of it certain. ``cause`` is the last refusal.
    """

    __slots__ = (
        "calls",
        "cause",
        "has_moved",
        "in_flight",
        "lane",
        "left_us",
        "lost_attempts",
        "maybe_applied",
        "operations",
        "payload",
        "positions",
        "regrouped",
        "sent_us",
        "sequence",
        "session",
    )  # fmt: skip

    def __init__(
        self,
        session: Session,
        sequence: int,
        calls: BatchCalls,
        positions: Sequence[int],
        lane: BatchOwner,
    ) -> None:
        self.session = session
        self.sequence = sequence
        self.calls = calls
        self.positions = positions
        self.regrouped = False
        self.has_moved = False
        self.lane = lane
        self.payload = b""
        self.operations = 0
        self.in_flight = False
        self.lost_attempts = 0
        self.maybe_applied = False
        self.cause: ShardraftError | None = None
        self.sent_us = self.left_us = 0

    @property
    def paced(self) -> int:
        """How many operations a ``Pace`` counts: what is all or nothing is one."""
        return len(self.calls) if isinstance(self.calls[0], AtomicCall) else self.operations

    @property
    def is_live(self) -> bool:
        """Whether anybody still waits for a result of it."""
        return any(not call.done for call in self.calls)

    def deadline_us(self) -> int:
        """The latest deadline of its operations: when nobody waits for it any more."""
        latest_us = 0
        for call in self.calls:
            latest_us = max(latest_us, call.deadline_us)
        return latest_us

    def answered(self, link: Link, reply: ClientReply, now_us: int) -> None:
        self.lane.batch_answered(self, link, reply, now_us)

    def lost(self, link: Link, now_us: int, reason: ShardraftError) -> None:
        self.lane.batch_lost(self, link, now_us, reason)

    def encode(self, codec: BatchCodec, epoch: int) -> None:
        """Fix the payload for the shard map's version ``epoch``."""
        kinds, keys, values, conditions = _columns(self.calls)
        first = self.calls[0]
        atomic = isinstance(first, AtomicCall)
        groups: Sequence[int] = ()
        if atomic and (len(self.calls) > 1 or self.positions):
            atomic, groups = False, [len(positions) for _, positions in atomic_members(self)]
        self.operations = len(kinds)
        if conditions.count(ANY_REVISION) == len(conditions):
            conditions = []
        session = self.session
        # A child lacks the sessions that its parent opened after the split, so a moved piece may open one. That is as
        # safe as a session's first batch: had the parent applied the piece, the child would have inherited the session,
        # and shards keep a session for longer than anybody retries.
        opens = not session.opened or self.has_moved or (self.regrouped and not self.maybe_applied)
        self.payload = codec.encode_batch(
            Batch(
                session.session,
                self.sequence,
                session.answered_below,
                opens,
                atomic,
                epoch,
                kinds,
                keys,
                values,
                conditions or (),
                self.positions,
                groups,
                isinstance(first, AtomicCall) and first.cross_shard,
            )
        )


def _columns(calls: BatchCalls) -> tuple[bytes, list[bytes], list[bytes], list[int]]:
    """Kinds, keys, values and conditions of all operations, in order."""
    kinds = bytearray()
    keys: list[bytes] = []
    values: list[bytes] = []
    conditions: list[int] = []
    for call in calls:
        if isinstance(call, WriteCall):
            kinds.append(call.kind)
            keys.append(call.key)
            values.append(call.value)
            conditions.append(call.condition)
        elif isinstance(call, AtomicCall):
            kinds += call.kinds
            keys += call.keys
            values += call.values
            conditions += call.conditions
        else:
            assert isinstance(call, PutsCall)
            kinds += _PUTS * len(call.keys)
            keys += call.keys
            values += call.values
            conditions += [ANY_REVISION] * len(call.keys)
    return bytes(kinds), keys, values, conditions


def singles(calls: BatchCalls) -> list[WriteCall]:
    """A call for each operation of what was coalesced."""
    divided: list[WriteCall] = []
    for call in calls:
        if isinstance(call, PutsCall):
            assert isinstance(call.group, WriteGroup)
            divided += call.group.divide(call)
        else:
            assert isinstance(call, WriteCall)
            divided.append(call)
    return divided


def freeze(session: Session, calls: BatchCalls, lane: BatchOwner) -> FrozenBatch:
    """Give ``calls`` the next sequence of ``session``; from here on they are sent."""
    for call in calls:
        call.sent = True
    return FrozenBatch(session, session.begin(), calls, NO_POSITIONS, lane)


def regroup(batch: FrozenBatch, shard_map: ShardMap) -> dict[ShardId, FrozenBatch]:
    """The pieces of ``batch`` by the shard that owns them under ``shard_map``; done and unsent calls are left out.

    Operations keep their identity by naming their positions. An atomic call goes to the shard of its lowest key.
    """
    if isinstance(batch.calls[0], AtomicCall):
        owned: dict[ShardId, list[AtomicMember]] = {}
        for member in atomic_members(batch):
            if member[0].sent and not member[0].done:
                owned.setdefault(shard_map.shard_of(min(member[0].keys)).shard, []).append(member)
        return {shard: atomic_piece(batch, each) for shard, each in owned.items()}
    members: dict[ShardId, tuple[list[WriteCall], list[int]]] = {}
    batch.calls = singles(batch.calls)
    for place, call in enumerate(batch.calls):
        if not call.done:
            calls, positions = members.setdefault(shard_map.shard_of(call.key).shard, ([], []))
            calls.append(call)
            positions.append(batch.positions[place] if batch.positions else place)
    return {
        shard: _piece(
            batch, calls, NO_POSITIONS if len(calls) == len(batch.calls) and not batch.positions else positions
        )
        for shard, (calls, positions) in members.items()
    }


def halve(batch: FrozenBatch) -> list[FrozenBatch]:
    """What somebody still waits for of ``batch``, in two pieces, or in one if that is one operation.

    Operations keep their identity by naming their positions.
    """
    if isinstance(batch.calls[0], AtomicCall):
        members = [member for member in atomic_members(batch) if not member[0].done]
        middle = (len(members) + 1) // 2
        return [atomic_piece(batch, half) for half in (members[:middle], members[middle:]) if half]
    calls = batch.calls = singles(batch.calls)
    live = [place for place, call in enumerate(calls) if not call.done]
    middle = (len(live) + 1) // 2
    return _pieces(batch, calls, [live[:middle], live[middle:]])


def part_by_level(batch: FrozenBatch) -> list[FrozenBatch]:
    """As ``halve``, into the writes that need no feature level and the others."""
    calls = batch.calls = singles(batch.calls)
    plain: list[int] = []
    others: list[int] = []
    for place, call in enumerate(calls):
        if not call.done:
            (plain if call.kind in (PUT, DELETE) else others).append(place)
    return _pieces(batch, calls, [plain, others])


def atomic_members(batch: FrozenBatch) -> list[AtomicMember]:
    """The calls of a batch of atomic calls, each with the positions of its operations."""
    members: list[AtomicMember] = []
    start = 0
    for call in batch.calls:
        assert isinstance(call, AtomicCall)
        end = start + len(call.keys)
        members.append((call, batch.positions[start:end] or range(start, end)))
        start = end
    return members


def atomic_piece(batch: FrozenBatch, members: list[AtomicMember]) -> FrozenBatch:
    """The piece of ``batch`` that has only ``members``."""
    if len(members) == len(batch.calls):
        return _piece(batch, batch.calls, batch.positions)
    return _piece(batch, [call for call, _ in members], [each for _, positions in members for each in positions])


def take_atomic_calls(pending: list[WriteCall | PutsCall | AtomicCall], limits: RouterLimits) -> list[AtomicCall]:
    """Remove from ``pending``, which starts with an atomic call, the atomic calls that can share a request.

    They overtake plain writes of other keys; otherwise a mixed workload would need a request for each call.
    """
    taken: list[AtomicCall] = []
    passed: list[WriteCall | PutsCall | AtomicCall] = []
    passed_keys: set[bytes] = set()
    size = operations = examined = 0
    for call in pending:
        if not call.done:
            keys: Sequence[bytes] = [call.key] if isinstance(call, WriteCall) else call.keys
            operations += len(keys)
            if isinstance(call, AtomicCall):
                size += sum(map(len, keys)) + sum(map(len, call.values))
            if taken and (size > limits.coalesced_bytes_max or operations > limits.batch_operations_max):
                break
            if not isinstance(call, AtomicCall):
                passed.append(call)
                passed_keys.update(keys)
            elif passed_keys.isdisjoint(keys):
                taken.append(call)
            else:
                break
        examined += 1
    pending[:examined] = passed
    return taken


def _pieces(batch: FrozenBatch, calls: list[WriteCall], parts: list[list[int]]) -> list[FrozenBatch]:
    return [
        _piece(
            batch,
            [calls[place] for place in part],
            [batch.positions[place] if batch.positions else place for place in part],
        )
        for part in parts
        if part
    ]


def _piece(batch: FrozenBatch, calls: BatchCalls, positions: Sequence[int]) -> FrozenBatch:
    piece = FrozenBatch(batch.session, batch.sequence, calls, positions, batch.lane)
    piece.maybe_applied, piece.cause, piece.regrouped = batch.maybe_applied, batch.cause, True
    piece.has_moved = batch.has_moved
    return piece
