"""A leader's queues of transactions that compete for keys (docs/protocol/fairness.md).

Reservations only save wasted attempts: every commit still checks its conditions. So they are neither stored nor
replicated, and may be dropped at any time.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Sequence
from heapq import heappop, heappush
from typing import Final, TypeAlias

from shardraft.errors import InvalidArgument, NotLeader, Overloaded, ShardraftError, TooLarge
from shardraft.host.context import HostContext
from shardraft.kv.commands import CHECK_RANGE, KEEP, RANGE_CHECKS_MAX, SESSION_BYTES, Batch
from shardraft.kv.ranges import RangeQuery, SortedKeys
from shardraft.requests import ErrorReply, WriteRequest
from shardraft.requests.error_texts import KEY_HELD, Reason, with_reason
from shardraft.requests.reservations import RESERVATION_MS_MAX, ReserveReply, ReserveRequest
from shardraft.shards.keyspace import SLOT_BYTES, KeyRange
from shardraft.types import NEVER_US, NO_HOST, SessionId, ShardId

QUEUED_KEYS_MAX: Final = 100_000
"""The most keys in all reservations of a host. Further requests are refused, and are retried after a random delay."""
BLOCKING_US_MAX: Final = 2_000 * RESERVATION_MS_MAX
"""The longest that the reservations of a host block other changes without a recess.

It is twice the longest reservation, so that an attempt that a recess has spoiled can be repeated before the next one.
"""
RECESS_US: Final = 500_000
"""How long reservations then block nothing. A router retries a refused write several times within this time."""
REFUSED_PARTS_MAX: Final = 4096
"""The most parts of batches whose first refusal a host remembers. Beyond it, the oldest is forgotten."""

_Rank: TypeAlias = tuple[int, int]
"""The sort key of a reservation in a key's queue, lowest first.

It consists of the transaction's start time (``_GRANTED`` once the reservation is granted) and the reservation's serial
number.
"""
_GRANTED: Final = -NEVER_US


class _Ticket:
    """One transaction's reservation of keys in one shard, either waiting or granted."""

    def __init__(self, serial: int, connection: int, request: ReserveRequest, now_us: int) -> None:
        self.serial = serial
        self.connection = connection
        self.request = request
        self.rank: _Rank = (now_us - 1000 * request.age_ms, serial)
        self.writes = dict.fromkeys(request.read_keys, False) | dict.fromkeys(request.written_keys, True)
        """For each key, whether the transaction writes it."""
        self.key_count = len(self.writes) + len(request.bounds)
        self.deadline_us = 0
        self.ranges: list[RangeQuery] = []
        """The ranges in which writes are refused while the reservation is granted."""

    @property
    def is_granted(self) -> bool:
        return self.rank[0] == _GRANTED

    def may_skip_shard(self, key_range: KeyRange) -> bool:
        """Returns whether the commit may lack a range check in a shard of its ranges, which owns ``key_range``.

        With range partitioning, a scan can reach its limit in another shard.
        """
        return any(query.within is None and not query.is_inside(key_range) for query in self.ranges)


class _KeyQueue:
    """The reservations (*tickets*) of one key, sorted by ``_Rank``.

    All queues use the same order, so reservations cannot deadlock.
    """

    def __init__(self) -> None:
        self.readers: list[_Rank] = []
        self.writers: list[_Rank] = []

    def admits(self, rank: _Rank, writes: bool) -> bool:
        if self.writers and self.writers[0] < rank:
            return False
        return not (writes and self.readers and self.readers[0] < rank)

    def front(self, with_readers: bool) -> list[_Rank]:
        """Return the rank of the first writer and, if ``with_readers`` is set, those of the readers ahead of it."""
        if not with_readers:
            return self.writers[:1]
        end = bisect_left(self.readers, self.writers[0]) if self.writers else len(self.readers)
        return self.readers[:end] + self.writers[:1]


