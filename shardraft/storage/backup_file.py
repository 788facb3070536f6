"""The backup file format: the shard map and one snapshot of each shard, in one file.

``MAGIC`` and a format version (u32) are followed by *parts*. All numbers are little-endian::

    checksum u32 | kind u8 | bytes u32 | payload

    kind 1, the first:  wall-clock time when the backup began, microseconds u64 | shard map (``wire.stored``)
    kind 2:             a snapshot chunk (``snapshots.files``); the snapshots are in the order of the shard map
    kind 3, the last:   SHA-256 of all bytes before this part

In version 2, the cluster's founding id (16 bytes) follows the time. A cluster without one writes version 1.

The flags of the shard map's envelope record whether the backup was taken with ``--stale``: 1 if not, and 2 if so.
A backup that was replayed from an archive has the flags 3. In old backups the flags are 0, which means unknown.

Each checksum is the CRC-32 of its payload, and locates corruption. The final hash verifies the file as a whole.
"""

from __future__ import annotations

import hashlib
import os
import struct
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import BinaryIO, Final

import attrs

from shardraft.errors import StorageError
from shardraft.kv.commands import Expiring, Stored
from shardraft.kv.records import check_record, decode_record
from shardraft.kv.state_machine import MachineState
from shardraft.kv.transactions.table import TransactionTable
from shardraft.octets.functions import crc32
from shardraft.platform import durable, files
from shardraft.platform.durable import rename_file
from shardraft.requests.recovery import ReplicaInfo
from shardraft.shards.founding import FOUNDING_ID_BYTES
from shardraft.shards.keyspace import user_key
from shardraft.shards.shard_map import Shard, ShardMap
from shardraft.storage.snapshots.incoming import CheckedSnapshot
from shardraft.types import NO_HOST, ShardId
from shardraft.wire.stored import decode_shard_map, encode_shard_map, shard_map_flags

MAGIC: Final = b"shardraft backup"
FORMAT_VERSION: Final = 2
PART_BYTES_MAX: Final = 1 << 30
"""A part whose header states a larger size is treated as corrupt, and is not read into memory."""

_HEAD, _CHUNK, _END = 1, 2, 3
_VERSION: Final = struct.Struct("<I")
_PART: Final = struct.Struct("<IBI")
_TIME: Final = struct.Struct("<Q")
_REPLAYED: Final = 3
_STALE_BY_FLAGS: Final = {1: False, 2: True, _REPLAYED: False}
_GZIP_MAGIC: Final = b"\x1f\x8b"

Advance = Callable[[int], None]
"""A progress callback. It receives the number of bytes processed since its previous call."""


@attrs.frozen(slots=True)
class SavedShard:
    """One shard's snapshot in a backup file."""

    state: MachineState
    """The shard's machine state, with its sessions removed."""
    keys: int
    chunks: int
    offset: int
    """The file offset of the snapshot's first chunk."""
    size_bytes: int


