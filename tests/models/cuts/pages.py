"""What a replica sends to a watcher."""

import attrs

from tests.models.cuts.weakenings import Weakening
from tests.models.cuts.world import WRITTEN_KEYS_MAX, Write

PAGE_CHANGES_MAX = 3


@attrs.frozen(eq=False)
class Change:
    key: int
    version: int
    """Stands for the value. Only the oracle reads it."""
    revision: int


@attrs.frozen(eq=False)
class Part:
    write: Write
    """Stands for the transaction's id, so it is only compared."""
    lock_point: dict
    name: int
    index: int
    first: int
    last: int


@attrs.frozen
class Position:
    name: int
    index: int
    holds: frozenset = frozenset()

    def has_passed(self, write, name, index):
        return (name < self.name or index <= self.index) and write not in self.holds


@attrs.frozen
class Page:
    segments: list
    """For each entry with watched changes: its part or None, and those changes."""
    revision: int
    position: Position
    """The product sends this only to a cursor that awaits something, so the stream ignores it otherwise."""


def read_page(shard, applied, cursor, is_full, weakening):
    """Return the next changes of a cursor at a replica. A full cursor gets only the parts that it awaits."""
    segments, index = [], applied
    while shard.log[index].revision > cursor.revision:
        index -= 1
    while not is_full and index < applied and _count(segments) + WRITTEN_KEYS_MAX <= PAGE_CHANGES_MAX:
        index += 1
        segments += _segments_at(shard, index, cursor, weakening)
    # A replica knows only its present holds. It derives the others from the later parts in its history.
    name = shard.log[min(index + 1, applied)].span.start
    later = [
        (part, changes)
        for at in range(index + 1, applied + 1)
        for part, changes in _segments_at(shard, at, cursor, weakening)
        if part and part.name == name and part.lock_point[name] <= index
    ]
    present = shard.log[applied].holds.items()
    holds = {write for write, hold in present if hold.index <= index and hold.exclusive & cursor.keys}
    if weakening is not Weakening.PAGE_HAS_ONLY_PRESENT_HOLDS:
        holds |= {part.write for part, _ in later}
    if is_full and weakening is not Weakening.LIMIT_FETCHES_NO_PARTS:
        segments = [(part, changes) for part, changes in later if any(part.write is each[0] for each in cursor.awaited)]
    return Page(segments, max(cursor.revision, shard.log[index].revision), Position(name, index, frozenset(holds)))


def _count(segments):
    return sum(len(changes) for _, changes in segments)


def _segments_at(shard, index, cursor, weakening):
    entry = shard.log[index]
    changes = [
        Change(key, entry.versions[key], revision)
        for key, revision in entry.changes.items()
        if key in cursor.keys and revision > cursor.revision
    ]
    if not changes:
        return []
    lock_point, name = entry.lock_point, entry.span.start
    is_divided = entry.span != cursor.span and weakening is not Weakening.DIVIDED_BATCH_IS_NO_PART
    if not lock_point and is_divided and not entry.write.is_plain:
        lock_point = {name: index}
    first = shard.log[index - 1].revision + 1
    return [(Part(entry.write, lock_point, name, index, first, entry.revision) if lock_point else None, changes)]
