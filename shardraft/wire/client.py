"""The entry point for encoding and decoding the messages between a client and a host.

This module imports neither trio nor lmdb, so that a router needs only pycapnp.
"""

from __future__ import annotations

from shardraft.requests import ClientRequest
from shardraft.wire.batch import CapnpBatchCodec
from shardraft.wire.errors import refusal_of
from shardraft.wire.replies import decode_reply, encode_reply
from shardraft.wire.requests import add_request, decode_request, encode_request

__all__ = [
    "CapnpBatchCodec",
    "add_request",
    "decode_reply",
    "decode_request",
    "encode_reply",
    "encode_request",
    "encode_requests",
    "refusal_of",
]


def encode_requests(requests: list[tuple[str, ClientRequest]]) -> list[tuple[str, bytes]]:
    """Encode (endpoint, request) pairs into one byte string per endpoint, preserving the order of its requests."""
    pieces: dict[str, list[bytes]] = {}
    for endpoint, request in requests:
        add_request(pieces.setdefault(endpoint, []), request)
    return [(endpoint, b"".join(parts)) for endpoint, parts in pieces.items()]
