"""Converts a log from the LMDB format of early 0.1.0 builds into segments, at startup and before the log is read.

The new log is built in ``log.new``. Two renames then turn ``log`` into ``log.former``, and ``log.new`` into ``log``.
After a crash at any point, the next start finishes or restarts the conversion. The old log is deleted only after the
new one is durable.
"""

from __future__ import annotations

import shutil
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import lmdb

from shardraft.errors import StorageError
from shardraft.host.turn import LogBatch
from shardraft.platform.durable import sync_directory
from shardraft.raft.entry import Entry, EntryError, decode_entry
from shardraft.raft.ready import LogWrite
from shardraft.storage.directory import DataDirectory
from shardraft.storage.identity import check_holders, read_identity_file
from shardraft.storage.inspection import DATA_NAME, REPLACE_HOST, dry_run, inspect_data_file
from shardraft.storage.layout import FORMAT_KEY, IDENTITY_KEY, check_format, decode_base
from shardraft.storage.log.log import SegmentedLog
from shardraft.types import Identity, Index, ShardId
from shardraft.wire.stored import decode_hard_state, decode_identity

PART_BYTES: Final = 4 << 20
"""How many bytes of entries one commit copies to the new log. The last entry may exceed the limit."""
_SHARD_KEY: Final = struct.Struct(">I")
_ENTRY_KEY: Final = struct.Struct(">IQ")


def migrate_log(paths: DataDirectory, current: Identity) -> None:
    """Convert the data directory's log to segments if it is still in LMDB, or finish an interrupted conversion.

    ``current`` is the content of the directory's identity file. Raises ``StorageError`` or ``OSError``.
    """
    new, former = paths.log.with_name("log.new"), paths.log.with_name("log.former")
    if not paths.log.exists() and former.exists() and new.exists():
        _install(paths.log, new)
    if (paths.log / DATA_NAME).exists():
        shutil.rmtree(new, ignore_errors=True)
        try:
            _convert(paths, current, new)
        except (OSError, StorageError):
            shutil.rmtree(new, ignore_errors=True)  # The disk may be full, so free the space of the partial log.
            raise
        paths.log.rename(former)
        _install(paths.log, new)
    if former.exists() and paths.log.exists():
        shutil.rmtree(former)


def _install(log: Path, new: Path) -> None:
    new.rename(log)
    sync_directory(log.parent)


def _convert(paths: DataDirectory, current: Identity, new: Path) -> None:
    old = paths.log
    inspect_data_file(old)
    dry_run(old)
    environment = lmdb.open(str(old), readonly=True, lock=False, create=False, max_dbs=4, lib_version=0)
    try:
        with environment.begin() as transaction:
            former = FormerLog(old, environment, transaction)
            starting = read_identity_file(paths.starting)
            check_holders(paths, (current,) if starting is None else (current, starting), (former,))
            new.mkdir(mode=0o700)
            SegmentedLog.create(new, former.read_identity())
            log = SegmentedLog(new)
            try:
                former.copy_to(log)
            finally:
                log.close()
    except StorageError as error:
        raise StorageError(f"{old}: {error}") from error
    except (lmdb.Error, EntryError) as error:
        raise StorageError(f"{old} cannot be taken over ({error}): {REPLACE_HOST}") from error
    finally:
        environment.close()


class FormerLog:
    """Read-only access to a log in the old LMDB format."""

    def __init__(self, path: Path, environment: lmdb.Environment, transaction: lmdb.Transaction[bytes]) -> None:
        """Raises ``StorageError`` unless the environment contains a host's log in a supported format."""
        self.path = path
        self._environment = environment
        self._transaction = transaction
        check_format(transaction.get(FORMAT_KEY, db=self._database(b"meta")) or b"", b"log")

    def _database(self, name: bytes) -> Any:
        return self._environment.open_db(name, txn=self._transaction, create=False)

    def read_identity(self) -> Identity:
        return decode_identity(self._transaction.get(IDENTITY_KEY, db=self._database(b"meta")) or b"")

    def copy_to(self, log: SegmentedLog) -> None:
        log.recover()
        bases: dict[ShardId, Index] = {}
        for key, record in self._transaction.cursor(self._database(b"bases")):
            shard = _SHARD_KEY.unpack(key)[0]
            bases[shard], term = decode_base(record)
            log.reset(shard, bases[shard], term)
        for shard, part in _in_parts(self._transaction.cursor(self._database(b"entries")), bases):
            log.commit([LogBatch((LogWrite(shard, 0, None, part),))])
        for key, record in self._transaction.cursor(self._database(b"hard_states")):
            write = LogWrite(_SHARD_KEY.unpack(key)[0], 0, None, (), decode_hard_state(record))
            log.commit([LogBatch((write,))])


def _in_parts(
    records: Iterable[tuple[bytes, bytes]], bases: dict[ShardId, Index]
) -> Iterator[tuple[ShardId, tuple[Entry, ...]]]:
    """Yield the uncompacted entries in parts of about ``PART_BYTES``, each part from a single shard."""
    part: list[Entry] = []
    part_bytes = part_shard = 0
    for key, encoded in records:
        shard, index = _ENTRY_KEY.unpack(key)
        if index <= bases.get(shard, 0):
            continue
        if part and (shard != part_shard or part_bytes >= PART_BYTES):
            yield part_shard, tuple(part)
            part, part_bytes = [], 0
        part_shard = shard
        part.append(decode_entry(encoded, shard))
        part_bytes += len(encoded)
    if part:
        yield part_shard, tuple(part)
