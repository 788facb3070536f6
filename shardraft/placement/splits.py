"""The requests that start a split and finish it, derived from host reports (docs/protocol/splits.md).

The placement coordinator and ``shardraft split`` both use them, so either can finish a split that the other started.
"""

from __future__ import annotations

from collections.abc import Sequence

from shardraft.errors import InvalidArgument
from shardraft.placement.maps import latest_intent, map_of
from shardraft.requests.placement import HostReport
from shardraft.requests.splits import RecordSplitRequest, SplitRequest
from shardraft.shards.splits import REGISTER_SHARD, Split, encode_splits
from shardraft.types import ShardId


def unfinished_split(replies: Sequence[HostReport]) -> Split | None:
    """Return the split that has been recorded, but neither carried out nor cancelled, or None.

    Every split is first recorded in shard 1 (``REGISTER_SHARD``), which puts all splits in one order.
    """
    intent = latest_intent(replies)
    if not intent or map_of(replies).epoch >= intent[-1].epoch:
        return None
    split = intent[-1]
    epochs = [report.epoch for reply in replies for report in reply.replicas if report.shard == split.parent]
    return split if max(epochs, default=0) < split.epoch else None


def finishing_request(replies: Sequence[HostReport], timeout_ms: int) -> SplitRequest | None:
    """Return the request that makes the leader of a shard carry out its recorded split; None if no split is
    unfinished.
    """
    split = unfinished_split(replies)
    return None if split is None else SplitRequest(1, split.parent, timeout_ms, encode_splits(latest_intent(replies)))


def starting_request(
    replies: Sequence[HostReport], shard: ShardId, boundary: bytes, timeout_ms: int
) -> RecordSplitRequest:
    """Return the request that starts a split of ``shard`` at the routing key ``boundary``, by recording it in shard 1.

    There must be no unfinished split. Raises ``InvalidArgument`` for an unknown shard, a bad boundary or too many
    shards.
    """
    assert unfinished_split(replies) is None, "splits happen one at a time"
    shard_map, intent = map_of(replies), latest_intent(replies)
    previous_epoch = intent[-1].epoch if intent else 0
    epochs = [report.epoch for reply in replies for report in reply.replicas]
    epoch = max([previous_epoch, shard_map.epoch, *epochs]) + 1
    splits = (*shard_map.splits, Split(epoch, shard, shard_map.next_shard, boundary))
    try:
        shard_map.with_splits(splits)
    except ValueError as error:
        raise InvalidArgument(str(error), shard=shard) from None
    return RecordSplitRequest(1, REGISTER_SHARD, timeout_ms, previous_epoch, encode_splits(splits))
