"""Builds the results of reads. This module is compiled, because it runs for every read."""

from __future__ import annotations

from typing import Final, Literal

import attrs

from shardraft.errors import Unimplemented
from shardraft.types import NEVER_US
from shardraft_router.core.arguments import Given
from shardraft_router.core.calls import UNPROVED_US, ReadCall, ReadGroup
from shardraft_router.core.freshness import Freshness
from shardraft_router.core.keys import encode_key
from shardraft_router.core.limits import RouterLimits
from shardraft_router.core.scans.cursors import Item
from shardraft_router.core.watches.local_replica import LocalReplica
from shardraft_router.runtime.dispatcher import now_us

SERVED_LOCALLY: Final = "local"
"""The ``served_by`` of an answer from an in-memory replica."""
_TICKS_PER_SECOND_MIN: Final = 1e6 - RouterLimits().rho_ppm
"""The microseconds that the local clock counts per real second at its slowest.

See docs/internals/protocol.md, "Clocks".
"""


@attrs.frozen(slots=True)
class Reading:
    """The result of a read, and where it came from.

    ``value`` and ``revision`` are None if the key is absent. ``applied_index`` is how far the replica had applied its
    shard's log. ``age_seconds`` is an upper bound on the data's age when the call returns, or None if the replica could
    not prove one. ``served_by`` is the replica's "HOST:PORT", and ``tier`` its depth in the read tree (0 for a voter).
    """

    value: bytes | None
    revision: int | None
    applied_index: int
    age_seconds: float | None
    served_by: str
    tier: int
    ttl_ms: int | None = None
    """The remaining TTL as the replica reported it: 0 if the key does not expire, None if it is not known."""
    key: bytes | None = attrs.field(default=None, eq=False, repr=False)
    """The key that was read, so that ``if_unchanged`` can refuse the reading of another key."""

    @property
    def ttl_seconds(self) -> float | None:
        """The key's remaining TTL; None if it does not expire or is absent.

        Raises ``Unimplemented`` for a reading of an in-memory replica or of a transaction, which do not track TTLs.
        """
        if self.ttl_ms is None and self.value is not None:
            raise Unimplemented("a transaction or an in-memory replica does not track TTLs: use router.read")
        return self.ttl_ms / 1000 if self.ttl_ms else None

    def __repr__(self) -> str:
        is_unknown = self.ttl_ms is None and self.value is not None
        return (
            f"Reading(value={self.value!r}, revision={self.revision}, applied_index={self.applied_index}, "
            f"age_seconds={self.age_seconds}, served_by={self.served_by!r}, tier={self.tier}, "
            f"ttl_seconds={'<unknown>' if is_unknown else self.ttl_seconds})"
        )


def reading_of(call: ReadCall, key: bytes) -> Reading:
    """Return the ``Reading`` of a single-key read that has completed successfully."""
    age_seconds: float | None = None
    if call.age_us is not None:
        age_seconds = (call.age_us + now_us() - call.completed_us) / _TICKS_PER_SECOND_MIN
    value = call.values[0]
    revision = None if value is None else call.revisions[0]
    return Reading(value, revision, call.applied_index, age_seconds, call.served_by, call.tier, call.ttl_ms, key)


def items_of(group: ReadGroup) -> dict[bytes, Item]:
    """Return the items that exist, from a multi-key read that has completed successfully."""
    found, age_seconds = group.found(), age_since(group.as_of_us)
    revisions = dict(zip(group.keys, group.revisions(), strict=True))
    return {key: Item(key, value, revisions[key], age_seconds) for key, value in found.items()}


def age_since(as_of_us: int) -> float | None:
    """Return an upper bound, in seconds, on the age of data that was current at ``as_of_us``.

    Returns None if nothing was read (``NEVER_US``), or if a reply had no freshness proof (``UNPROVED_US``).
    """
    return (now_us() - as_of_us) / _TICKS_PER_SECOND_MIN if UNPROVED_US < as_of_us < NEVER_US else None


def read_locally(local: LocalReplica, key: bytes, freshness: Freshness, at_us: int) -> Reading | None:
    """Read ``key`` from an in-memory replica.

    Returns None if the replica cannot serve the key with this ``freshness``, or another thread was updating the
    replica.
    """
    version = local.version
    shard = local.shard_for(key, freshness, at_us)
    if shard is None or version & 1 or local.is_closed:
        return None
    value, revision = local.store.values.get(key), shard.revisions.get(key)
    reading = Reading(value, revision, shard.index, age_since(shard.as_of_us), SERVED_LOCALLY, shard.tier, None, key)
    return reading if local.version == version else None


def direct_reading(local: LocalReplica | None, key: bytes, freshness: Freshness | None) -> Reading | None:
    """Read ``key`` from an in-memory replica without entering the driver. Returns None if the driver is needed.

    ``freshness`` is None for the replica's own policy.
    """
    if local is None:
        return None
    now = now_us()
    if freshness is None:
        return read_locally(local, key, local.options.policy, now) if 1000 * now < local.direct_until_ns else None
    return read_locally(local, key, freshness, now) if local.is_loaded and not local.is_starved(now) else None


def direct_value(local: LocalReplica | None, given: Given) -> bytes | Literal[False] | None:
    """Return the value of the key ``given`` from an in-memory replica, under the replica's own policy.

    Returns None if the key is absent, and False if the read must go through the driver. Any thread may call this.
    """
    if local is not None:
        key = encode_key(given)
        # Fetch the dictionary before checking ``direct_until_ns``, because another thread may close the replica right
        # after the check.
        values = local.store.values
        if 1000 * now_us() < local.direct_until_ns:
            value = values.get(key)
            if value is not None or local.covers(key):
                return value
    return False
