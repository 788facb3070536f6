"""What routers and hosts must agree on for standing polls (docs/protocol/watches.md, "Standing polls")."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import attrs

from shardraft.types import Index, Revision, ShardId

PERIODS_MS: Final = (30, 60, 120, 200, 320, 500, 1_000)
"""The poll periods of standing polls. They are few, so that many polls share each renewal of the proofs."""
STAND_MS: Final = 10_000
"""About how long a router asks a poll to stand."""
STAND_MS_MAX: Final = 15_000
"""The longest time for which a host lets a poll stand."""
_PERIODS_MAX: Final = 255
"""The most that a request can encode."""


@attrs.frozen(slots=True)
class PollProgress:
    """Reports that a standing poll has no result so far. Unlike a reply, it does not end the request.

    The three columns list the shards that have advanced since the poll's last report, or all shards in its first.
    No watched key has changed up to those revisions.
    """

    request_id: int
    age_us: int = 0
    """The state of each shard is at most this much older than the poll's arrival: negative if it is from later."""
    shards: Sequence[ShardId] = ()
    applied_indexes: Sequence[Index] = ()
    revisions: Sequence[Revision] = ()


def round_period_ms(period_ms: int) -> int:
    """Return the longest of ``PERIODS_MS`` that does not exceed ``period_ms``, or else the shortest."""
    rounded_ms = PERIODS_MS[0]
    for each_ms in PERIODS_MS:
        if each_ms <= period_ms:
            rounded_ms = each_ms
    return rounded_ms


def limit_periods(periods: int, period_ms: int) -> int:
    """Return for how many of ``periods`` a poll may stand, and at least one."""
    return max(1, min(periods, _PERIODS_MAX, STAND_MS_MAX // period_ms))
