"""Copies committed log entries out of a running cluster, in rounds. The caller stores the segments and takes the bases.

A round reports the positions to all hosts and learns the leaders from their replies. It then makes a linearizable read
in each shard, and fetches the entries up to that read's index. A shard that fails does not hold up the others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import reduce
from typing import Final

import attrs

from shardraft.admin.cut import READS_IN_FLIGHT_MAX
from shardraft.admin.procedure import Outcome, Procedure, Receive, Send, expect, now, request_all
from shardraft.archive.eras import ClockGain
from shardraft.archive.segments import Base, Page, Position, Segment
from shardraft.errors import Conflict, PermissionDenied, ShardraftError, Unavailable
from shardraft.kv.session_limits import SessionLimits
from shardraft.kv.splits import DIVIDE, decode_split_step
from shardraft.kv.state_machine import MachineState
from shardraft.raft.entry import Entry, EntryKind
from shardraft.requests import Consistency, MapReply, MapRequest, ReadReply, ReadRequest
from shardraft.requests.archive import ArchivedReply, ArchivedRequest, EntriesReply, EntriesRequest
from shardraft.requests.error_texts import is_cluster_mismatch
from shardraft.shards.marks import MarkKind
from shardraft.shards.shard_map import Shard, ShardMap
from shardraft.types import INTEGER_MAX, Index, ShardId, Term, is_endpoint

ROUND_BYTES_MAX: Final = 8 << 20
"""A round requests no further pages once it has this many bytes of entries, which bounds the archiver's memory."""
PAGES_IN_FLIGHT_MAX: Final = 4
"""The most pages that are requested from one host at a time."""

_WAIT_US: Final = 2_000_000
"""How long a silent host, or a leader without a majority, can delay a round."""
_MAP_INTERVAL_US: Final = 10_000_000
_CLOCK_PROBES_MAX: Final = 8
"""The most shards whose leaders are asked how long their log's time has stood still."""
_SECOND_US: Final = 1_000_000


@attrs.frozen(slots=True)
class _Leader:
    """A shard's leader, and bounds on the archiver's clock minus the log's time when that leader replied."""

    endpoint: str
    term: Term
    offset_us_min: int
    offset_us_max: int