class Reservations:
    """Handles ``ReserveRequest``.

    Releasing a reservation examines only the front of each key's queue, so its cost does not depend on the queue's
    length.
    """

    def __init__(self, context: HostContext) -> None:
        self._voters = context.voters
        self._outbox = context.outbox
        self._codec = context.codec
        self._limits = context.config.limits
        self._context = context
        self.queues: dict[bytes, _KeyQueue] = {}
        self.blocking: dict[int, _Ticket] = {}
        """The granted reservations that block writes, by serial number."""
        self._tickets: dict[int, _Ticket] = {}
        self._by_shard: dict[ShardId, dict[tuple[int, int], _Ticket]] = {}
        """Each shard's reservations, by connection and the number that the client gave them."""
        self._deadlines: list[tuple[int, int]] = []
        self._serial = 0
        self._key_count = 0
        self._blocking_since_us = 0
        """When reservations began to block writes. Interruptions that are shorter than a recess do not count."""
        self._unblocked_us = -RECESS_US
        """When a reservation last stopped blocking writes."""
        self._refused_since_us: dict[tuple[SessionId, bytes], int] = {}
        """When each part was first refused, by its session and its last key. A retry has a new sequence number."""

    @property
    def deadline_us(self) -> int:
        """When ``turn`` must be called even if nothing happens."""
        return self._deadlines[0][0] if self._deadlines else NEVER_US

    def is_contended(self, keys: Sequence[bytes]) -> bool:
        return any(key in self.queues for key in keys)

    def blocks_shard(self, shard: ShardId, now_us: int) -> bool:
        """Returns whether a reservation delays the expiry of keys in ``shard``, and its split."""
        return self._is_blocking(now_us) and any(each.request.shard == shard for each in self.blocking.values())

    def _is_blocking(self, now_us: int) -> bool:
        if not self.blocking:
            return False
        return (now_us - self._blocking_since_us) % (BLOCKING_US_MAX + RECESS_US) < BLOCKING_US_MAX

    def write_refusal(self, connection: int, request: WriteRequest, now_us: int) -> ShardraftError | None:
        """Return an error if the request writes a key whose reservation blocks writes, and otherwise None.

        A request that may be the commit of the reservation's holder is allowed.
        """
        if not self._is_blocking(now_us):
            return None
        try:
            batch = self._codec.decode_batch(request.payload)
        except ShardraftError:
            return None  # The voter reports the malformed batch.
        may_be_commit = bool(batch.conditions) and (batch.atomic or bool(batch.groups))
        own = [each for each in self.blocking.values() if may_be_commit and each.connection == connection]
        if self._writes_reserved_key(batch, own):
            return _reserved_error("it", request.shard)
        if self._writes_reserved_range(batch, own if CHECK_RANGE in batch.kinds else []):
            return _reserved_error("its range", request.shard)
        return None

    def blocks_part(self, part: Batch, key_range: KeyRange, now_us: int) -> bool:
        """Returns whether the participant that owns ``key_range`` must refuse to prepare ``part``.

        The recesses of a batch's hosts may never coincide, so a part also passes once it has been refused for
        ``BLOCKING_US_MAX``.
        """
        if not self._is_blocking(now_us) or not self._is_reserved_by_others(part, key_range):
            return False
        refused = self._refused_since_us
        since_us = refused.setdefault((part.session, part.keys[-1]), now_us)
        if len(refused) > REFUSED_PARTS_MAX:
            del refused[next(iter(refused))]
        return now_us - since_us < BLOCKING_US_MAX

    def part_committed(self, part: Batch) -> None:
        if self._refused_since_us and part.keys:
            self._refused_since_us.pop((part.session, part.keys[-1]), None)

    def _is_reserved_by_others(self, part: Batch, key_range: KeyRange) -> bool:
        """The rule is that of ``write_refusal``, but only the session shows which router has sent the batch."""
        holders = list(self.blocking.values()) if part.conditions else []
        own = [each for each in holders if part.session.startswith(each.request.session_prefix)]
        if self._writes_reserved_key(part, own):
            return True
        if CHECK_RANGE not in part.kinds:
            own = [each for each in own if each.may_skip_shard(key_range)]
        return self._writes_reserved_range(part, own)

    def _writes_reserved_key(self, batch: Batch, own: list[_Ticket]) -> bool:
        """``own`` has the reservations whose commit ``batch`` may be."""
        for kind, key in zip(batch.kinds, batch.keys, strict=False):
            if kind in (KEEP, CHECK_RANGE) or key not in self.queues:
                continue
            for _, serial in self.queues[key].front(True):
                holder = self.blocking.get(serial)
                if holder is not None and holder not in own:
                    return True
        return False

    def _writes_reserved_range(self, batch: Batch, own: list[_Ticket]) -> bool:
        kinds = batch.kinds
        holders = [each for each in self.blocking.values() if each.ranges]
        # Ranges with different starts do not queue for each other, so their holders must not block each other either.
        if not holders or any(each.ranges for each in own):
            return False
        written = SortedKeys([key for index, key in enumerate(batch.keys) if kinds[index] not in (KEEP, CHECK_RANGE)])
        return any(written.any_in(holder.ranges) for holder in holders)

    def requested(self, connection: int, request: ReserveRequest, now_us: int) -> None:
        self._outbox.counters.read_requests += 1
        self._serial += 1
        ticket = _Ticket(self._serial, connection, request, now_us)
        former = self._by_shard.get(request.shard, {}).get((connection, request.ticket))
        if former is not None:
            if former.is_granted and former.writes == ticket.writes and former.request.bounds == request.bounds:
                former.request = request
                self._grant(former, False, now_us)
                return
            self._end([former], now_us)
        error = self._refusal(ticket)
        is_free = self._may_grant(ticket)
        if error is not None:
            self._outbox.reply(connection, ErrorReply(request.request_id, error))
        elif not ticket.writes or (is_free and request.only_if_contended and not self._has_rivals(ticket)):
            self._outbox.reply(connection, ReserveReply(request.request_id, False, False))
        else:
            ticket.ranges = self._ranges_of(request)
            self._add(ticket)
            if is_free:
                self._grant(ticket, False, now_us)
            else:
                self._set_deadline(ticket, now_us + 1000 * min(request.hold_ms, self._limits.deadline_ms_max))

    def _ranges_of(self, request: ReserveRequest) -> list[RangeQuery]:
        """Return the request's ranges in all shards, because a batch across shards arrives only at its coordinator."""
        shard_map, bounds = self._context.addresses.shard_map, request.bounds
        is_hashed = shard_map is not None and shard_map.partitioning.slot_bytes > 0
        ranges = [KeyRange(bounds[index], bounds[index + 1]) for index in range(0, len(bounds), 2)]
        return [RangeQuery(KeyRange(), each) if is_hashed else RangeQuery(each) for each in ranges]

    def connection_closed(self, connection: int, now_us: int) -> None:
        self._end([ticket for ticket in self._tickets.values() if ticket.connection == connection], now_us)

    def turn(self, now_us: int) -> None:
        """End the expired reservations, and those of shards that this host no longer leads."""
        if not self._deadlines:
            return
        for shard in [shard for shard in self._by_shard if not self._leads(shard)]:
            self._end(list(self._by_shard[shard].values()), now_us)
        while self._deadlines:
            deadline_us, serial = self._deadlines[0]
            ticket = self._tickets.get(serial)
            if ticket is None or ticket.deadline_us != deadline_us:
                heappop(self._deadlines)
            elif deadline_us <= now_us:
                self._end([ticket], now_us)
            else:
                return

    def _leads(self, shard: ShardId) -> bool:
        voter = self._voters.get(shard)
        return voter is not None and voter.serving and voter.raft.leading is not None

    def _refusal(self, ticket: _Ticket) -> ShardraftError | None:
        shard, limits, request = ticket.request.shard, self._limits, ticket.request
        if not self._leads(shard):
            leader = self._voters[shard].raft.leader_host if shard in self._voters else NO_HOST
            return NotLeader("only the shard's leader reserves keys", leader=leader, shard=shard)
        is_too_long = any(len(key) > limits.key_bytes_max + SLOT_BYTES for key in ticket.writes)
        if is_too_long or len(request.read_keys) + len(request.written_keys) > limits.batch_operations_max:
            return TooLarge("a reservation has more keys, or longer ones, than a batch may have", shard=shard)
        bounds = request.bounds
        if len(bounds) % 2 or any(len(bound) > limits.key_bytes_max + 1 for bound in bounds):
            return InvalidArgument("the ranges of a reservation need a start and an end of valid length", shard=shard)
        if len(bounds) > 2 * RANGE_CHECKS_MAX:
            return TooLarge(f"a reservation has more than {RANGE_CHECKS_MAX} ranges", shard=shard)
        if len(request.session_prefix) > SESSION_BYTES:
            return InvalidArgument("the session prefix of a reservation is longer than a session id", shard=shard)
        if self._key_count + ticket.key_count > QUEUED_KEYS_MAX:
            return Overloaded(f"transactions are queued for {QUEUED_KEYS_MAX} keys on this host", shard=shard)
        return None

    def _may_grant(self, ticket: _Ticket) -> bool:
        return self._is_first(ticket, ticket.rank)

    def _has_rivals(self, ticket: _Ticket) -> bool:
        return not self._is_first(ticket, (NEVER_US, 0))

    def _is_first(self, ticket: _Ticket, rank: _Rank) -> bool:
        for key, writes in ticket.writes.items():
            if key in self.queues and not self.queues[key].admits(rank, writes):
                return False
        return True

    def _grant(self, ticket: _Ticket, has_waited: bool, now_us: int) -> None:
        request = ticket.request
        self._remove(ticket, now_us)
        ticket.rank = (_GRANTED, ticket.serial)
        self._add(ticket)
        if request.blocks_writes:
            if not self.blocking and now_us - self._unblocked_us >= RECESS_US:
                self._blocking_since_us = now_us
                self._refused_since_us.clear()
            self.blocking[ticket.serial] = ticket
        self._set_deadline(ticket, now_us + 1000 * min(request.duration_ms, RESERVATION_MS_MAX))
        self._outbox.reply(ticket.connection, ReserveReply(request.request_id, True, has_waited))

    def _set_deadline(self, ticket: _Ticket, deadline_us: int) -> None:
        ticket.deadline_us = deadline_us
        heappush(self._deadlines, (deadline_us, ticket.serial))

    def _end(self, tickets: list[_Ticket], now_us: int) -> None:
        """Remove the reservations ``tickets``, whether granted or waiting, and grant the reservations that they
        blocked.
        """
        freed: dict[bytes, bool] = {}
        for ticket in tickets:
            self._remove(ticket, now_us)
            if not ticket.is_granted:
                self._outbox.reply(ticket.connection, ReserveReply(ticket.request.request_id, False, True))
            for key, writes in ticket.writes.items():
                freed[key] = writes or freed.get(key, False)
        ranks = {rank for key in freed if key in self.queues for rank in self.queues[key].front(freed[key])}
        for _, serial in sorted(ranks):
            candidate = self._tickets[serial]
            if not candidate.is_granted and self._may_grant(candidate):
                self._grant(candidate, True, now_us)

    def _add(self, ticket: _Ticket) -> None:
        self._tickets[ticket.serial] = ticket
        self._by_shard.setdefault(ticket.request.shard, {})[ticket.connection, ticket.request.ticket] = ticket
        self._key_count += ticket.key_count
        for key, writes in ticket.writes.items():
            if key not in self.queues:
                self.queues[key] = _KeyQueue()
            insort(self.queues[key].writers if writes else self.queues[key].readers, ticket.rank)

    def _remove(self, ticket: _Ticket, now_us: int) -> None:
        shard = ticket.request.shard
        del self._tickets[ticket.serial]
        del self._by_shard[shard][ticket.connection, ticket.request.ticket]
        if not self._by_shard[shard]:
            del self._by_shard[shard]
        if self.blocking.pop(ticket.serial, None) is not None:
            self._unblocked_us = now_us
        self._key_count -= ticket.key_count
        for key, writes in ticket.writes.items():
            queue = self.queues[key]
            ranks = queue.writers if writes else queue.readers
            del ranks[bisect_left(ranks, ticket.rank)]
            if not queue.writers and not queue.readers:
                del self.queues[key]


def _reserved_error(reserved: str, shard: ShardId) -> Overloaded:
    text = f"{KEY_HELD}, which reserved {reserved} after repeated conflicts"
    return with_reason(Reason.KEY_HELD, Overloaded(text, shard=shard))
