"""The settings that decide the outcomes of entries, as replicated state (docs/protocol/writes.md, "Sessions")."""

from __future__ import annotations

import struct
from typing import Final

import attrs

from shardraft.config import Limits
from shardraft.types import INTEGER_MAX

_ENCODED: Final = struct.Struct("<QQQ")


@attrs.frozen(slots=True)
class SessionLimits:
    """The values of the ``Limits`` with the same names."""

    sessions_max: int
    session_idle_ms_min: int
    session_window_max: int

    def applied_to(self, limits: Limits) -> Limits:
        return attrs.evolve(limits, **attrs.asdict(self))


def session_limits_of(limits: Limits) -> SessionLimits:
    return SessionLimits(limits.sessions_max, limits.session_idle_ms_min, limits.session_window_max)


def encode_session_limits(limits: SessionLimits) -> bytes:
    """Return the payload of a ``SESSION_LIMITS`` entry, which is also the stored form."""
    # Settings have no upper bound, and no shard can reach this one.
    return _ENCODED.pack(*[min(value, INTEGER_MAX) for value in attrs.astuple(limits)])


def decode_session_limits(encoded: bytes) -> SessionLimits:
    return SessionLimits(*_ENCODED.unpack(encoded))
