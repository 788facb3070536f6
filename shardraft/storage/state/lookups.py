"""Looks up keys in the runs and the main tree. This module is compiled, because its code runs for every key."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from shardraft.kv.commands import Stored
from shardraft.kv.records import decode_record
from shardraft.kv.time_slice import TimeSlice
from shardraft.octets.functions import find_row
from shardraft.storage.state.runs import damaged_leaf
from shardraft.storage.state.scrubbing import check_absent


def look_up_keys(
    transaction: Any, runs: Sequence[Any], prefix: bytes, keys: Sequence[bytes], bytes_max: int, time_slice: TimeSlice
) -> list[Stored | None]:
    """Return the values of the first ``keys`` in the namespace ``prefix``; see ``host.ports.Store.get_many``.

    The transaction's default database must be the main tree, and ``runs`` must be newest first.
    """
    cursors = [transaction.cursor(run) for run in runs]
    found: list[Stored | None] = []
    for key in keys:
        if not time_slice.count_read() and found:
            break
        db_key = prefix + key
        record = _find_in_runs(cursors, db_key) if cursors else None
        if record is None:
            in_tree = transaction.get(db_key)
            if in_tree is None:
                check_absent(transaction.cursor(), db_key)
            else:
                record = bytes(in_tree)
        if not record:
            found.append(None)
            continue
        stored = decode_record(key, record)
        found.append(stored)
        time_slice.count_bytes(len(record))
        bytes_max -= len(stored.value)
        if bytes_max < 0:
            break
    return found


def _find_in_runs(cursors: list[Any], db_key: bytes) -> bytes | None:
    """Return the newest record of ``db_key``, which is empty for a deletion, or None if no run has the key."""
    try:
        for cursor in cursors:
            if cursor.set_range(db_key):
                record = find_row(cursor.value(), db_key)
                if record is not None:
                    return record
    except ValueError as error:
        raise damaged_leaf(db_key) from error
    return None