@attrs.frozen(slots=True)
class Backup:
    """A verified backup file."""

    path: Path
    taken_us: int
    shard_map: ShardMap
    shards: tuple[SavedShard, ...]
    size_bytes: int
    digest: bytes
    founding_id: bytes = b""
    stale: bool | None = None
    """Whether the backup was taken with ``--stale``, or None if the file does not record that."""
    is_replayed: bool = False
    """Whether the backup was replayed from an archive. Its shards may then have states that no replica ever had."""

    def items(self, prefix: bytes = b"") -> Iterator[tuple[bytes, bytes, float | None]]:
        """Yield each key that begins with ``prefix``, with its value and its remaining TTL in seconds or None.

        The keys are those that a restore would give, in storage order. One chunk is in memory at a time. Raises
        ``OSError``, and ``StorageError`` if the file has changed since it was verified.
        """
        partitioning = self.shard_map.partitioning
        with self.path.open("rb") as file:
            reader = _Reader(file, lambda count: None)
            try:
                reader.read(len(MAGIC) + _VERSION.size)
                reader.part(_HEAD)
                for saved in self.shards:
                    for key, record in _records(reader, saved):
                        if key.startswith(prefix, partitioning.slot_bytes):
                            stored = decode_record(key, record)
                            yield user_key(key, partitioning), stored.value, _ttl_seconds(stored, saved.state)
                if reader.hash.digest() != self.digest:
                    raise StorageError("it is another backup now")
            except StorageError as error:
                raise StorageError(f"{self.path} changed while it was read ({error}): try again") from error

    def keys_in_transactions(self) -> Iterator[bytes]:
        """Yield the keys that an unfinished cross-shard transaction was about to write. They have their old values."""
        for saved in self.shards:
            for hold in TransactionTable(saved.state.transactions).holds.values():
                for key, is_written in hold.keys.items():
                    if is_written:
                        yield user_key(key, self.shard_map.partitioning)

    def chunks_of(self, saved: SavedShard) -> Iterator[bytes]:
        """Yield the chunks of one snapshot, reading them from the file. Raises ``StorageError`` and ``OSError``."""
        with self.path.open("rb") as file:
            file.seek(saved.offset)
            reader = _Reader(file, lambda count: None)
            for _ in range(saved.chunks):
                yield reader.part(_CHUNK)

    def read_shard(self, shard: ShardId) -> Iterator[bytes]:
        return self.chunks_of(next(each for each in self.shards if each.state.shard == shard))

    @property
    def holdings(self) -> list[ReplicaInfo]:
        """A ``ReplicaInfo`` for each snapshot, so that a forced recovery can compare it with surviving replicas."""
        holdings = []
        for state in (saved.state for saved in self.shards):
            lineage, term, index = int.from_bytes(state.lineage, "big"), state.last_applied_term, state.last_applied
            held = ReplicaInfo(NO_HOST, state.shard, lineage, term, index, index, state.revision, state.last_replica)
            holdings.append(attrs.evolve(held, end=state.key_range.end))
        return holdings


class BackupFile:
    """The destination for ``Router.admin.backup``. Only its owner can read the file.

    An existing file at ``path`` is replaced only after the new backup has been synced, read back and verified.
    """

    def __init__(self, path: str | os.PathLike[str], on_verified: Advance = lambda count: None) -> None:
        self._path = Path(os.path.expanduser(path))
        self._on_verified = on_verified
        self._cleanup = ExitStack()
        self._flags = 0

    def record_stale(self, stale: bool) -> None:
        self._flags = 2 if stale else 1

    def record_replayed(self) -> None:
        self._flags = _REPLAYED

    def begin(self, shard_map: ShardMap, taken_us: int, founding_id: bytes = b"") -> None:
        self.close()
        descriptor, name = tempfile.mkstemp(".partial", f"{self._path.name}.", self._path.parent)
        self._partial = Path(name)
        self._cleanup.callback(self._partial.unlink, missing_ok=True)
        self._file = self._cleanup.enter_context(os.fdopen(descriptor, "wb"))
        self._hash = hashlib.sha256()
        self._append(MAGIC + _VERSION.pack(FORMAT_VERSION if founding_id else 1))
        self._part(_HEAD, _TIME.pack(taken_us) + founding_id + encode_shard_map(shard_map, self._flags))
        self.commit_shard()

    def write(self, chunk: bytes) -> None:
        self._part(_CHUNK, chunk)

    def commit_shard(self) -> None:
        self._committed_bytes, self._committed_hash = self._file.tell(), self._hash.copy()

    def discard_shard(self) -> None:
        self._hash = self._committed_hash.copy()
        self._file.seek(self._committed_bytes)
        self._file.truncate()

    def finish(self) -> Backup:
        """Write the trailer, sync and verify the file, and rename it to its final path.

        Raises ``StorageError`` if verification fails.
        """
        self._part(_END, self._hash.digest())
        self._file.flush()
        durable.sync(self._file.fileno())
        files.drop_cached_pages(self._file.fileno())
        backup = read_backup(self._partial, self._on_verified)
        rename_file(self._partial, self._path)
        return attrs.evolve(backup, path=self._path)

    def close(self) -> None:
        with suppress(OSError):  # On a full disk, closing fails too and would hide the first error.
            self._cleanup.close()

    def _part(self, kind: int, payload: bytes) -> None:
        self._append(_PART.pack(crc32(payload), kind, len(payload)))
        self._append(payload)

    def _append(self, data: bytes) -> None:
        self._hash.update(data)
        self._file.write(data)


