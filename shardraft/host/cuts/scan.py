"""Answers an ``OrderedScanRequest`` at a cut: reads the present rows, and undoes the writes that the cut excludes."""

from __future__ import annotations

from typing import Final

from shardraft.errors import Compacted, InvalidArgument, ShardraftError, Unavailable
from shardraft.host.context import HostContext
from shardraft.host.cuts.lowering import ReadShard, applied_cut, are_settled, holds_on, lower
from shardraft.host.cuts.pages import PageUndo, read_named_keys, stored_of, within_spans
from shardraft.host.reads.ordered import PART_BYTES, AdmittedPart, OrderedScan
from shardraft.host.replica import SCAN_BYTES
from shardraft.host.serving.pending import Pending
from shardraft.host.transactions.held_keys import is_linearizable
from shardraft.kv.cuts.blocks import KEY_BYTES
from shardraft.kv.cuts.cut import ByName, Cut
from shardraft.kv.cuts.pins import Pin, Pinned, Selection, pinned_bytes
from shardraft.kv.walk import COUNT_KEYS_MAX, KeyPage, KeyWalk
from shardraft.requests import Consistency, OrderedScanReply, OrderedScanRequest
from shardraft.requests.cuts import (
    COMPLETE,
    FIXED,
    LATER_ROUND,
    ONE_PAGE,
    RELEASE,
    CutReport,
    CutRequest,
    decode_cut_request,
    encode_cut_report,
    encode_drained,
)
from shardraft.shards.keyspace import KeyRange

_NO_ROWS: Final = KeyPage([], [], None, 0)


def cut_request_of(request: OrderedScanRequest) -> CutRequest | ShardraftError:
    """Decode ``request.cut``, or return the error for an invalid one."""
    try:
        asked = decode_cut_request(request.cut)
    except ValueError as error:
        return InvalidArgument(f"the cut of a scan is malformed: {error}")
    # A certificate's grants are checked against ``only``, so such a read must return no other keys.
    if request.only and (asked.drains or request.reverse or request.count_only or request.by_routing_key):
        return InvalidArgument("a read of named keys returns their rows in ascending order")
    return asked


