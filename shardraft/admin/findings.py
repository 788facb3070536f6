"""The findings of ``health``. Each code needs an entry in docs/monitoring.md, and a drill (tests/drills/drill.py)."""

from __future__ import annotations

from typing import Literal, TypeAlias

import attrs

from shardraft.types import HostId, ShardId

Severity: TypeAlias = Literal["unavailable", "degraded", "warning"]


@attrs.frozen(slots=True)
class Finding:
    """One problem. ``code`` is stable and meant for programs; ``reason`` and ``remedy`` are for people."""

    severity: Severity
    code: str
    reason: str
    remedy: str
    hosts: tuple[HostId, ...] = ()
    shards: tuple[ShardId, ...] = ()
    domain: str = ""
    """The failure domain of ``hosts`` in ``host-unreachable`` and the ``-majority`` findings; otherwise empty."""
