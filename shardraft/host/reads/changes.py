"""Answers rounds 2 and 3 of a whole read from the shards' histories (docs/protocol/reads.md, "Whole reads")."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping
from typing import Final

from shardraft.config import Limits
from shardraft.host.reads.answerable import AnswerableReads
from shardraft.host.reads.ordered import PART_BYTES, AdmittedPart, OrderedScan
from shardraft.host.replica import Replica
from shardraft.host.serving.pending import Pending, PendingRequests
from shardraft.host.watches.history import REPEATED, AppliedBatch, EntryChanges
from shardraft.kv.commands import ADD, CHECK_RANGE, DELETE, KEEP, PUT, Outcome, group_ranges, ttl_in
from shardraft.kv.counters import ADD_VALUE
from shardraft.kv.evaluation import ttl_start_ms
from shardraft.kv.ranges import RangeQuery, decode_query
from shardraft.kv.transactions.table import Hold
from shardraft.requests import OrderedScanReply, OrderedScanRequest, ScanPartResult
from shardraft.requests.scans import COMPLETE
from shardraft.requests.write_sets import (
    DELETED,
    INHERITING,
    READ,
    READ_RANGE,
    RENEWED,
    WRITTEN,
    KeyEffect,
    PartChanges,
    combined,
    encode_part_changes,
    id_of_batch,
    id_of_transaction,
)
from shardraft.shards.keyspace import KeyRange
from shardraft.types import Revision, ShardId

_ENTRY_BYTES: Final = 4 << 10
"""The fixed cost of decoding an entry, as an equivalent number of bytes copied."""
_CHANGE_BYTES: Final = 48
"""The encoded size of a change without its key and value."""
_LARGE_VALUE_BYTES: Final = 4 << 10
"""Sending a smaller value costs less than looking up whether it is needed."""
_UNCHANGED: Final = (int(Outcome.KEPT), int(Outcome.MISSING))


class _Collector:
    """Collects what one shard's entries did to the requested keys, from the revision ``after`` to ``target``."""

    def __init__(
        self, request: OrderedScanRequest, part: AdmittedPart, only: list[bytes], slot_bytes: int, after: Revision
    ) -> None:
        self.reached = after
        self.target = part.replica.machine.revision
        self.holds: list[Hold] = []
        """The holds at ``target``, if the reply lists them."""
        self.is_lost = False
        self.size_bytes = 0
        self._replica = part.replica
        self._span = part.span
        self._keys = KeyRange(request.start, request.end)
        self._only = set(only) if request.only else None
        self._only_user_keys = sorted([key[slot_bytes:] for key in only])
        self._slot_bytes = slot_bytes
        self._keys_only = request.keys_only
        self._lists_write_sets = request.round == COMPLETE
        self._changes: list[KeyEffect] = []
        self._combinable: dict[bytes, KeyEffect] = {}
        """The last change of each key, unless a write set depends on it. Nobody needs its intermediate values."""
        self._transactions: dict[int, None] = {}
        self._changed: set[bytes] = set()
        """The requested routing keys that the entries so far may have changed."""

    def add_entry(self, shard: ShardId, entry: EntryChanges) -> bool:
        """Add the entry that ``shard``, perhaps an ancestor, applied after ``reached``. False if it was skipped."""
        self.reached = entry.reached
        if self._may_skip(entry):
            return False
        if not entry.batches:
            for number, key in enumerate(entry.keys):
                if self._wants(key):
                    self._changed.add(key)
                    self._add_combinable(KeyEffect(key[self._slot_bytes :], DELETED, b"", entry.revisions[number], 0))
        values = dict(zip(entry.revisions, entry.values, strict=True))
        elapsed_ms = ttl_start_ms(self._replica.time_us) - ttl_start_ms(entry.time_us)
        revision = entry.before
        for applied in entry.batches:
            batch = applied.batch
            for group in group_ranges(batch.groups or [len(batch.keys)]):
                write_set = id_of_batch(shard, revision) if batch.atomic or batch.groups else 0
                if applied.transaction is not None:
                    write_set = id_of_transaction(applied.transaction[0], applied.transaction[1])
                for number in group:
                    if applied.outcomes and applied.outcomes[number] == REPEATED:
                        continue
                    revision += 1
                    if batch.kinds[number] == CHECK_RANGE:
                        self._add_range(decode_query(batch.keys[number], batch.values[number]), revision, write_set)
                    elif self._wants(batch.keys[number]):
                        self._changed.add(batch.keys[number])
                        self._add_operation(applied, number, revision, values, elapsed_ms, write_set)
        return True

    def _may_skip(self, entry: EntryChanges) -> bool:
        """Returns whether a quick test shows that the entry concerns no requested key, as those of a bulk load."""
        for applied in entry.batches:
            # Only these operations can matter without changing their key.
            kinds = applied.batch.kinds
            if KEEP in kinds or (self._lists_write_sets and (DELETE in kinds or CHECK_RANGE in kinds)):
                return False
        if self._only is not None:
            return self._only.isdisjoint(entry.keys)
        keys = self._keys
        return not entry.matches([keys.start, keys.end] if keys.end else [keys.start], self._slot_bytes)

    def _wants(self, key: bytes) -> bool:
        if self._only is not None:
            return key in self._only
        return self._keys.holds(key[self._slot_bytes :]) and self._span.holds(key)

    def _add_operation(
        self, applied: AppliedBatch, number: int, revision: Revision, values: Mapping[Revision, bytes | None],
        elapsed_ms: int, write_set: int,
    ) -> None:  # fmt: skip
        batch = applied.batch
        key, operation, operand = batch.keys[number][self._slot_bytes :], batch.kinds[number], batch.values[number]
        if revision in values:
            value = values[revision]
            kind, ttl_ms = (DELETED, 0) if value is None else _write_of(operation, operand, elapsed_ms)
            if value is None or self._keys_only or self._is_superseded(batch.keys[number], value, revision):
                value = b""
            change = KeyEffect(key, kind, value, revision, ttl_ms, write_set)
            if write_set and self._lists_write_sets:
                self._add(change)
                return
            self._add_combinable(change)
            if applied.transaction is not None and write_set not in self._transactions:
                self._transactions[write_set] = None
                self.size_bytes += _CHANGE_BYTES
        elif applied.outcomes[number] in _UNCHANGED:
            if write_set and self._lists_write_sets:
                self._add(KeyEffect(key, READ, b"", revision, 0, write_set))
            if operation == KEEP and ttl_in(operand):
                renewal = KeyEffect(key, RENEWED, b"", revision, max(1, ttl_in(operand) - elapsed_ms))
                if write_set and self._lists_write_sets:
                    self._add(renewal)
                else:
                    self._add_combinable(renewal)

    def _is_superseded(self, key: bytes, value: bytes, revision: Revision) -> bool:
        """Returns whether round 2 will replace this large value, perhaps in a later reply. It is then omitted."""
        if self._lists_write_sets or len(value) < _LARGE_VALUE_BYTES:
            return False
        machine = self._replica.machine
        stored = machine.get(key)
        return machine.revision == self.target if stored is None else revision < stored.revision <= self.target

    def _add_range(self, query: RangeQuery, revision: Revision, write_set: int) -> None:
        """Add a range check. Its bounds may be keys, so they are clipped to what the client has asked for."""
        if not self._lists_write_sets:
            return
        keys = query.user_keys(self._slot_bytes)
        if self._only is None:
            keys = keys.overlap(self._keys)
        else:
            only = self._only_user_keys
            first, end = bisect_left(only, keys.start), bisect_left(only, keys.end) if keys.end else len(only)
            if first >= end:
                return
            keys = KeyRange(only[first], only[end - 1] + b"\0")
        if not keys.is_empty():
            self._end_combining()
            self._add(KeyEffect(keys.start, READ_RANGE, keys.end, revision, 0, write_set))

    def _add(self, change: KeyEffect) -> None:
        earlier = self._combinable.pop(change.key, None)
        self._changes += [change] if earlier is None else [earlier, change]
        self.size_bytes += _size_of(change)

    def _add_combinable(self, change: KeyEffect) -> None:
        earlier = self._combinable.get(change.key)
        if earlier is not None:
            self.size_bytes -= _size_of(earlier)
            change = combined(earlier, change)
        self._combinable[change.key] = change
        self.size_bytes += _size_of(change)

    def _end_combining(self) -> None:
        self._changes += self._combinable.values()
        self._combinable = {}

    def finish(self) -> bytes:
        """Return the encoded ``PartChanges``."""
        self._end_combining()
        # A hold matters only for the keys that have changed, but those of later replies are not known yet.
        is_last = self.reached == self.target
        for hold in self.holds if self._changed or not is_last else []:
            write_set = id_of_transaction(hold.transaction[0], hold.transaction[1])
            for key in sorted(hold.keys.keys() & self._changed) if is_last else list(hold.keys):
                if not hold.keys[key] and self._wants(key):
                    self._add(KeyEffect(key[self._slot_bytes :], READ, b"", self.target + 1, 0, write_set))
            for query in hold.ranges:
                self._add_range(query, self.target + 1, write_set)
        return encode_part_changes(PartChanges(self.reached, self.target, self._changes, list(self._transactions)))


