"""Reads and writes the keys of a machine. Each generator yields the calls it waits for, and raises their errors."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from typing import Final, TypeVar
from zlib import crc32

import attrs

from shardraft.errors import Conflict, InvalidArgument, Overloaded
from shardraft.kv.commands import ABSENT, ANY_REVISION, DELETE, KEEP, PUT
from shardraft.requests import Consistency
from shardraft.shards.keyspace import prefix_range
from shardraft_router.core.calls import AtomicCall, Call, Group, detached
from shardraft_router.core.core import RouterCore
from shardraft_router.core.machines.errors import Diverged
from shardraft_router.core.machines.format import CONFIRMATION, LogEntry, MachineKeys, Manifest, decode_manifest
from shardraft_router.core.machines.state import Capture
from shardraft_router.core.scans.cursors import PagedScan, Row
from shardraft_router.core.scans.ordered_pages import ScanOptions
from shardraft_router.core.tasks import Steps

AnyCall = TypeVar("AnyCall", bound=Call)

CHUNK_BYTES: Final = 512 << 10
"""The size of the parts of a snapshot, and so of the largest initial state that is stored with a new machine."""
_LOAD_ATTEMPTS: Final = 10
_DELETION_POLL_US: Final = 100_000


@attrs.frozen(slots=True)
class StoredMachine:
    """A snapshot and all entries after it, in order. It includes every change up to the manifest's ``revision``."""

    manifest: Manifest
    revision: int
    snapshot: bytes
    names: bytes
    entries: list[Row]


def finished(call: AnyCall) -> Generator[Call, None, AnyCall]:
    yield call
    if call.error is not None:
        raise detached(call.error)
    return call


