"""What callers give and get: writes of a batch, read policies, readings."""

from __future__ import annotations

from typing import Final, TypeAlias

import attrs

from shardraft.errors import InvalidArgument, ShardraftError
from shardraft.kv.commands import ABSENT, ANY_REVISION, DELETE, KEEP, PUT, PUT_EXPIRING, with_ttl
from shardraft.requests import Consistency
from shardraft_router.core.limits import expiring, ttl_ms_of


@attrs.frozen(slots=True)
class Put:
    """One write of a batch, as ``Router.put``. With ``keep_ttl`` the key expires when it would have, if at all."""

    key: bytes
    value: bytes
    if_revision: int | None = attrs.field(default=None, kw_only=True)
    if_absent: bool = attrs.field(default=False, kw_only=True)
    ttl_seconds: float | None = attrs.field(default=None, kw_only=True)
    keep_ttl: bool = attrs.field(default=False, kw_only=True)


@attrs.frozen(slots=True)
class Delete:
    """One delete of a batch; ``if_revision`` as with ``Router.delete``."""

    key: bytes
    if_revision: int | None = attrs.field(default=None, kw_only=True)


@attrs.frozen(slots=True)
class Keep:
    """A condition of a batch on a key that it does not write. With ``ttl_seconds`` it renews, as ``Router.keep``."""

    key: bytes
    if_revision: int | None = attrs.field(default=None, kw_only=True)
    if_absent: bool = attrs.field(default=False, kw_only=True)
    ttl_seconds: float | None = attrs.field(default=None, kw_only=True)


class UntaggedBatchWarning(UserWarning):
    """The keys of a batch share a shard only by luck."""


@attrs.frozen(slots=True)
class Linearizable:
    """Sees every write acknowledged before the call. Answered by the shard's leader."""


@attrs.frozen(slots=True)
class Stale:
    """Whatever a replica has applied. Answered by a learner if there is one, those of the highest tier first."""


@attrs.frozen(slots=True)
class Bounded:
    """At most ``age_seconds_max`` old, proved by the learner that answers. No host offers it yet."""

    age_seconds_max: float


@attrs.frozen(slots=True)
class AtLeast:
    """Not before what a causal ``token`` names. No host offers it yet."""

    token: bytes


LINEARIZABLE: Final = Linearizable()
"""The policy of a read that names none."""
ReadPolicy: TypeAlias = Linearizable | Stale | Bounded | AtLeast
_OFFERED: Final[dict[type, Consistency]] = {Linearizable: Consistency.LINEARIZABLE, Stale: Consistency.STALE}


@attrs.frozen(slots=True)
class HostUnreachable:
    """A host or learner that did not tell its status, and why."""

    endpoint: str
    error: ShardraftError


def consistency_of(policy: ReadPolicy) -> Consistency:
    """How a policy travels; InvalidArgument for one that no host offers, TypeError for what is none."""
    consistency = _OFFERED.get(type(policy))
    if consistency is not None:
        return consistency
    if isinstance(policy, Linearizable):
        return Consistency.LINEARIZABLE
    if isinstance(policy, Stale):
        return Consistency.STALE
    if isinstance(policy, Bounded | AtLeast):
        raise InvalidArgument(f"{type(policy).__name__} reads are not offered yet; use Linearizable() or Stale()")
    raise TypeError(f"a read policy is Linearizable() or Stale(), not {policy!r}")


def condition_of(if_revision: int | None, if_absent: bool) -> int:
    """A condition as it travels. ``if_revision=0`` means absent, as revision 0 does everywhere."""
    if if_revision is None:
        return ABSENT if if_absent else ANY_REVISION
    if isinstance(if_revision, bool) or not isinstance(if_revision, int):
        raise TypeError(f"if_revision must be an int, not {type(if_revision).__name__}")
    if if_absent and if_revision != ABSENT:
        raise InvalidArgument("if_absent and if_revision contradict each other")
    if not 0 <= if_revision < ANY_REVISION:
        raise InvalidArgument(f"{if_revision} is no revision")
    return if_revision


def operation_of(write: Put | Delete | Keep) -> tuple[int, bytes, bytes, int]:
    """(kind, key, value, condition) of one write of a batch."""
    if isinstance(write, Put):
        condition = condition_of(write.if_revision, write.if_absent)
        if write.ttl_seconds is None and not write.keep_ttl:
            return PUT, write.key, write.value, condition
        if write.ttl_seconds is not None and write.keep_ttl:
            raise InvalidArgument("ttl_seconds and keep_ttl contradict each other")
        ttl_ms = 0 if write.keep_ttl else ttl_ms_of(write.ttl_seconds)
        return PUT_EXPIRING, write.key, expiring(write.value, ttl_ms), condition
    if isinstance(write, Keep):
        condition = condition_of(write.if_revision, write.if_absent)
        if write.ttl_seconds is None and condition == ANY_REVISION:
            raise InvalidArgument("a Keep needs if_revision, if_absent or ttl_seconds")
        if write.ttl_seconds is not None and condition == ABSENT:
            raise InvalidArgument("a key that is absent cannot be renewed")
        return KEEP, write.key, b"" if write.ttl_seconds is None else with_ttl(ttl_ms_of(write.ttl_seconds)), condition
    if isinstance(write, Delete):
        return DELETE, write.key, b"", condition_of(write.if_revision, False)
    raise TypeError(f"a batch holds Put and Delete, and Keep for conditions, not {type(write).__name__}")
