"""The outlines of pages, from which a router decides which changes are whole (docs/protocol/cuts.md, "Streams")."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Mapping
from typing import Final, TypeAlias

from shardraft.host.replica import Replica
from shardraft.host.watches.history import EntryChanges
from shardraft.host.watches.searches import HeldPoll, ShardSearch
from shardraft.kv.transactions.encoding import POSITION_BITS
from shardraft.kv.transactions.steps import TransactionId
from shardraft.kv.transactions.table import Hold
from shardraft.requests.data import DIVIDED_BATCHES, LogPosition, PageOutline, PagePart
from shardraft.shards.keyspace import KeyRange
from shardraft.types import Revision, ShardId

CHECKED_KEYS_MAX: Final = 1024
"""A hold on more keys counts as a hold on a watched key, because a check of all would take too long for each page."""
_LaterParts: TypeAlias = dict[TransactionId, tuple[PagePart, EntryChanges, list[int]]]
"""Parts that follow a search's position, each with its entry and the numbers of its watched changes there."""


def history_chain(replicas: Mapping[ShardId, Replica], replica: Replica, revision: Revision) -> list[Replica]:
    """Return ``replica`` and its ancestor shards on this host, back to ``revision`` or the first gap in history."""
    chain = [replica]
    while revision < replica.machine.splits.first_revision:
        inherited = replica.machine.splits.first_revision
        parent = replicas.get(replica.machine.splits.parent)
        if parent is None or not parent.serving or parent.installing or parent.machine.revision < inherited:
            break
        if max(replica.history.first_revision(), parent.history.first_revision()) > inherited:
            break
        chain.append(parent)
        replica = parent
    return chain


def describe_entry(search: ShardSearch, source: Replica, changes: EntryChanges, count_before: int) -> None:
    """Add the atomic writes of an entry in the log of ``source`` to a search that has just collected changes of it."""
    revisions, machine = search.revisions, source.machine
    for part in changes.parts:
        last = bisect_right(revisions, part.last, count_before)
        if last > count_before and revisions[last - 1] >= part.first:
            search.parts.append(part)
    is_divided = changes.index < machine.splits.split_index or machine.key_range.end != search.end
    if not changes.parts and (is_divided or source.shard != search.shard):
        # The batch may have keys in both halves of a later split. So it counts as a part that is its own hold.
        name, transaction = machine.key_range.start, (DIVIDED_BATCHES + source.shard, changes.index << POSITION_BITS)
        lock_point = ((name, changes.index),)
        search.parts.append(PagePart(transaction, lock_point, name, changes.index, changes.before + 1, changes.reached))


class Outlines:
    """Finds the log positions of searches, and what they await.

    ``decode`` returns the entry after a revision. ``charge`` counts compared keys against the turn's budget.
    """

    def __init__(
        self, replicas: Mapping[ShardId, Replica], decode: Callable[[Replica, Revision], EntryChanges],
        charge: Callable[[int], None],
    ) -> None:  # fmt: skip
        self._replicas = replicas
        self._decode = decode
        self._charge = charge

    def outline(self, poll: HeldPoll, search: ShardSearch) -> PageOutline | None:
        """Return the outline of the page that has the search's changes. A page of plain writes needs none."""
        if not (search.awaited or search.parts or search.has_atomic_write):
            return None
        return PageOutline(search.parts, self._position(poll, search, {}) if search.awaited else None)

    def check_awaited(self, poll: HeldPoll, search: ShardSearch) -> None:
        """Give ``poll`` a result if the search has reached something that it awaits, or can fetch an awaited part."""
        later: _LaterParts = {}
        position = self._position(poll, search, later)
        if position is None:
            return
        for transaction, name, index in search.awaited:
            if position.has_passed(transaction, name, index):
                poll.changed[search.shard] = search
        if search.is_full:
            for transaction in dict.fromkeys([awaited[0] for awaited in search.awaited]):
                if transaction in later:
                    _fetch(poll, search, *later[transaction])

    def _position(self, poll: HeldPoll, search: ShardSearch, later: _LaterParts) -> LogPosition | None:
        """Return the position up to which the search has all changes, and add the parts of its holds to ``later``."""
        replica = self._replicas.get(search.shard)
        if replica is None or not replica.serving or replica.installing:
            return None
        machine = replica.machine
        if machine.key_range.end and (not search.end or machine.key_range.end < search.end):
            return None
        wanted = KeyRange(machine.key_range.start, search.end)
        name, index = wanted.start, machine.last_applied
        if search.revision < machine.revision:
            source = history_chain(self._replicas, replica, search.revision)[-1]
            if search.revision < source.history.first_revision():
                return None
            name, index = source.machine.key_range.start, source.history.index_after(search.revision) - 1
            for before in source.history.entries_open_at(index):
                changes = self._decode(source, before)
                self._charge(len(changes.keys))
                numbers = changes.matches(poll.subscription.bounds, poll.request.slot_bytes)
                numbers = [number for number in numbers if wanted.holds(changes.keys[number])]
                for part in changes.parts:
                    own = [number for number in numbers if part.first <= changes.revisions[number] <= part.last]
                    if own and dict(part.lock_point).get(name, 0) <= index:
                        later[part.transaction] = (part, changes, own)
        holds = [hold for hold in machine.transactions.holds.values() if hold.index <= index]
        self._charge(sum([min(len(hold.keys), CHECKED_KEYS_MAX) for hold in holds]))
        held = [hold.transaction for hold in holds if _writes_watched_key(hold, poll, wanted)]
        return LogPosition(name, index, (*held, *later))


def _writes_watched_key(hold: Hold, poll: HeldPoll, wanted: KeyRange) -> bool:
    if len(hold.keys) > CHECKED_KEYS_MAX:
        return True
    bounds, slot_bytes = poll.subscription.bounds, poll.request.slot_bytes
    for key, is_exclusive in hold.keys.items():
        if is_exclusive and bisect_right(bounds, key[slot_bytes:]) & 1 and wanted.holds(key):
            return True
    return False


def _fetch(poll: HeldPoll, search: ShardSearch, part: PagePart, changes: EntryChanges, numbers: list[int]) -> None:
    """Add all watched changes of ``part`` to the search. Only the first changes of a reply may exceed its limits."""
    size_bytes = sum([len(changes.keys[number]) + len(changes.values[number] or b"") for number in numbers])
    is_first = not any(each.keys for each in poll.changed.values())
    if is_first or (size_bytes <= poll.bytes_left and len(numbers) <= poll.changes_left):
        search.parts.append(part)
        search.keys += [changes.keys[number] for number in numbers]
        search.values += [changes.values[number] for number in numbers]
        search.revisions += [changes.revisions[number] for number in numbers]
        poll.changed[search.shard] = search
        poll.changes_left -= len(numbers)
        poll.bytes_left -= size_bytes
