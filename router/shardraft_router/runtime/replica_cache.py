"""The cache file of an in-memory replica (docs/integrations/replicas.md, "Starting during an outage").

A file consists of a line with the format, a line of JSON, one record per key, and a CRC-32 of all that.
tests/formats has a sample of each format.
"""

from __future__ import annotations

import json
import os
import stat
import struct
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final
from zlib import crc32

import attrs

from shardraft.platform.durable import replace_file
from shardraft.shards.founding import may_match
from shardraft_router.core import RouterCore
from shardraft_router.core.watches.replica_store import KEY_OVERHEAD_BYTES, ReplicaShard
from shardraft_router.core.watches.sorted_keys import SortedKeys

_MAGIC: Final = b"shardraft replica cache "
_FORMAT: Final = _MAGIC + b"1"
_RECORD: Final = struct.Struct("<IIQ")
"""The lengths of a key and its value, and the key's revision. The key and the value follow."""
_CRC_BYTES: Final = 4
_HEADER_BYTES_MAX: Final = 1 << 20
_ABANDONED_SECONDS: Final = 3600
"""A temporary file of this age was left by a process that was killed while it saved."""


@attrs.frozen(slots=True)
class CachedState:
    """A past state of a replica. Its age is unknown, so it may answer only ``Stale()`` reads."""

    cluster_id: bytes
    founding_id: bytes
    values: dict[bytes, bytes]
    revisions: dict[bytes, int]
    size_bytes: int
    order: SortedKeys = attrs.field(factory=SortedKeys, eq=False, repr=False)

    @classmethod
    def copy_of(
        cls, core: RouterCore, values: dict[bytes, bytes], shards: Iterable[ReplicaShard], size_bytes: int
    ) -> CachedState:
        revisions: dict[bytes, int] = {}
        for shard in shards:
            revisions.update(shard.revisions)
        cluster_id = b"" if core.shard_map is None else core.shard_map.cluster_id
        return cls(cluster_id, core.founding_id, dict(values), revisions, size_bytes)

    def is_foreign_to(self, core: RouterCore) -> bool:
        """Returns whether the router has reached a cluster other than the one that this state came from."""
        has_other_id = core.shard_map is not None and core.shard_map.cluster_id != self.cluster_id
        return has_other_id or not may_match(self.founding_id, core.founding_id)