class Copier:
    """The positions of one archiver. ``clock`` returns the date; ``positions`` and ``base`` are the last stored."""

    def __init__(
        self,
        endpoints: Sequence[str],
        clock: Callable[[], int],
        positions: Iterable[Position] = (),
        base: Base | None = None,
        *,
        reports_lag: bool = True,
    ) -> None:
        self.positions = {each.shard: each for each in positions}
        self.stored = tuple(self.positions.values())
        """The positions of the last stored segment. The caller sets them, and each round reports them to the hosts."""
        self.reports_lag = reports_lag
        self.base: Base | None = None
        """The newest base. The caller clears it if the files no longer continue it."""
        self.failures: dict[ShardId, ShardraftError] = {}
        """The shards that the last round could not copy."""
        self.is_behind = False
        """Whether the last round left entries that the next can copy at once."""
        self._seeds = list(endpoints)
        self._clock = clock
        self._map: ShardMap | None = None
        self._map_due_us = 0
        self._hosts: list[str] = []
        """Every address in the latest maps. They can disagree during a move, and ``_map`` keeps the oldest address."""
        self._reachable: list[str] = []
        self._leaders: dict[ShardId, _Leader] = {}
        self._limits: list[SessionLimits] = []
        self._pages: list[Page] = []
        if base is not None:
            self.use_base(base)

    @property
    def shard_map(self) -> ShardMap:
        assert self._map is not None, "find_leaders must succeed first"
        return self._map

    @property
    def needs_base(self) -> bool:
        """Whether the entries that are being copied cannot be replayed from the newest base."""
        base = self.base
        if base is None or (not base.has_replicated_limits and self._limits and base.limits not in self._limits):
            return True
        return any(base.indexes.get(each.shard, 0) < each.gap_index for each in self.positions.values())

    @property
    def complete_us(self) -> int:
        """The date up to which all shards are copied, or 0 while a base is needed."""
        return 0 if self.needs_base else min(each.complete_us for each in self.positions.values())

    @property
    def restorable_us(self) -> int:
        """The latest date that the newest base and the stored segments can restore, or 0 if there is none."""
        if self.base is None or self.needs_base:
            return 0
        stored_us = min((each.complete_us for each in self.stored), default=0)
        return stored_us if stored_us >= self.base.valid_us else 0

    @property
    def reportable_us(self) -> int:
        """``restorable_us`` in the whole seconds that hosts export, or 0 if the rounded date cannot be restored."""
        rounded_us = self.restorable_us // _SECOND_US * _SECOND_US
        return 0 if self.base is None or rounded_us < self.base.valid_us else rounded_us

    @property
    def is_expected(self) -> bool:
        """Whether ``shardraft expect`` has declared an archive."""
        marks = self._map.marks if self._map else ()
        return any(mark.kind is MarkKind.EXPECTED_ARCHIVE and mark.value for mark in marks)

    @property
    def latest_us(self) -> int:
        """The latest date that has been given to an entry or a position."""
        return max((max(each.floor_us, each.complete_us) for each in self.positions.values()), default=0)

    def describe_base(
        self,
        cluster_id: bytes,
        founding_id: bytes,
        taken_us: int,
        states: Sequence[MachineState],
        digest: bytes,
        ended_us: int,
    ) -> Base:
        """Return the record of a backup that was complete at ``ended_us``. A host must have replied before."""
        indexes = {state.shard: state.last_applied for state in states}
        # If the clock was set back, the base must not replace the earlier states of dates that are already archived.
        valid_us = max(taken_us, ended_us, self.latest_us + 1)
        base = Base(cluster_id, founding_id, taken_us, valid_us, self._limits[0], indexes, digest)
        return attrs.evolve(base, has_replicated_limits=all(state.session_limits is not None for state in states))

    def newest_date(self, states: Sequence[MachineState], written_us: int = INTEGER_MAX) -> int:
        """Return a date that is not before any entry of an earlier backup. Call ``find_leaders`` first.

        ``written_us`` is when the file was complete, perhaps by a wrong clock. It limits only the dates of shards with
        a new term, which a restart may have made late by all their idle time.
        """
        dates_us = []
        for state in states:
            leader = self._leaders.get(state.shard)
            date_us = state.time_us + leader.offset_us_max if leader else self._clock()
            dates_us.append(date_us if leader and leader.term == state.last_applied_term else min(date_us, written_us))
        return max(dates_us)

    def use_base(self, base: Base) -> None:
        """Record that ``base`` is stored. If nothing has been copied yet, copying starts where it ends."""
        self.base = base
        if not self.positions:
            self.positions = {shard: Position(shard, index, base.taken_us) for shard, index in base.indexes.items()}
            self.stored = tuple(self.positions.values())

    def restart_dates(self, jump_us: int) -> None:
        """Forget the base and all dates, because the clock has jumped. Copying continues at the same entries."""
        self.base, self.stored = None, ()
        for shard, position in self.positions.items():
            offset_us_min = None if position.offset_us_min is None else position.offset_us_min + jump_us
            self.positions[shard] = attrs.evolve(position, complete_us=0, floor_us=0, offset_us_min=offset_us_min)

    def measure_clock_gain(self) -> Procedure[ClockGain]:
        """Compare the clock with the logs' time, which alone has kept running since the positions were stored."""
        yield from self.find_leaders()
        known = {shard: each.offset_us_min for shard, each in self.positions.items() if each.offset_us_min is not None}
        led = [shard for shard in known if shard in self._leaders]
        if known and not led:
            raise _no_leader()
        total_us = min((self._leaders[shard].offset_us_max - known[shard] for shard in led), default=0)
        indexes = {shard: self.positions[shard].index for shard in led[:_CLOCK_PROBES_MAX]}
        sent_us, unexplained_us = self._clock(), 0
        probes = [EntriesRequest(0, shard, index, index) for shard, index in indexes.items()]
        for shard, outcome in (yield from self._ask_leaders(probes)).items():
            reply = expect(outcome, EntriesReply)
            entry = next(Page(shard, indexes[shard], indexes[shard], 0, 0, 0, reply.data).entries(), None)
            # Only a leader that has been in office since the last copied entry knows of every pause.
            if entry is not None and entry.term == reply.term:
                unexplained_us = max(unexplained_us, sent_us - reply.time_us - reply.paused_us - known[shard])
        return ClockGain(total_us, min(total_us, unexplained_us))

    def find_leaders(self) -> Procedure[None]:
        """Report the positions to all hosts. Raises a host's error if none of them accepts the report."""
        now_us = yield from now()
        if not self._reachable or self.failures or now_us >= self._map_due_us:
            asked, self._reachable = self._reachable or list(dict.fromkeys([*self._seeds, *self._hosts])), []
            maps = yield from self._update_map(asked)
            listed = [host.endpoint for each in maps for host in each.hosts if self.shard_map.host_by_id(host.host)]
            self._hosts = [endpoint for endpoint in dict.fromkeys(listed) if is_endpoint(endpoint)]
            self._map_due_us = now_us + _MAP_INTERVAL_US
        report, hosts = self._report(), self._hosts
        sent_us = self._clock()
        outcomes = yield from request_all(hosts, report, (yield from now()) + _WAIT_US)
        received_us = self._clock()
        self._reachable, self._leaders, limits = [], {}, []
        for endpoint, reply in zip(hosts, outcomes, strict=True):
            if isinstance(reply, PermissionDenied):
                raise reply
            if isinstance(reply, ArchivedReply):
                self._reachable.append(endpoint)
                limits.append(SessionLimits(reply.sessions_max, reply.session_idle_ms_min, reply.session_window_max))
                for shard, term, time_us in zip(reply.shards, reply.terms, reply.times_us, strict=True):
                    if shard not in self._leaders or term > self._leaders[shard].term:
                        self._leaders[shard] = _Leader(endpoint, term, sent_us - time_us, received_us - time_us)
        if not limits:  # After a restore, a stranded learner among the seeds still sends the former cluster's map.
            errors = [each for each in outcomes if isinstance(each, ShardraftError)]
            raise next(filter(is_cluster_mismatch, errors), _no_leader())
        self._limits = limits

    def copy_round(self) -> Procedure[Segment]:
        """Copy new entries. The caller must store the segments in order.

        Raises the errors of ``find_leaders``, after which another round may follow. Raises ``Conflict`` if the
        cluster's log contradicts the archive, after which none may.
        """
        self.is_behind = False
        yield from self.find_leaders()
        shard_map, began_us = self.shard_map, self._clock()
        self._pages, self.failures = [], {}
        targets = yield from self._read_indexes()
        yield from self._copy_up_to(targets)
        complete: set[ShardId] = set()
        parents = {split.child: split.parent for split in shard_map.splits}
        for shard in sorted(each.shard for each in shard_map.shards):
            index, position = targets.get(shard, 0), self.positions.get(shard)
            # A child starts at its parent's split entry. If the parent is complete without one, that lay in a gap.
            if (position is None or not position.index) and (shard not in parents or parents[shard] in complete):
                position = self.positions[shard] = Position(shard, index, 0, gap_index=max(index, 1))
            if position is not None and position.index >= index > 0:
                complete_us, offset_us_min = max(position.complete_us, began_us), self._leaders[shard].offset_us_min
                self.positions[shard] = attrs.evolve(position, complete_us=complete_us, offset_us_min=offset_us_min)
                complete.add(shard)
        self._check_unmapped_shards()
        self.is_behind = bool(self._pages and self.positions.keys() - complete - self.failures.keys())
        return Segment(tuple(self.positions.values()), tuple(self._pages))

    def _report(self) -> ArchivedRequest:
        shards, indexes = tuple(each.shard for each in self.stored), tuple(each.index for each in self.stored)
        return ArchivedRequest(0, shards, indexes, self.reportable_us if self.reports_lag else 0)

    def _update_map(self, endpoints: Sequence[str]) -> Procedure[list[ShardMap]]:
        """Merge the maps of those ``endpoints`` that reply, and return them."""
        outcomes = yield from request_all(endpoints, MapRequest(0))
        maps = [each.shard_map for each in outcomes if isinstance(each, MapReply)]
        if not maps:  # A host of another cluster explains more than one that is down.
            errors = [each for each in outcomes if isinstance(each, ShardraftError)]
            raise next(filter(is_cluster_mismatch, errors), errors[0])
        self._map = reduce(ShardMap.joined_with, maps, self._map or maps[0])
        return maps

    def _check_unmapped_shards(self) -> None:
        """Forget a shard whose split a forced recovery has undone, once a later base confirms that it is gone."""
        base = self.base
        for shard in sorted(self.positions.keys() - {each.shard for each in self.shard_map.shards}):
            if base is not None and shard not in base.indexes and base.taken_us > self.positions[shard].complete_us:
                del self.positions[shard]
            else:
                self.failures[shard] = Unavailable("the shard map lacks it")

    def _read_indexes(self) -> Procedure[dict[ShardId, Index]]:
        """Return, for each shard with a working leader, an index that covers everything committed before the call."""
        shards, epoch = self.shard_map.shards, self.shard_map.epoch
        self.failures.update({each.shard: _no_leader() for each in shards if each.shard not in self._leaders})
        led = [each for each in shards if each.shard in self._leaders]
        targets = {}
        for start in range(0, len(led), READS_IN_FLIGHT_MAX):
            reads = [
                ReadRequest(0, each.shard, epoch, _WAIT_US // 1000, Consistency.LINEARIZABLE, [_unlikely_key(each)])
                for each in led[start : start + READS_IN_FLIGHT_MAX]
            ]
            for shard, outcome in (yield from self._ask_leaders(reads)).items():
                targets[shard] = expect(outcome, ReadReply).applied_index
                if shard in self.positions and targets[shard] < self.positions[shard].index:
                    raise _diverged(shard)
        return targets

    def _ask_leaders(self, requests: Sequence[ReadRequest | EntriesRequest]) -> Procedure[dict[ShardId, Outcome]]:
        """Send each request to its shard's leader. Returns the replies, and records the errors as failures."""
        sent = []
        for request in requests:
            sent.append(Send(self._leaders[request.shard].endpoint, request))
            yield sent[-1]
        replies = {}
        for request, outcome in zip(requests, (yield Receive(sent)), strict=True):
            if isinstance(outcome, ShardraftError):
                self.failures[request.shard] = outcome
            else:
                replies[request.shard] = outcome
        return replies

    def _copy_up_to(self, targets: dict[ShardId, Index]) -> Procedure[None]:
        while sum(len(page.data) for page in self._pages) < ROUND_BYTES_MAX:
            requests = {}
            in_flight: Counter[str] = Counter()
            # The oldest positions go first, so that a busy shard cannot use up every round.
            for position in sorted(self.positions.values(), key=lambda each: max(each.floor_us, each.complete_us)):
                shard = position.shard
                if 0 < position.index < targets.get(shard, 0) and shard not in self.failures:
                    in_flight[endpoint := self._leaders[shard].endpoint] += 1
                    if in_flight[endpoint] <= PAGES_IN_FLIGHT_MAX:
                        requests[shard] = EntriesRequest(0, shard, position.index + 1, targets[shard])
            if not requests:
                return
            sent_us = self._clock()
            replies = yield from self._ask_leaders(list(requests.values()))
            received_us = self._clock()
            for shard, reply in replies.items():
                try:
                    yield from self._take(requests[shard], expect(reply, EntriesReply), sent_us, received_us)
                except Conflict:
                    raise
                except ShardraftError as error:
                    self.failures[shard] = error

    def _take(self, request: EntriesRequest, reply: EntriesReply, sent_us: int, received_us: int) -> Procedure[None]:
        """Add the page in a leader's reply to the round, and advance the shard's position."""
        shard, position = request.shard, self.positions[request.shard]
        if not reply.term:
            raise Unavailable("its leader changed")
        source = reply
        if not source.data:  # A leader that began with a snapshot has a shorter log than its followers.
            outcomes = yield from request_all(self._reachable, request)
            source = next((each for each in outcomes if isinstance(each, EntriesReply) and each.data), reply)
        if not source.data:
            if any(page.shard == shard for page in self._pages):  # A segment must not have a gap within it.
                raise Unavailable("its log was compacted while it was copied")
            # Copying resumes before the new base is taken, or a busy log could be compacted again in the meantime.
            self.positions[shard] = attrs.evolve(position, index=request.last, gap_index=request.last, checksum=0)
            self._map_due_us = 0  # The gap may contain a split.
            return
        if position.checksum and source.previous_checksum not in (0, position.checksum):
            raise _diverged(shard)
        floor_us = max(position.floor_us, position.complete_us + 1)
        page = Page(shard, request.first, request.last, received_us - reply.time_us, floor_us, 0, source.data)
        entries = list(page.entries())
        first, last = entries[0], entries[-1]
        offset_us_min = _lowest_offset(position, first, reply, sent_us)
        uncertainty_us = max(page.date_of(first) - first.time_us - offset_us_min, received_us - sent_us, 0)
        for child, entry in (yield from self._children(shard, entries)):
            start = Position(child, entry.index, position.complete_us, page.date_of(entry), offset_us_min)
            self.positions.setdefault(child, start)
        self._pages.append(attrs.evolve(page, last=last.index, uncertainty_us=uncertainty_us))
        self.positions[shard] = attrs.evolve(
            position, index=last.index, floor_us=page.date_of(last), offset_us_min=offset_us_min, checksum=last.checksum
        )

    def _children(self, shard: ShardId, entries: Sequence[Entry]) -> Procedure[list[tuple[ShardId, Entry]]]:
        """Return the shards that these entries created. A ``DIVIDE`` can fail, and only the shard map shows that."""
        steps = [(decode_split_step(each.payload), each) for each in entries if each.kind == EntryKind.SPLIT]
        splits = [(step.split, entry) for step, entry in steps if step.action == DIVIDE]
        if splits:  # A host adds a split to its map before it applies the entry.
            yield from self._update_map([self._leaders[shard].endpoint])
        return [(split.child, entry) for split, entry in splits if split in self.shard_map.splits]


def _unlikely_key(shard: Shard) -> bytes:
    """Return a key of ``shard`` to read. Its first key often exists, and may be large or held by a transaction."""
    key = shard.key_range.start + b"\0\0"
    return key if shard.key_range.holds(key) else shard.key_range.start or b"\0"


def _lowest_offset(position: Position, first: Entry, reply: EntriesReply, sent_us: int) -> int:
    """Return a lower bound on the true offset of the entries from ``first`` on, which follow ``position``.

    The log's time can stand still but never runs fast, so the offset only grows, and earlier bounds remain valid.
    """
    bounds = [position.complete_us - first.time_us]
    if position.offset_us_min is not None:
        bounds.append(position.offset_us_min)
    if first.term == reply.term:
        bounds.append(sent_us - reply.time_us - reply.paused_us)
    # A higher bound means that the archiver's clock was set back, or that the entry took long to commit.
    return min(max(bounds), sent_us - reply.time_us)


def _diverged(shard: ShardId) -> Conflict:
    return Conflict(
        f"the log of shard {shard} does not continue the archive, as after data directories were replaced by older "
        "copies: archive into a new directory"
    )


def _no_leader() -> Unavailable:
    return Unavailable("no leader can be reached")
