"""What routers and hosts must agree on for standing polls (docs/protocol/watches.md, "Standing polls")."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import attrs

from shardraft.requests.data import ShardChanges
from shardraft.types import Index, Revision, ShardId

PERIODS_MS: Final = (30, 60, 120, 200, 320, 500, 1_000)
"""The poll periods of standing polls. They are few, so that many polls share each renewal of the proofs."""
STAND_MS: Final = 10_000
"""About how long a router asks a poll to stand.

The router looks for a better replica at this interval, and when its ranking changes.
"""
STAND_MS_MAX: Final = 15_000
"""The longest time for which a host lets a poll stand."""
CUT_OFF_ALONE: Final = 1
"""The ``age_us`` of a report without a proof, if other learners may have a proof. Otherwise it is 0."""
_PERIODS_MAX: Final = 255
"""The most that a request can encode."""


@attrs.frozen(slots=True)
class PollProgress:
    """A progress report or a streamed page for a standing poll. Unlike a reply, it does not end the request.

    In a report, the three columns list the shards that have advanced since the poll's last report, or all shards in
    its first. The host has sent every watched change up to those revisions.
    """

    request_id: int
    age_us: int = 0
    """The state of each shard is at most this much older than the poll's arrival: negative if it is from later."""
    shards: Sequence[ShardId] = ()
    applied_indexes: Sequence[Index] = ()
    revisions: Sequence[Revision] = ()
    page: ShardChanges | None = None
    """If set, this message is a streamed page instead of a report: the next changes of the one shard in ``shards``.

    The page is ``CURRENT``, and has neither a proof nor an age.
    """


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
