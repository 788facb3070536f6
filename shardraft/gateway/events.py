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
MORE_MEMBER: Final = b', "more": true'
"""Marks a change that is not the last of its group. Consumers ignore an unknown member, but not an unknown event."""


def encode_event(kind: str, token: str | None, data: object) -> bytes:
    # The id comes last. Some clients store an id as soon as they read it, and would skip an event that is cut after it.
    identity = "" if token is None else f"id: {token}\n"
    return f"event: {kind}\ndata: {json.dumps(data)}\n{identity}\n".encode()


def encode_key_event(key: bytes, value: bytes | None, revision: int, event_id: str) -> bytes:
    """Return a ``put`` event, or a ``delete`` event if ``value`` is None."""
    kind, member = ("delete", "") if value is None else ("put", text_member("value", value) + ", ")
    return (
        f'event: {kind}\ndata: {{{text_member("key", key)}, {member}"revision": {revision}}}\nid: {event_id}\n\n'
    ).encode()


class ChangeEvent:
    """The encoded event of a change, and the change's token, which is the event's id unless another is given."""

    __slots__ = ("_key_bytes", "data", "token")

    def __init__(self, change: Change, event_id: str | None = None) -> None:
        self.token = change.token
        self.data = encode_key_event(change.key, change.value, change.revision, event_id or self.token)
        self._key_bytes = len(change.key)

    def with_more(self) -> bytes:
        """Return ``data`` with ``MORE_MEMBER``. Watchers share the event, but their groups may end elsewhere."""
        end = self.data.rindex(b"}")  # An id has no brace.
        return self.data[:end] + MORE_MEMBER + self.data[end:]

    @property
    def memory_bytes(self) -> int:
        # The cache's key retains the watch's position, and its encoding, each about as large as the token.
        return len(self.data) + self._key_bytes + 3 * len(self.token) + _ENTRY_OVERHEAD_BYTES


class EventCache:
    """The latest events. Encoding costs more than sending, above all for the token, which has an entry per shard."""

    def __init__(self) -> None:
        self._events: OrderedDict[Hashable, ChangeEvent] = OrderedDict()
        self._bytes = 0
        self._unshared: tuple[Change, ChangeEvent] | None = None
        """The last event that only one watcher needs. That watcher asks for it again before it sends it."""

    def event_of(self, change: Change) -> ChangeEvent:
        identity = identity_of(change)
        if identity is None:
            if self._unshared is None or self._unshared[0] is not change:
                self._unshared = change, ChangeEvent(change)
            return self._unshared[1]
        event = self._events.get(identity)
        if event is None:
            event = self._events[identity] = ChangeEvent(change)
            self._bytes += event.memory_bytes
            while self._bytes > EVENT_CACHE_BYTES_MAX:
                self._bytes -= self._events.popitem(last=False)[1].memory_bytes
        return event
