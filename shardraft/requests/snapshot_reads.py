"""The items of a snapshot read with ranges (``Consistency.RANGE_SNAPSHOT``), and the rows in its reply.

Such a read uses ``ReadRequest`` and ``ReadReply``. Each item of the request's ``keys`` is a range or a key, ranges
first. The reply's value for a range is its encoded rows. Its revision is 0 if a split has divided the range. Otherwise
it is one more than a revision that the range's shard had reached while it held the range.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

from shardraft.config import CLIENT_BATCH_BYTES_MAX
from shardraft.errors import InvalidArgument, TooLarge
from shardraft.kv.commands import CHECK_RANGE, KEEP, RANGE_CHECKS_MAX, SESSION_BYTES, Batch
from shardraft.kv.ranges import check_query
from shardraft.kv.transactions.encoding import Reader, Writer
from shardraft.requests.data import Consistency, ReadRequest
from shardraft.shards.keyspace import SLOT_BYTES
from shardraft.types import Revision

SnapshotRow: TypeAlias = tuple[bytes, bytes, Revision]
"""A key, its value and its revision."""


def encode_item(key: bytes, query: bytes = b"") -> bytes:
    """Encode a routing key, followed by the encoded ``RangeQuery`` that starts at this key, if any."""
    return len(key).to_bytes(2, "little") + key + query


def batch_of_read(request: ReadRequest) -> Batch:
    """Return the operations with which a snapshot read takes its holds. Raises ``InvalidArgument``."""
    keys, values = list(request.keys), [b""] * len(request.keys)
    if request.consistency is Consistency.RANGE_SNAPSHOT:
        for index, item in enumerate(request.keys):
            end = 2 + int.from_bytes(item[:2], "little")
            if end > len(item):
                raise InvalidArgument("an item of a snapshot read is truncated")
            keys[index], values[index] = item[2:end], item[end:]
    kinds = bytes([CHECK_RANGE if value else KEEP for value in values])
    return Batch(bytes(SESSION_BYTES), 0, 0, False, True, 0, kinds, keys, values)


def check_snapshot_read(batch: Batch, keys_max: int, key_bytes_max: int, slot_bytes: int) -> None:
    """Validate the result of ``batch_of_read`` before it enters the log. Raises ``InvalidArgument`` or ``TooLarge``."""
    ranges = batch.kinds.count(CHECK_RANGE)
    if ranges > RANGE_CHECKS_MAX or len(batch.keys) - ranges > keys_max:
        raise TooLarge(f"a snapshot read has more than {keys_max} keys or {RANGE_CHECKS_MAX} ranges")
    if CHECK_RANGE in batch.kinds[ranges:]:
        raise InvalidArgument("the ranges of a snapshot read must precede its keys")
    if ranges:
        check_items_size(sum([len(key) for key in batch.keys]) + sum([len(value) for value in batch.values]))
    for index, key in enumerate(batch.keys):
        if index >= ranges:
            if len(key) > key_bytes_max + SLOT_BYTES:
                raise InvalidArgument(f"a key is longer than {key_bytes_max} bytes")
        elif not check_query(key, batch.values[index], key_bytes_max, slot_bytes).limit:
            raise InvalidArgument("a range of a snapshot read needs a limit")


def check_items_size(size_bytes: int) -> None:
    """Raise ``TooLarge`` if the ranges and keys of a snapshot read might not fit in a frame, as a request or entry."""
    if size_bytes > CLIENT_BATCH_BYTES_MAX:
        raise TooLarge(
            f"the ranges and keys of a snapshot read have {size_bytes} bytes, above the limit of "
            f"{CLIENT_BATCH_BYTES_MAX}: scan less often"
        )


def encode_rows(keys: Sequence[bytes], values: Sequence[bytes], revisions: Sequence[Revision]) -> bytes:
    writer = Writer()
    writer.strings(keys)
    writer.strings(values)
    writer.numbers(revisions)
    return writer.finish()


def decode_rows(encoded: bytes) -> list[SnapshotRow]:
    """Raises ``ValueError`` if the bytes are malformed."""
    reader = Reader(encoded)
    keys, values, revisions = reader.strings(), reader.strings(), reader.numbers()
    return list(zip(keys, values, revisions, strict=True))
