"""Slow lines: a message takes as long to pass as it is large, and those after it wait."""

from __future__ import annotations

from typing import Final

from shardraft.requests import ReadReply, ReadRequest, ScanReply, WriteRequest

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
