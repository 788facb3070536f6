"""The operator's part of the ranking of hosts as leaders (docs/protocol/raft.md, "Handing over leadership")."""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.types import HostId


@attrs.frozen(slots=True)
class HostPreferences:
    """What the shard map says about who should lead. Heartbeat replies supply the rest of a host's ``Fitness``."""

    leaving: frozenset[HostId]
    """The hosts that are draining or in maintenance."""
    priorities: dict[HostId, int]
    priority_default: int

    def priority_of(self, host: HostId) -> int:
        return self.priorities.get(host, self.priority_default)


NO_PREFERENCES: Final = HostPreferences(frozenset(), {}, 0)
