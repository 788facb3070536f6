"""Merges the recent events of all hosts and learners into one list."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import attrs

from shardraft.requests.admin import RecentEvent, StatusReply
from shardraft.shards.parts import learner_id
from shardraft.types import HostId

EVENTS_MAX: Final = 100
SAME_EVENT_SECONDS: Final = 5.0
"""Equal events of different hosts within this time are listed once. Every peer of a host reports its disconnection."""


@attrs.frozen(slots=True)
class _Entry:
    """An event at the gateway's time ``at``. ``is_reported`` is false once its host has restarted."""

    at: float
    host: HostId
    kind: str
    text: str
    is_reported: bool = True


class EventList:
    """The latest ``EVENTS_MAX`` events of the cluster.

    A process forgets its events when it stops, which is when an operator wants them most. So the list keeps the events
    of processes that have stopped or restarted since a survey saw them.
    """

    def __init__(self) -> None:
        self._entries: list[_Entry] = []
        """Newest first."""
        self._seen_at: dict[HostId, float] = {}
        """When each host that has an entry last answered."""

    def update(self, replies: Sequence[StatusReply], now: float) -> None:
        started_at = {reply.host: now - reply.uptime_ms / 1000 for reply in replies}
        entries = []
        for entry in self._entries:
            if entry.host not in started_at or not entry.is_reported:
                entries.append(entry)
            elif started_at[entry.host] > self._seen_at[entry.host]:
                entries.append(attrs.evolve(entry, is_reported=False))
        for reply in replies:
            events = reversed(reply.events)
            entries += [_Entry(now - each.age_ms / 1000, reply.host, each.kind, _text(each, reply)) for each in events]
        self._entries = _without_duplicates(sorted(entries, key=lambda entry: -entry.at))[:EVENTS_MAX]
        self._seen_at = {
            entry.host: now if entry.host in started_at else self._seen_at[entry.host] for entry in self._entries
        }

    def as_value(self, now: float) -> list[dict[str, Any]]:
        """Return the events as JSON, newest first."""
        return [{"kind": each.kind, "text": each.text, "age_seconds": now - each.at} for each in self._entries]


def _text(event: RecentEvent, reply: StatusReply) -> str:
    """Return the text of ``event``. A part calls itself a learner, but the page shows only whole learners."""
    if not reply.parts:
        return event.text
    name = f"part {reply.host} of learner {learner_id(reply.host, reply.parts)}"
    return event.text.replace(f"learner {reply.host} ", f"{name} ", 1)


def _without_duplicates(entries: list[_Entry]) -> list[_Entry]:
    kept = []
    newer: dict[str, _Entry] = {}
    for entry in entries:
        same = newer.get(entry.text)
        if same is None or same.host == entry.host or same.at - entry.at > SAME_EVENT_SECONDS:
            newer[entry.text] = entry
            kept.append(entry)
    return kept