class ScanAtCut(OrderedScan):
    """One request from its admission to its reply.

    The cut is chosen in the turn that reads the first rows. Undoing is correct for rows that were read at any later
    time, so reading and undoing may each take several turns.
    """

    def __init__(
        self, whole: Pending, request: OrderedScanRequest, asked: CutRequest, slot_bytes: int, context: HostContext
    ) -> None:
        slot_bytes = 0 if request.by_routing_key else slot_bytes
        super().__init__(whole, request, slot_bytes, context.config.limits, context.pending, context.reads)
        self._asked = asked
        self._memory = context.cut_memory
        self._proofs = context.proofs
        self._only = set(request.only) if request.only and not asked.has_more_keys else None
        self._with_values = not (request.count_only or request.bare_keys)
        self._rows_max = COUNT_KEYS_MAX if request.count_only else min(request.limit, self._limits.scan_entries_max)
        self._cut: Cut | None = None
        self._report = b""
        self._excluded_before = 0
        """The number of parts that were refused before the cut was chosen."""
        self._page: KeyPage | None = None
        self._pins: dict[int, Pin] = {}
        """By the position of their part. Only those of a fixed cut outlast the request."""

    def answer(self, now_us: int) -> int:
        self._exclude_unserved()
        if self._asked.stage == RELEASE:
            self._memory.release(self._asked.read)
            return self._send(_NO_ROWS, b"")
        if self._cut is None:
            is_settled = self._is_settled()
            if is_settled or self._asked.stage == ONE_PAGE:
                self._page = self._read_page()
            if is_settled and self._page is not None and self._ends_read(self._page):
                return self._send(self._page, COMPLETE)
            if not self._choose_cut(now_us):
                return SCAN_BYTES if self._waiting else self._start_again(now_us)
        if self._page is None and self._cut is not None:
            self._page = self._read_page()
        page = self._page
        if page is None or not self._fold():
            self._reads.add_shared(self)
            return SCAN_BYTES + self._limits.page_bytes_max
        if len(self._errors) > self._excluded_before:
            if self._asked.stage != FIXED:
                return self._start_again(now_us)
            page = within_spans(page, [part.span for part in self._parts.values()])
        if self._asked.drains and self._asked.stage == FIXED:
            return self._drain()
        page = self._undo(page)
        if self._asked.is_exact and page.rest is not None:
            self._memory.record_plain_writes(now_us)
        return self._send(page, self._report)

    def _wanted(self, part: AdmittedPart, keys: KeyRange) -> Selection:
        return Selection(part.span, keys, self._slot_bytes, self._only)

    def _shards(self, keys: KeyRange) -> list[ReadShard]:
        return [(part.replica.machine, self._wanted(part, keys)) for part in self._parts.values()]

    def _covered_by(self, page: KeyPage | None) -> KeyRange:
        boundary, keys = b"" if page is None else self._boundary(page), self._keys
        if not boundary:
            return keys
        return KeyRange(boundary, keys.end) if self._request.reverse else KeyRange(keys.start, boundary)

    # Choosing the cut.

    def _is_settled(self) -> bool:
        if not self._asked.is_alone or self._errors:
            return False
        return are_settled([part.replica.machine for part in self._parts.values()])

    def _ends_read(self, page: KeyPage) -> bool:
        return not self._boundary(page) or (self._asked.stage == ONE_PAGE and len(page.keys) >= self._request.limit)

    def _choose_cut(self, now_us: int) -> bool:
        """Returns False if the read waits for a hold, or must start again."""
        asked = self._asked
        if asked.stage in (LATER_ROUND, FIXED):
            self._exclude_lagging(asked.cut)
        self._excluded_before = len(self._errors)
        if asked.stage == FIXED:
            self._cut = asked.cut
            self._attach_pins(now_us)
            return True
        shards = self._shards(self._covered_by(self._page) if asked.stage == ONE_PAGE else self._keys)
        if asked.stage == LATER_ROUND:
            cut = asked.cut
            if any(cut.ends.get(machine.key_range.start) != machine.key_range.end for machine, _ in shards):
                return False  # A shard has split since the first round.
        elif self._waits_for_holds(shards, now_us):
            self._page = self._walk = None
            return False
        else:
            cut = applied_cut(shards)
        starts_stream = asked.is_exact or asked.omits_rows
        report = lower(cut, shards, starts_stream)
        if report is None:
            return False
        for part in self._parts.values():
            self._describe(part, report, starts_stream)
        self._cut, self._report = cut, encode_cut_report(report)
        return True

    def _waits_for_holds(self, shards: list[ReadShard], now_us: int) -> bool:
        """Make linearizable parts wait for existing holds, so that the cut hides only what ends during the read."""
        for position, part in enumerate(self._parts.values()):
            pending, (machine, wanted) = part.pending, shards[position]
            pending.holds_index = pending.holds_index or machine.last_applied
            if machine.transactions.holds and is_linearizable(part.request):
                holds = holds_on(machine, wanted)
                if holds and holds[0].index <= pending.holds_index:
                    self._block(part, holds[0], now_us)
        return self._waiting > 0

    def _exclude_lagging(self, cut: Cut) -> None:
        """Refuse the parts whose replica has not yet made every write that ``cut`` includes."""
        for position, part in list(self._parts.items()):
            machine = part.replica.machine
            index = cut.at(machine.key_range.start)
            holds = holds_on(machine, self._wanted(part, self._keys))
            lacks_part = any(hold.index <= index and hold.transaction not in cut.held for hold in holds)
            if machine.last_applied < index or lacks_part:
                self._exclude(position, Unavailable("this replica has not reached the scan's cut", shard=machine.shard))

    def _describe(self, part: AdmittedPart, report: CutReport, starts_stream: bool) -> None:
        """Add to ``report`` what the router needs to judge the cut's freshness, and to start a stream there."""
        replica, pending, request = part.replica, part.pending, part.request
        machine, name = replica.machine, replica.machine.key_range.start
        index, is_first = report.cut.indexes[name], self._asked.stage != LATER_ROUND
        if is_first and starts_stream and index == machine.last_applied:
            report.revisions[name] = machine.revision
        if starts_stream:
            replica.history.pin(report.revisions.get(name, machine.revision), self._pending.turn_us)
        if request.consistency is Consistency.LINEARIZABLE:
            return
        if request.consistency is Consistency.BOUNDED or pending.age_us == 0:
            proved = self._proofs.index_with_age(replica, pending.age_us or 0, pending.arrived_us)
            report.minimums[name] = max(proved, request.index_min)
            return
        if request.index_min:
            report.minimums[name] = request.index_min
        if index < machine.last_applied:
            pending.age_us = self._proofs.age_at(replica, index, pending.arrived_us)

    def _attach_pins(self, now_us: int) -> None:
        asked = self._asked
        may_pin = self._memory.renew(asked.read, now_us)
        if asked.is_exact:
            self._memory.record_plain_writes(now_us)
        shared_bytes = 0
        for position, part in self._parts.items():
            machine, wanted = part.replica.machine, self._wanted(part, self._keys)
            pin = machine.past.pins.get(asked.read)
            if pin is not None and (pin.cut.indexes != asked.cut.indexes or pin.cut.held != asked.cut.held):
                pin = None
            if pin is not None and pin.wanted.includes(wanted):
                pin.narrow(wanted)
            elif pin is None or not asked.omits_rows:  # A renewal may have been overtaken by a page.
                pin = Pin(asked.cut, asked.cut.at(machine.key_range.start), wanted, asked.is_exact)
                if may_pin:
                    shared_bytes = shared_bytes or self._shared_bytes()
                    pin.size_bytes = shared_bytes // len(self._parts)
                    machine.past.add_pin(asked.read, pin)
            self._pins[position] = pin

    def _shared_bytes(self) -> int:
        """Return the approximate memory of the decoded cut and the named keys, which all pins of the read refer to."""
        return 8 * len(self._request.cut) + sum([KEY_BYTES + len(key) for key in self._only or ()])

    # Reading and undoing.

    def _read_page(self) -> KeyPage | None:
        """Return the present rows, or None if that takes another turn."""
        request, parts, bytes_max = self._request, list(self._parts.values()), self._limits.page_bytes_max
        if self._asked.omits_rows or not parts:
            return _NO_ROWS
        if request.only:
            slot_bytes = self._slot_bytes
            only = sorted(set(request.only), key=lambda key: key[slot_bytes:])
            return read_named_keys(self._shards(self._keys), only, self._asked.has_more_keys, bytes_max)
        walk = self._walk = self._walk or KeyWalk(self._keys, self._slot_bytes, request.reverse, self._with_values)
        machines, spans = [part.replica.machine for part in parts], [part.span for part in parts]
        return walk.read(machines, spans, self._rows_max, bytes_max)

    def _fold(self) -> bool:
        """Bring the pins up to date, and refuse the parts whose pin is lost. Returns False if time has run out."""
        asked, cut = self._asked, self._cut
        assert cut is not None
        if asked.omits_rows and asked.stage != FIXED:
            return True
        for position, part in list(self._parts.items()):
            machine, pin = part.replica.machine, self._pins.get(position)
            if pin is None:
                index = cut.indexes[machine.key_range.start]
                if machine.past.is_unchanged_since(index, asked.is_exact):
                    continue
                wanted = self._wanted(part, self._covered_by(self._page))
                pin = self._pins[position] = Pin(cut, index, wanted, asked.is_exact)
            if not machine.past.fold(pin):
                return False
            if pin.is_lost:
                del self._pins[position]
                machine.past.pins.pop(asked.read, None)
                if asked.stage == FIXED:
                    self._exclude(position, Compacted("this replica has forgotten the scan's cut", shard=machine.shard))
                else:
                    self._excluded_before = -1  # The read must start again.
        return True

    def _undo(self, page: KeyPage) -> KeyPage:
        if not self._pins or self._asked.omits_rows:
            return page
        request, covered = self._request, self._covered_by(page)
        only = set(request.only) if request.only else None
        rows_max = len(request.only) or self._rows_max
        records: list[Pinned] = []
        for position, part in self._parts.items():
            pin = self._pins.get(position)
            if pin is not None:
                wanted = Selection(part.span, covered, self._slot_bytes, only)
                records += pin.first(wanted, request.reverse, rows_max + 1)
        if not records:
            return page
        undo = PageUndo(self._keys, self._slot_bytes, request.reverse, self._with_values)
        return undo.apply(page, records, rows_max, self._limits.page_bytes_max)

    def _drain(self) -> int:
        """Reply with the pins' oldest records, which the next such request acknowledges."""
        pins = [(part, self._pins[position]) for position, part in self._parts.items()]
        for part, pin in pins:
            pin.drop_through(self._asked.drained.get(part.request.start, 0))
        if not self._memory.should_drain(sum([pin.size_bytes for _, pin in pins])):
            return self._send(_NO_ROWS, b"")
        numbers: ByName = {}
        records: list[Pinned] = []
        bytes_left = self._limits.page_bytes_max
        for part, pin in sorted(pins, key=lambda each: -each[1].size_bytes):
            wanted = self._wanted(part, self._keys)
            for pinned in pin.oldest(bytes_left):
                if numbers and pinned_bytes(pinned) > bytes_left:
                    break
                numbers[part.request.start] = pinned[2]
                bytes_left -= pinned_bytes(pinned)
                records += [pinned] if wanted.has(pinned[0]) else []
        keys, found = [pinned[0] for pinned in records], [stored_of(pinned) for pinned in records]
        return self._send(KeyPage(keys, found, None, self._limits.page_bytes_max), encode_drained(numbers))

    def _start_again(self, now_us: int) -> int:
        if self._asked.is_exact:
            self._memory.record_plain_writes(now_us)  # The lack of them may be the cause.
        return self._send(_NO_ROWS, b"")

    def _send(self, page: KeyPage, report: bytes) -> int:
        parts = list(self._parts.values())
        if parts:
            reply = self._reply(parts, page, self._boundary(page), report)
        else:
            reply = OrderedScanReply(self._request.request_id, 0, self._results(), 0, b"")
        self._pending.answer(self.whole, reply)
        self._parts.clear()  # The parts refer back to this scan. Free them without the garbage collector.
        return SCAN_BYTES + PART_BYTES * len(self._request.parts) + page.spent_bytes
