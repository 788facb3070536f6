"""A child process for ``test_kill`` that commits as fast as it can until it is killed.

Usage: ``python -m tests.storage.committing DIRECTORY [runs]``. Each iteration appends one entry to shards 1 and 2.
Every third also flushes the state of shard 1 and compacts its log, retaining ``KEPT_ENTRIES`` applied entries. After
each commit the process prints ``log N`` or ``state N``, unbuffered, meaning that the log or the state is durable up to
index N.

With ``runs``, every flush writes a run in several transactions, and runs are merged a few records at a time. ``run N``
is printed before each part of a run is written.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

from shardraft.host.turn import LogBatch
from shardraft.kv.commands import Stored
from shardraft.kv.records import Record, revision_in
from shardraft.raft.ready import HardState, LogWrite
from shardraft.storage.state import writing as state_module
from shardraft.storage.state.runs import Leaf
from shardraft.storage.store import open_store
from shardraft.types import Index
from tests.contracts.store_world import entry, flush, state_at

KEYS = 40
KEPT_ENTRIES = 30


def value_at(index: Index, number: int) -> Stored:
    """Return the value of key ``number`` in the state at ``index``."""
    return Stored(index, b"%d/%d " % (index, number) * 40)


def report(what: str, index: Index) -> None:
    os.write(1, f"{what} {index}\n".encode())


def run(directory: Path) -> None:
    store = open_store(directory, cluster_id=None, host=None)
    found = {shard.shard: shard for shard in store.recover().shards}
    index = max(found[1].log.first_index - 1 + len(found[1].log.terms), 0)
    base = found[1].log.first_index - 1
    while True:
        index += 1
        writes = tuple(
            LogWrite(shard, 0, None, (entry(shard, index, 1, b"%d" % index * 200),), HardState(1, 1, index - 1))
            for shard in (1, 2)
        )
        compactions: tuple[tuple[int, int, int], ...] = ()
        if index % 3 == 0:
            flush(store, state_at(1, index - 1), {b"%02d" % n: value_at(index - 1, n) for n in range(KEYS)})
            report("state", index - 1)
            if index - 1 - KEPT_ENTRIES > base:
                base = index - 1 - KEPT_ENTRIES
                compactions = ((1, base, 1),)
        store.commit_log([LogBatch(writes, compactions)])
        report("log", index)


def flush_as_runs() -> None:
    """Lower the limits, so that a flush of forty keys takes the code path of a flush of many thousands."""
    state_module.SMALL_FLUSH_RECORDS_MAX = KEYS // 4  # type: ignore[misc]
    state_module.TRANSACTION_BYTES_MAX = 5_000  # type: ignore[misc]
    leaves_of = state_module.leaves_of

    def reporting_leaves(prefix: bytes, changes: Mapping[bytes, Record | None], bytes_max: int) -> Iterator[list[Leaf]]:
        for leaves in leaves_of(prefix, changes, bytes_max // 40):
            report("run", revision_in(next(filter(None, changes.values()))))
            yield leaves

    state_module.leaves_of = reporting_leaves  # type: ignore[attr-defined]


if __name__ == "__main__":
    if "runs" in sys.argv:
        flush_as_runs()
    run(Path(sys.argv[1]))
