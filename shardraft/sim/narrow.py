"""Narrow links: so many bytes pass a second, the rest waits its turn, and parts of what takes long are heard."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, TypeAlias

import attrs

from shardraft.raft.entry import Entry
from shardraft.requests import ReadReply, ReadRequest, ScanReply, WriteRequest
from shardraft.sim.clock import Agenda

_PART_US: Final = 50_000
"""A receiver tells no more often that it hears parts of a long message."""
_HEADER_BYTES: Final = 40

_Direction: TypeAlias = tuple[int, int]

_REST_BYTES: Final = 64
"""About what a message has besides what it carries."""


def size_of(message: object) -> int:
    """About how many bytes a message of a client, or what a host sends it at once, has."""
    if isinstance(message, list | tuple):
        return sum([size_of(each) for each in message])
    size = _REST_BYTES
    if isinstance(message, WriteRequest):
        size += len(message.payload)
    elif isinstance(message, ReadRequest):
        size += sum([len(key) for key in message.keys])
    elif isinstance(message, ReadReply | ScanReply):
        size += sum([len(value) for value in message.values if value is not None])
    return size


def bytes_of(message: object) -> int:
    """About how long a message between hosts, or a frame of them, is on the wire."""
    if isinstance(message, tuple):
        return _HEADER_BYTES + sum([bytes_of(each) for each in message])
    entries: tuple[Entry, ...] = getattr(message, "entries", ())
    data: bytes = getattr(message, "data", b"")
    return _HEADER_BYTES + len(data) + sum([len(entry.encoded) for entry in entries])


@attrs.frozen(slots=True, eq=False)
class _Parcel:
    size_bytes: int
    hear: Callable[[], None]
    leave: Callable[[], object]


class NarrowLinks:
    """What is sent in each narrow direction, in order. ``rate_of`` tells its bytes per second, 0 without a limit."""

    def __init__(self, agenda: Agenda, rate_of: Callable[[_Direction], int]) -> None:
        self._agenda = agenda
        self._rate_of = rate_of
        self._waiting: dict[_Direction, deque[_Parcel]] = {}
        """The first of each is under way."""

    def holds_up(self, direction: _Direction) -> bool:
        """Whether what is sent there has to wait for its turn."""
        return direction in self._waiting or self._rate_of(direction) > 0

    def send(
        self, direction: _Direction, message: object, hear: Callable[[], None], leave: Callable[[], object]
    ) -> None:
        """Let ``leave`` happen once the message has passed, and ``hear`` with each part of it."""
        waiting = self._waiting.setdefault(direction, deque())
        waiting.append(_Parcel(bytes_of(message), hear, leave))
        if len(waiting) == 1:
            self._begin(direction)

    def _begin(self, direction: _Direction) -> None:
        """The next one passes, at the speed of this moment."""
        parcel, rate = self._waiting[direction][0], self._rate_of(direction)
        takes_us = parcel.size_bytes * 1_000_000 // rate if rate else 0
        for part_us in range(_PART_US, takes_us, _PART_US):
            self._agenda.after(part_us, parcel.hear)
        self._agenda.after(takes_us, self._end, direction)

    def _end(self, direction: _Direction) -> None:
        waiting = self._waiting[direction]
        waiting.popleft().leave()
        if waiting:
            self._begin(direction)
        else:
            del self._waiting[direction]
