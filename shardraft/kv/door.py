"""The door: what a decoded batch must be before it may be appended.

A batch that passes can be applied by every replica for ever; one that does not would crash them all,
or outgrow a limit. Checks are over whole columns, since every batch pays for them.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Final

from shardraft.config import CLIENT_OPERATIONS_MAX, EXPIRING_KEY_BYTES_MAX, Limits
from shardraft.errors import InvalidArgument, TooLarge, WrongShard
from shardraft.kv.commands import DELETE, KEEP, KINDS, PUT, PUT_EXPIRING, TTL_BYTES, TTL_MS_MAX, Batch, ttl_in
from shardraft.octets.functions import is_all, measure
from shardraft.shards.keyspace import SLOT_BYTES, KeyRange
from shardraft.types import INTEGER_MAX, ShardId

SESSION_BYTES: Final = 16


def level_of(batch: Batch) -> int:
    """The feature level that must be in use before ``batch`` may be appended."""
    kinds = batch.kinds
    return 1 if not kinds or PUT_EXPIRING in kinds or KEEP in kinds else 0


def check_batch(
    batch: Batch, limits: Limits, shard: ShardId, key_range: KeyRange, epoch: int, slot_bytes: int = 0
) -> None:
    """Refuse what must not be appended. Refused means certainly not applied.

    ``slot_bytes``: how many leading bytes of each key are not the user's (2 with hash partitioning). Raises
    ``InvalidArgument``, ``TooLarge``, and ``WrongShard`` when not one of the keys lies in ``key_range``; a
    single key outside is that operation's own outcome.
    """
    try:
        _check_shape(batch, limits)
        _check_identity(batch, limits)
        if not batch.kinds:
            return
        _check_operations(batch, limits, slot_bytes)
    except (InvalidArgument, TooLarge) as refusal:
        refusal.shard = shard
        raise
    if not key_range.holds_all(batch.keys) and not any(key_range.holds(key) for key in batch.keys):
        raise WrongShard(epoch=epoch, shard=shard)


def _check_shape(batch: Batch, limits: Limits) -> None:
    count = len(batch.kinds)
    if count == 0 and batch.opens_session:
        raise InvalidArgument("a batch without operations cannot open a session")
    if count > limits.batch_operations_max:
        raise TooLarge(f"a batch of {count} operations is above the limit of {limits.batch_operations_max}")
    if len(batch.keys) != count or len(batch.values) != count:
        raise InvalidArgument(f"{count} operations have {len(batch.keys)} keys and {len(batch.values)} values")
    if len(batch.conditions) not in (0, count):
        raise InvalidArgument(f"{count} operations have {len(batch.conditions)} conditions")
    if len(batch.positions) not in (0, count):
        raise InvalidArgument(f"{count} operations have {len(batch.positions)} positions")


def _check_identity(batch: Batch, limits: Limits) -> None:
    if len(batch.session) != SESSION_BYTES:
        raise InvalidArgument(f"a session id has {SESSION_BYTES} bytes, not {len(batch.session)}")
    if not 0 <= batch.answered_below <= batch.sequence <= INTEGER_MAX:
        raise InvalidArgument(f"sequence {batch.sequence} lies below {batch.answered_below}, the first unanswered one")
    if not batch.positions:
        return
    if batch.atomic:
        raise InvalidArgument("an atomic batch is sent whole: its operations are never regrouped")
    if not all(earlier < later for earlier, later in pairwise(batch.positions)):
        raise InvalidArgument("the positions of a batch must ascend")
    # A client divides a batch of more operations than are allowed here, and each keeps its position.
    position_max = max(limits.batch_operations_max, CLIENT_OPERATIONS_MAX) - 1
    if batch.positions[0] < 0 or batch.positions[-1] > position_max:
        raise InvalidArgument(f"positions in a batch are 0 to {position_max}")


def _check_operations(batch: Batch, limits: Limits, slot_bytes: int) -> None:
    key_bytes_min, key_bytes_max, keys_bytes = measure(batch.keys)
    if is_all(batch.kinds, PUT):
        _, value_bytes_max, values_bytes = measure(batch.values)
    else:
        sizes = [_value_bytes(kind, batch.keys[place], batch.values[place]) for place, kind in enumerate(batch.kinds)]
        value_bytes_max, values_bytes = max(sizes), sum(sizes)
    if key_bytes_min <= slot_bytes:
        raise InvalidArgument("a key is empty")
    if key_bytes_max > limits.key_bytes_max + SLOT_BYTES:
        raise InvalidArgument(f"a key is longer than {limits.key_bytes_max} bytes")
    if value_bytes_max > limits.value_bytes_max:
        raise TooLarge(f"a value of {value_bytes_max} bytes is above the limit of {limits.value_bytes_max}")
    batch_bytes = keys_bytes + values_bytes - slot_bytes * len(batch.keys)
    if batch_bytes > limits.batch_bytes_max:
        raise TooLarge(f"a batch of {batch_bytes} bytes is above the limit of {limits.batch_bytes_max}")
    if batch.conditions and not (min(batch.conditions) >= 0 and max(batch.conditions) <= INTEGER_MAX):
        raise InvalidArgument("a condition is not a revision")


def _value_bytes(kind: int, key: bytes, value: bytes) -> int:
    """The size of the user's value in one operation; ``InvalidArgument`` unless ``value`` fits the kind."""
    if kind not in KINDS:
        raise InvalidArgument("a batch has an operation of unknown kind")
    if kind == PUT or (not value and kind != PUT_EXPIRING):
        return len(value)
    if kind == DELETE:
        raise InvalidArgument("a delete has a value")
    if len(value) < TTL_BYTES or (kind == KEEP and len(value) > TTL_BYTES):
        raise InvalidArgument(f"a time to live has {TTL_BYTES} bytes")
    ttl_ms = ttl_in(value)
    if ttl_ms > TTL_MS_MAX or (kind == KEEP and not ttl_ms):
        raise InvalidArgument(f"a time to live is 1 to {TTL_MS_MAX} ms, not {ttl_ms}")
    if ttl_ms and len(key) > EXPIRING_KEY_BYTES_MAX:
        raise InvalidArgument(f"a key that expires is longer than {EXPIRING_KEY_BYTES_MAX - SLOT_BYTES} bytes")
    return len(value) - TTL_BYTES
