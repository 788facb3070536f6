"""The storage of renewals.

A *renewal* is a new expiry time for a large value, stored without rewriting the value (``kv.renewals``). It is a row of
the expiries database, under an expiry time that no key can have, so the digests, the daily scrub and the deletion of
unowned rows cover renewals too. The row contains the key's record with an empty value. Readers apply renewals to the
records that they return, so snapshots and backups contain no separate renewals.
"""

from __future__ import annotations

from collections.abc import Iterator

from shardraft.config import EXPIRING_KEY_BYTES_MAX
from shardraft.kv.commands import Expiring
from shardraft.kv.records import Record, check_record, decode_record, encode_record, expiry_in, revision_in
from shardraft.kv.renewals import REWRITTEN_VALUE_BYTES_MAX, Renewal, renewed
from shardraft.kv.state_machine import MachineImage
from shardraft.storage.layout import RENEWAL_PREFIX
from shardraft.storage.state.lookups import TreeCursor
from shardraft.storage.state.runs import DELETED, Row


class StoredRenewals:
    """The renewals (new expiry times of large values) in one key namespace.

    They are read through a cursor on the expiries database.
    """

    def __init__(self, cursor: TreeCursor, prefix: bytes) -> None:
        self._cursor = cursor
        self._prefix = prefix + RENEWAL_PREFIX

    def exist(self) -> bool:
        return self._cursor.set_range(self._prefix) and self._cursor.key().startswith(self._prefix)

    def find(self, key: bytes) -> Renewal | None:
        """Return the stored renewal of a routing key, or None. Raises ``StorageError`` on corruption."""
        if len(key) > EXPIRING_KEY_BYTES_MAX:
            return None
        record = self._cursor.get(self._prefix + key)
        if record is None:
            return None
        check_record(key, record)
        return Renewal(revision_in(record), expiry_in(record))

    def apply_to(self, rows: Iterator[Row]) -> Iterator[Row]:
        """Yield ``rows``, with the expiry time of each large record updated from its renewal."""
        for key, record in rows:
            is_large = len(record) > REWRITTEN_VALUE_BYTES_MAX
            yield key, renewed_record(key, record, self.find(key)) if is_large else record

    def changes(self, image: MachineImage) -> list[Row]:
        """Return the renewal rows to write or delete when ``image`` is flushed, in ascending order.

        A renewal is deleted when the row of the expiry index with the same key and time is deleted.
        """
        rows: dict[bytes, Record] = {}
        if self.exist():
            for (expires_ms, key), is_new in image.expiries.items():
                if not is_new and (old := self.find(key)) is not None and old.expires_ms == expires_ms:
                    rows[self._prefix + key] = DELETED
        for key, renewal in image.renewals.items():
            rows[self._prefix + key] = encode_record(key, Expiring(renewal.revision, b"", renewal.expires_ms))
        return sorted(rows.items())


def renewed_record(key: bytes, record: Record, renewal: Renewal | None) -> Record:
    """Return ``record`` with the expiry time of ``renewal``, if there is one.

    The record is verified before it is encoded again, so that its new checksum cannot hide corruption.
    """
    return record if renewal is None else encode_record(key, renewed(decode_record(key, record), renewal))
