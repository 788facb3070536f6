"""Detects learner processes that share an id (docs/protocol/tree.md, "Duplicate ids").

A new link replaces the link with the same id, as a restart requires. But after a restart the replaced process never
returns, whereas two running processes keep replacing each other.
"""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.types import HostId

RETURNS_MIN: Final = 2
"""How often a replaced process must return. A delayed hello of a process that has ended explains one return."""
CONFLICT_US: Final = 15_000_000
"""How long a conflict is reported after its last evidence."""
NOTICE_US: Final = 60_000_000
"""The shortest interval between two notices of a conflict to one process.

A notice is a refused hello, so that the learner logs the reason.
"""
PROCESSES_MAX: Final = 1024
"""The number of processes that are remembered. The one that has not connected for the longest is forgotten first."""


@attrs.define(slots=True, eq=False)
class _Process:
    host: HostId
    endpoint: str
    returns: int = 0
    other_endpoint: str = ""
    conflict_until_us: int = 0
    notice_due_us: int = 0


class IdConflicts:
    """The learner processes that have recently connected to the process ``host`` at ``endpoint``."""

    def __init__(self, host: HostId, endpoint: str) -> None:
        self._own = _Process(host, endpoint)
        self._processes: dict[tuple[HostId, int], _Process] = {}
        """By id and boot nonce, in the order of their latest connections."""

    def connected(self, host: HostId, boot_nonce: int, endpoint: str, now_us: int) -> bool:
        """Record a connection of another process. Returns whether to notify that process of a conflict now."""
        same_id = [each for each in (*self._processes.values(), self._own) if each.host == host]
        known = self._processes.pop((host, boot_nonce), None)
        process = self._processes[host, boot_nonce] = known or _Process(host, endpoint)
        if len(self._processes) > PROCESSES_MAX:
            del self._processes[next(iter(self._processes))]
        if known is None or same_id[-1] is process:
            return False
        process.returns += 1
        if process.returns < RETURNS_MIN:
            return False
        process.other_endpoint, process.conflict_until_us = same_id[-1].endpoint, now_us + CONFLICT_US
        if now_us < process.notice_due_us:
            return False
        process.notice_due_us = now_us + NOTICE_US
        return True

    def current(self, now_us: int) -> dict[HostId, tuple[str, ...]]:
        """Return each id that is in conflict, with the addresses that its processes advertise."""
        found: dict[HostId, set[str]] = {}
        for process in self._processes.values():
            if now_us < process.conflict_until_us:
                found.setdefault(process.host, set()).update([process.endpoint, process.other_endpoint])
        return {host: tuple(sorted(found[host] - {""})) for host in sorted(found)}