class MachineStorage:
    """Reads and writes the keys of one machine. ``timeout_us`` applies to each request.

    Every put is conditional on the manifest, which ``delete_prefix`` deletes first. So no put leaves a key behind after
    the machine is deleted, or reaches a later machine of the same name.
    """

    def __init__(self, core: RouterCore, keys: MachineKeys, timeout_us: int) -> None:
        self._core = core
        self._keys = keys
        self._timeout_us = timeout_us
        self._creator = ""
        self.manifest_revision = ABSENT
        """The revision of this machine's manifest, when it was last seen."""

    def deadline_us(self) -> int:
        return self._core.tasks.now_us + self._timeout_us

    def chunk_bytes(self) -> int:
        return min(CHUNK_BYTES, self._core.limits.value_bytes_max)

    def append(self, name: bytes, entry: bytes, deadline_us: int) -> Generator[Call, None, int]:
        """Write a log entry and then the head key, which names the last entry, in one atomic batch.

        Returns the entry's revision. The head key's revision is always that of the last entry plus one.
        """
        items = [(self._keys.log + name, entry), (self._keys.head, name)]
        while True:
            try:
                return (yield from finished(self._put_if(items, self.manifest_revision, deadline_us))).revisions[0]
            except Conflict as conflict:  # Another copy has stored a snapshot, or the machine was deleted.
                if conflict.applied != "no":  # Writing the entry twice would move it within the log.
                    raise
            yield from self.read_manifest(deadline_us)

    def create_if_absent(self, creator: str, capture_initial: Callable[[], Capture | None]) -> Steps:
        keys, deadline_us = self._keys, self.deadline_us()
        while not self._creator:
            value, _ = yield from self._get(keys.manifest)
            if value is not None:
                self._creator = decode_manifest(keys.manifest, value).creator
            elif not (yield from self._scan(keys.prefix, keys_only=True, limit=1)):
                writes = self._creation(creator, capture_initial())
                with suppress(Conflict):
                    yield from finished(self._core.write_atomic(writes, self.deadline_us()))
            elif self._core.tasks.now_us < deadline_us:  # Another process may be deleting the machine.
                yield self._core.tasks.sleep(_DELETION_POLL_US)
            elif (yield from self._get(keys.manifest))[0] is None:
                raise InvalidArgument(
                    f"it has keys but no manifest, as after an interrupted deletion: delete the prefix {keys.prefix!r}"
                )

    def _creation(self, creator: str, initial: Capture | None) -> list[tuple[int, bytes, bytes, int]]:
        """Return the atomic batch that creates a machine, with its ``initial`` snapshot if there is one.

        A deletion removes the head key last, so its absence shows that no log has appeared since the caller's scan.
        """
        keys = self._keys
        if initial is None:
            return [(PUT, keys.manifest, Manifest(creator).encode(), ABSENT), (KEEP, keys.head, b"", ABSENT)]
        # ``load`` expects a log entry at or after a snapshot's position, and the head key directly after that entry.
        name, entry = f"{creator}-{CONFIRMATION}".encode(), LogEntry(creator, CONFIRMATION, 0, 0, 0, [])
        return [
            (PUT, _chunk_key(keys.chunks_at(initial.manifest.position), 0), initial.snapshot, ANY_REVISION),
            (PUT, keys.manifest, initial.manifest.encode(), ABSENT),
            (PUT, keys.log + name, entry.encode([]), ANY_REVISION),
            (PUT, keys.head, name, ABSENT),
        ]

    def check_manifest(self, value: bytes | None, revision: int) -> Manifest:
        manifest = None if value is None else decode_manifest(self._keys.manifest, value)
        if manifest is None or manifest.creator != self._creator:
            raise InvalidArgument("its keys were deleted while it was open: open it again")
        self.manifest_revision = revision
        return manifest

    def read_manifest(self, deadline_us: int = 0) -> Generator[Call, None, Manifest]:
        return self.check_manifest(*(yield from self._get(self._keys.manifest, deadline_us)))

    def load(self, is_repairing: bool) -> Generator[Call, None, StoredMachine]:
        keys = self._keys
        for _ in range(_LOAD_ATTEMPTS):
            manifest = yield from self.read_manifest()
            revision = self.manifest_revision
            chunks = yield from self._scan(keys.snapshot_at(manifest.position))
            last_name, head = yield from self._get(keys.head)
            rows = yield from self._scan(keys.log)
            if (yield from self.read_manifest()).trimmed <= manifest.position:
                break
        else:
            raise Overloaded("snapshots are replaced faster than this process can load them: try again")
        snapshot = _joined(chunks, keys.chunks_at(manifest.position))
        if (len(snapshot), crc32(snapshot)) != (manifest.size, manifest.crc):
            raise Diverged(f"the snapshot under {keys.chunks!r} was changed or deleted: restore a backup")
        last = next((row[2] for row in rows if row[0] == keys.log + (last_name or b"")), None)
        if last not in (None, head - 1) or head < manifest.position:
            raise Diverged("its keys were rewritten, as by import, which loses the order of the log: restore a backup")
        if last is None and head > manifest.position + 1 and not is_repairing:
            raise Diverged("the last entry of its log was deleted: open it once with repair=True")
        # Ignore entries that were written after the head key was read. A scan is not atomic, so it may have missed some
        # of them. The watch delivers them all.
        entries = sorted((row for row in rows if manifest.position < row[2] < head), key=lambda row: row[2])
        return StoredMachine(manifest, revision, snapshot, _joined(chunks, keys.names_at(manifest.position)), entries)

    def store_snapshot(self, manifest: Manifest, snapshot: bytes, names: bytes) -> Steps:
        """Write a snapshot and its manifest.

        Raises ``Conflict`` if the snapshot that it replaces is no longer the latest.
        """
        keys = self._keys
        if (yield from self.read_manifest()).position != manifest.trimmed:
            raise Conflict("another copy stored a snapshot first")
        revision, size = self.manifest_revision, self.chunk_bytes()
        for prefix, data in (keys.chunks_at(manifest.position), snapshot), (keys.names_at(manifest.position), names):
            for number, start in enumerate(range(0, len(data), size)):
                chunk = _chunk_key(prefix, number), data[start : start + size]
                yield from finished(self._put_if([chunk], revision, self.deadline_us()))
        write = self._core.write(PUT, keys.manifest, manifest.encode(), revision, self.deadline_us())
        self.manifest_revision = (yield from finished(write)).revision

    def trim(self, manifest: Manifest) -> Steps:
        """Delete old snapshots and log entries.

        The previous snapshot and the entries after it are kept, so that a load in progress can finish.
        """
        keys = self._keys
        current, previous = keys.snapshot_at(manifest.position), keys.snapshot_at(manifest.trimmed)
        old = []
        for key, _, revision, _ in (yield from self._scan(keys.prefix, keys_only=True)):
            is_old_chunk = keys.chunks <= key < current and not key.startswith(previous)
            if is_old_chunk or (key.startswith(keys.log) and revision <= manifest.trimmed):
                old.append(key)
        count = self._core.limits.batch_operations_max
        for start in range(0, len(old), count):
            yield self._delete(old[start : start + count])  # The next trim repeats any deletes that fail.

    def _delete(self, keys: list[bytes]) -> Group:
        """Start the deletes as one group, through which the write lane sees that a task waits for each of them."""
        group = Group(self.deadline_us())
        group.adopt([self._core.write(DELETE, key, b"", ANY_REVISION, group.deadline_us) for key in keys])
        for part in group.parts:
            part.group = group
        return group

    def _get(self, key: bytes, deadline_us: int = 0) -> Generator[Call, None, tuple[bytes | None, int]]:
        call = yield from finished(self._core.read(key, Consistency.LINEARIZABLE, deadline_us or self.deadline_us()))
        return call.values[0], call.revisions[0]

    def _put_if(self, items: Sequence[tuple[bytes, bytes]], manifest_revision: int, deadline_us: int) -> AtomicCall:
        puts = [(PUT, key, value, ANY_REVISION) for key, value in items]
        return self._core.write_atomic([*puts, (KEEP, self._keys.manifest, b"", manifest_revision)], deadline_us)

    def _scan(
        self, prefix: bytes, keys_only: bool = False, limit: int | None = None
    ) -> Generator[Call, None, list[Row]]:
        shard_map = self._core.shard_map
        assert shard_map is not None, "the shard map must be known once the watch has started"
        options = ScanOptions(Consistency.LINEARIZABLE, limit, keys_only=keys_only)
        scan = PagedScan(self._core, shard_map, prefix_range(prefix), options)
        rows: list[Row] = []
        while not scan.finished:
            while (page := scan.step(self.deadline_us())) is not None:
                yield page
            rows += scan.take_rows()
        return rows


def _chunk_key(prefix: bytes, number: int) -> bytes:
    return b"%s%06d" % (prefix, number)


def _joined(chunks: list[Row], prefix: bytes) -> bytes:
    return b"".join(row[1] for row in chunks if row[0].startswith(prefix))