class CacheFile:
    """The file for one prefix and one set of endpoints. Its methods block, and any thread may call them."""

    def __init__(self, path: Path, prefix: bytes, endpoints: Iterable[str]) -> None:
        self.path = path
        self._prefix = prefix.hex()
        self._endpoints = sorted(set(endpoints))
        self._temporary_prefix = f".shardraft-{crc32(os.fsencode(path.name)):08x}-"
        self._lock = threading.Lock()
        self._saved_serial = self._written_serial = 0
        """The ``serial`` of the latest attempt to save, and of the latest state that was written."""

    def load(self, bytes_max: int) -> CachedState | None:
        """Return the saved state, or None if there is no file. Raises OSError or ValueError for an unusable file."""
        try:
            # Without O_NONBLOCK, opening a named pipe would wait for a writer.
            flags = os.O_RDONLY | getattr(os, "O_NONBLOCK", 0) | getattr(os, "O_BINARY", 0)
            descriptor = os.open(self.path, flags)
        except FileNotFoundError:
            return None
        try:
            _check_status(os.fstat(descriptor), bytes_max)
            with open(descriptor, "rb", closefd=False) as file:
                state = self._decode(file.read())
        finally:
            os.close(descriptor)
        if state.size_bytes > bytes_max:
            raise ValueError(f"it needs more memory than bytes_max={bytes_max}")
        return state

    def save(self, state: CachedState | None, serial: int) -> None:
        """Replace the file atomically, or delete it if ``state`` is None. Raises OSError.

        A call with a lower ``serial`` than an earlier call does nothing, because threads may arrive out of order.
        Neither is a state written twice, which could otherwise happen after its replica has been closed.
        """
        with self._lock:
            if serial < self._saved_serial or serial == self._written_serial:
                return
            is_first, self._saved_serial = not self._saved_serial, serial
            self._check_replaceable()
            if state is None:
                self.path.unlink(missing_ok=True)
                return
            self.path.parent.mkdir(0o700, parents=True, exist_ok=True)
            if is_first:
                self._delete_abandoned_files()
            replace_file(self.path, self._encode(state), temporary_prefix=self._temporary_prefix)
            self._written_serial = serial

    def _check_replaceable(self) -> None:
        """Raise OSError unless the file is absent, empty or a cache of any version. Any other file is the user's."""
        with suppress(FileNotFoundError):
            if not stat.S_ISREG(self.path.stat().st_mode):
                raise OSError("it is not a regular file")
            with self.path.open("rb") as file:
                if file.read(len(_MAGIC)) not in (b"", _MAGIC):
                    raise OSError("it is not a cache file, so it is left unchanged: delete it, or choose another path")

    def _delete_abandoned_files(self) -> None:
        for path in self.path.parent.glob(f"{self._temporary_prefix}*"):
            with suppress(OSError):
                if path.lstat().st_mtime < time.time() - _ABANDONED_SECONDS:
                    path.unlink()

    def _encode(self, state: CachedState) -> bytes:
        header = {
            "prefix": self._prefix,
            "endpoints": self._endpoints,
            "cluster_id": state.cluster_id.hex(),
            "founding_id": state.founding_id.hex(),
        }
        parts = [_FORMAT, b"\n", json.dumps(header).encode(), b"\n"]
        for key, value in state.values.items():
            parts += (_RECORD.pack(len(key), len(value), state.revisions[key]), key, value)
        body = b"".join(parts)
        return body + crc32(body).to_bytes(_CRC_BYTES, "little")

    def _decode(self, content: bytes) -> CachedState:
        if not content.startswith(_FORMAT + b"\n"):
            raise ValueError("it is damaged, or is not a cache file of this version")
        body = content[:-_CRC_BYTES]
        if crc32(body).to_bytes(_CRC_BYTES, "little") != content[-_CRC_BYTES:]:
            raise ValueError("it is damaged")
        try:
            _, line, records = body.split(b"\n", 2)
            header = json.loads(line)
            cluster_id, founding_id = bytes.fromhex(header["cluster_id"]), bytes.fromhex(header["founding_id"])
            prefix, endpoints = bytes.fromhex(header["prefix"]), header["endpoints"]
            state = CachedState(cluster_id, founding_id, *_decode_records(records))
        except (ValueError, TypeError, KeyError, RecursionError, struct.error):
            raise ValueError("it is damaged") from None
        if prefix.hex() != self._prefix:
            raise ValueError(f"it is for another prefix, {prefix!r}")
        if endpoints != self._endpoints:
            raise ValueError("it is for other endpoints")  # They are not quoted, because a URL's path may be secret.
        return state


def _check_status(status: os.stat_result, bytes_max: int) -> None:
    if not stat.S_ISREG(status.st_mode):
        raise ValueError("it is not a regular file")
    if (effective_user := getattr(os, "geteuid", None)) is not None:  # Windows has no user ids or modes.
        if status.st_uid != effective_user():
            raise ValueError(f"it belongs to another user (uid {status.st_uid})")
        if status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
            raise ValueError("other users can write to it")
    if status.st_size > bytes_max + _HEADER_BYTES_MAX:
        raise ValueError(f"it needs more memory than bytes_max={bytes_max}")


def _decode_records(records: bytes) -> tuple[dict[bytes, bytes], dict[bytes, int], int]:
    values, revisions, size_bytes, end = {}, {}, 0, 0
    while end < len(records):
        key_bytes, value_bytes, revision = _RECORD.unpack_from(records, end)
        middle = end + _RECORD.size + key_bytes
        key, end = records[middle - key_bytes : middle], middle + value_bytes
        values[key], revisions[key] = records[middle:end], revision
        size_bytes += KEY_OVERHEAD_BYTES + key_bytes + value_bytes
    if end > len(records):
        raise ValueError("the last record is incomplete")
    return values, revisions, size_bytes
