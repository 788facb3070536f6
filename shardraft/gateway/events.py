"""Encodes server-sent events, and shares the event of a change among its watchers."""

from __future__ import annotations

import json
from collections import OrderedDict
from collections.abc import Hashable
from typing import Final

from shardraft.gateway.json_fields import text_member
from shardraft_router import Change
from shardraft_router.watch import identity_of

EVENT_CACHE_BYTES_MAX: Final = 8 << 20
"""The memory for recently encoded changes. A watcher that is further behind the others encodes its changes again."""
_ENTRY_OVERHEAD_BYTES: Final = 1024


def encode_event(kind: str, token: str | None, data: object) -> bytes:
    return _frame(kind, token, json.dumps(data))


def _frame(kind: str, token: str | None, data: str) -> bytes:
    identity = "" if token is None else f"id: {token}\n"
    return f"event: {kind}\n{identity}data: {data}\n\n".encode()


class ChangeEvent:
    """The encoded event of a change, and the token in it."""

    __slots__ = ("data", "memory_bytes", "token")

    def __init__(self, change: Change) -> None:
        self.token = change.token
        value = "" if change.value is None else f", {text_member('value', change.value)}"
        fields = f'{{{text_member("key", change.key)}{value}, "revision": {change.revision}}}'
        self.data = _frame("delete" if change.value is None else "put", self.token, fields)
        # The cache's key retains the watch's position, which is about as large as the token.
        self.memory_bytes = len(self.data) + len(change.key) + 2 * len(self.token) + _ENTRY_OVERHEAD_BYTES


class EventCache:
    """The latest events. Encoding costs more than sending, above all for the token, which has an entry per shard."""

    def __init__(self) -> None:
        self._events: OrderedDict[Hashable, ChangeEvent] = OrderedDict()
        self._bytes = 0

    def event_of(self, change: Change) -> ChangeEvent:
        identity = identity_of(change)
        event = self._events.get(identity)
        if event is None:
            event = self._events[identity] = ChangeEvent(change)
            self._bytes += event.memory_bytes
            while self._bytes > EVENT_CACHE_BYTES_MAX:
                self._bytes -= self._events.popitem(last=False)[1].memory_bytes
        return event
