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
    index: int
    write: Write
    """Stands for the transaction's number, so it is only compared."""
    lock_point: dict
    """For a write without one, its own entry."""
    is_part: bool


@attrs.frozen
class Page:
    changes: list
    revision: int
    index: int
    holds: set
    """The transactions that held a watched key exclusively at ``index``."""


def read_page(shard, applied, keys, after_revision, weakening):
    """Return the next changes of ``keys`` at a replica, as whole entries."""
    changes, index = [], applied
    while shard.log[index].revision > after_revision:
        index -= 1
    while index < applied and len(changes) + WRITTEN_KEYS_MAX <= PAGE_CHANGES_MAX:
        index += 1
        changes += [change for change in _changes_at(shard, index, keys) if change.revision > after_revision]
    holds = shard.log[applied if weakening is Weakening.PAGE_HAS_ONLY_PRESENT_HOLDS else index].holds
    held = {write for write, hold in holds.items() if hold.exclusive & keys}
    return Page(changes, shard.log[index].revision, index, held)


def read_part(shard, applied, keys, after_index, write):
    """Return the changes of one transaction, or None if the replica has not written its part."""
    for index in range(after_index + 1, applied + 1):
        if shard.log[index].write is write:
            return _changes_at(shard, index, keys)
    return None


def _changes_at(shard, index, keys):
    entry = shard.log[index]
    lock_point = entry.lock_point or {entry.span.start: index}
    return [
        Change(key, entry.versions[key], revision, index, entry.write, lock_point, bool(entry.lock_point))
        for key, revision in entry.changes.items()
        if key in keys
    ]
