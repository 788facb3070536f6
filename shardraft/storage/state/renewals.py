"""Renewals (``kv.renewals``) on disk, from feature level 2 on.

They are rows of the expiries database under a time that no key can have, so digests, scrubbing and sweeping cover them.
A row's value is the key's record without its value. Readers fold renewals into the records they return, so snapshots
and backups contain none.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from shardraft.config import EXPIRING_KEY_BYTES_MAX
from shardraft.kv.commands import Expiring
from shardraft.kv.machine import MachineImage
from shardraft.kv.records import Record, check_record, decode_record, encode_record, expiry_in, revision_in
from shardraft.kv.renewals import REWRITTEN_VALUE_BYTES_MAX, Renewal, renewed
from shardraft.storage.layout import RENEWAL_MARK
from shardraft.storage.state.runs import DELETED, Row


class StoredRenewals:
    """The renewals under one storage prefix, read through a cursor on the expiries database."""

    def __init__(self, cursor: Any, prefix: bytes) -> None:
        self._cursor = cursor
        self._prefix = prefix + RENEWAL_MARK

    def exist(self) -> bool:
        return bool(self._cursor.set_range(self._prefix)) and bytes(self._cursor.key()).startswith(self._prefix)

    def find(self, key: bytes) -> Renewal | None:
        """Return the stored renewal of a routing key, or None. Raises ``StorageError`` if the row is corrupt."""
        found = self._cursor.get(self._prefix + key) if len(key) <= EXPIRING_KEY_BYTES_MAX else None
        if found is None:
            return None
        record = bytes(found)
        check_record(key, record)
        return Renewal(revision_in(record), expiry_in(record))

    def apply_to(self, rows: Iterator[Row]) -> Iterator[Row]:
        """Yield ``rows``, with the expiry time of each large record updated from its renewal."""
        for key, record in rows:
            is_large = len(record) > REWRITTEN_VALUE_BYTES_MAX
            yield key, renewed_record(key, record, self.find(key)) if is_large else record

    def changes(self, image: MachineImage) -> list[Row]:
        """The rows that flushing ``image`` writes, ascending. A renewal is deleted together with its expiry row."""
        rows: dict[bytes, Record] = {}
        if self.exist():
            for (expires_ms, key), is_new in image.expiries.items():
                if not is_new and (old := self.find(key)) is not None and old.expires_ms == expires_ms:
                    rows[self._prefix + key] = DELETED
        for key, renewal in image.renewals.items():
            rows[self._prefix + key] = encode_record(key, Expiring(renewal.revision, b"", renewal.expires_ms))
        return sorted(rows.items())


def renewed_record(key: bytes, record: Record, renewal: Renewal | None) -> Record:
    """``record`` with the expiry time of ``renewal``. It is verified first: a new checksum must not hide corruption."""
    return record if renewal is None else encode_record(key, renewed(decode_record(key, record), renewal))