class _Reader:
    """Reads the parts of a backup file in order, checking their checksums and hashing all bytes read."""

    def __init__(self, file: BinaryIO, advance: Advance) -> None:
        self.file = file
        self.hash = hashlib.sha256()
        self._advance = advance

    def read(self, count: int) -> bytes:
        data = self.file.read(count)
        if len(data) < count:
            raise StorageError(f"it is cut off after {self.file.tell():,} bytes")
        self.hash.update(data)
        self._advance(count)
        return data

    def part(self, kind: int) -> bytes:
        offset = self.file.tell()
        checksum, its_kind, size = _PART.unpack(self.read(_PART.size))
        if its_kind != kind or size > PART_BYTES_MAX or crc32(payload := self.read(size)) != checksum:
            raise StorageError(f"the part at byte {offset:,} does not match its checksum")
        return payload


def trailer_of(digest: bytes) -> bytes:
    """Return the last part of the backup with ``digest``, which is the SHA-256 of all bytes before that part."""
    return _PART.pack(crc32(digest), _END, len(digest)) + digest


def read_backup(path: str | os.PathLike[str], advance: Advance = lambda count: None) -> Backup:
    """Read an entire backup file and verify every record in it.

    Raises ``StorageError`` if the file is corrupt, too new or not a backup, and ``OSError`` if it cannot be read.
    """
    path = Path(os.path.expanduser(path))
    with path.open("rb") as file:
        lead = file.read(len(MAGIC) + _VERSION.size)
        if lead.startswith(_GZIP_MAGIC):
            raise StorageError(
                f"{path} is not a backup, but is compressed with gzip: unpack a compressed backup first; "
                "for a file from shardraft export, use shardraft import"
            )
        if lead[: -_VERSION.size] != MAGIC:
            raise StorageError(f"{path} is not a backup; for a file from shardraft export, use shardraft import")
        (version,) = _VERSION.unpack_from(lead, len(MAGIC))
        if version not in (1, FORMAT_VERSION):
            raise StorageError(f"{path} has a newer format than this version supports: use the version that wrote it")
        reader = _Reader(file, advance)
        reader.hash.update(lead)
        try:
            head = reader.part(_HEAD)
            founding_id = head[_TIME.size :][:FOUNDING_ID_BYTES] if version > 1 else b""
            stored_map = head[_TIME.size + len(founding_id) :]
            shard_map, flags = decode_shard_map(stored_map), shard_map_flags(stored_map)
            shards = tuple(_read_snapshot(reader, shard) for shard in shard_map.shards)
            digest = reader.hash.digest()
            if reader.part(_END) != digest or file.read(1):
                raise StorageError("the backup does not match its trailer")
        except StorageError as error:
            raise StorageError(f"{path} is damaged ({error}): use another backup") from error
        taken_us, stale = _TIME.unpack_from(head)[0], _STALE_BY_FLAGS.get(flags)
        return Backup(path, taken_us, shard_map, shards, file.tell(), digest, founding_id, stale, flags == _REPLAYED)


def _read_snapshot(reader: _Reader, shard: Shard) -> SavedShard:
    offset = reader.file.tell()
    snapshot = CheckedSnapshot(shard.shard, reader.part(_CHUNK))
    keys = 0
    for number in range(1, snapshot.chunks):
        records, _ = snapshot.take(number, reader.part(_CHUNK))
        keys += len(records)
        for key, record in records:
            check_record(key, record)
    state = snapshot.complete_state()
    if state.key_range != shard.key_range:
        raise StorageError(f"shard {shard.shard} has another range than the map says")
    try:
        TransactionTable(state.transactions)
    except (ValueError, IndexError) as error:
        raise StorageError(f"the transactions of shard {shard.shard} cannot be read: {error}") from error
    return SavedShard(attrs.evolve(state, sessions=()), keys, snapshot.chunks, offset, reader.file.tell() - offset)


def _records(reader: _Reader, saved: SavedShard) -> Iterator[tuple[bytes, bytes]]:
    """Yield the routing keys and records of the next snapshot. Its records already include their renewals."""
    snapshot = CheckedSnapshot(saved.state.shard, reader.part(_CHUNK))
    for number in range(1, saved.chunks):
        yield from snapshot.take(number, reader.part(_CHUNK))[0]


def _ttl_seconds(stored: Stored, state: MachineState) -> float | None:
    """Return the TTL that remains at the snapshot's log time. As in a live read, that is at least a millisecond."""
    if not isinstance(stored, Expiring):
        return None
    return max(1, stored.expires_ms - (state.time_us + 999) // 1000) / 1000