def _size_of(change: KeyEffect) -> int:
    return _CHANGE_BYTES + len(change.key) + len(change.value)


def _write_of(operation: int, operand: bytes, elapsed_ms: int) -> tuple[int, int]:
    """Return the kind of change, and the remaining TTL, of a write that was applied ``elapsed_ms`` ago."""
    if operation == PUT:
        return WRITTEN, 0
    ttl_ms: int = ADD_VALUE.unpack(operand)[0] if operation == ADD else ttl_in(operand)
    return INHERITING if operation == ADD or not ttl_ms else WRITTEN, max(1, ttl_ms - elapsed_ms) if ttl_ms else 0


class ChangeScan(OrderedScan):
    """An ``OrderedScanRequest`` for changes, from its admission to its reply. It may take several turns."""

    def __init__(
        self, whole: Pending, request: OrderedScanRequest, slot_bytes: int, limits: Limits, pending: PendingRequests,
        reads: AnswerableReads, replicas: Mapping[ShardId, Replica],
    ) -> None:  # fmt: skip
        super().__init__(whole, request, slot_bytes, limits, pending, reads)
        self._replicas = replicas
        self._only = sorted(request.only)
        self._collectors: dict[int, _Collector] = {}
        """By position, for the parts that no longer wait for holds."""

    def answer(self, now_us: int) -> int:
        self._exclude_unserved()
        for position, part in self._parts.items():
            if position not in self._collectors:
                self._start(position, part, now_us)
        spent_bytes = PART_BYTES * len(self._request.parts)
        if self._waiting:
            return spent_bytes
        room_bytes = min(self._limits.page_bytes_max, self._pending.pacing.window_bytes(self.whole.connection))
        work_bytes = 0
        for position, part in self._parts.items():
            collector = self._collectors[position]
            while collector.reached < collector.target and collector.size_bytes < room_bytes and not collector.is_lost:
                has_time = part.replica.machine.time_slice.count_step()
                if work_bytes and (work_bytes >= self._limits.page_bytes_max or not has_time):
                    self._reads.add_shared(self)
                    return spent_bytes + work_bytes
                work_bytes += self._add_next_entry(collector, part.replica)
            room_bytes -= collector.size_bytes
        results = [self._result(position) for position in range(len(self._request.parts))]
        self._pending.answer(self.whole, OrderedScanReply(self._request.request_id, 0, results, 0, b""))
        self._parts.clear()  # The parts refer back to this scan. Free them without the garbage collector.
        return spent_bytes + work_bytes

    def _start(self, position: int, part: AdmittedPart, now_us: int) -> None:
        """Fix the revision at which the part's round ends, unless the part must first wait for a hold."""
        asked, machine, span = self._request.parts[position], part.replica.machine, part.span
        first = bisect_left(self._only, span.start)
        end = bisect_left(self._only, span.end) if span.end else len(self._only)
        only = self._only[first:end]
        if self._request.only:
            part.pending.holds_index = part.pending.holds_index or machine.last_applied
            hold = machine.transactions.blocker(dict.fromkeys(only, False)) if machine.transactions.holds else None
        else:
            hold = self._blocker_of(part, b"")
        if not asked.until and hold is not None and hold.index <= part.pending.holds_index:
            self._block(part, hold, now_us)
            return
        collector = self._collectors[position] = _Collector(self._request, part, only, self._slot_bytes, asked.after)
        collector.is_lost = max(asked.after, asked.until) > machine.revision
        if asked.until:
            collector.target = asked.until
        elif self._request.round == COMPLETE:
            collector.holds = list(machine.transactions.holds.values())
        part.replica.history.pin_for_read(asked.after, now_us)

    def _add_next_entry(self, collector: _Collector, replica: Replica) -> int:
        """Add the entry after ``collector.reached`` from ``replica`` or an ancestor. Returns the cost in bytes."""
        source: Replica | None = replica
        while source is not None and collector.reached < source.machine.splits.first_revision:
            source = self._replicas.get(source.machine.splits.parent)
        if source is None or not source.has_change_after(collector.reached):
            collector.is_lost = True
            return 0
        entry, was_decoded = self._reads.changes_after(source, collector.reached)
        if collector.add_entry(source.shard, entry) or was_decoded:
            return _ENTRY_BYTES + entry.size_bytes + _CHANGE_BYTES * len(entry.keys)
        return _ENTRY_BYTES

    def _result(self, position: int) -> ScanPartResult:
        part = self._parts.get(position)
        if part is None:
            return ScanPartResult(0, None, self._errors[position])
        collector = self._collectors[position]
        changes = b"" if collector.is_lost else collector.finish()
        return ScanPartResult(part.replica.machine.last_applied, part.pending.age_us, None, None, changes)
