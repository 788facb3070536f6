"""Frames between voter hosts (``PeerFrame``), and between a parent and a child of the read tree (``LinkFrame``).

Entries are never re-encoded, and the checksum of each is verified on receipt. Terms and indexes that are out of range
are decoded like any others, because Raft rejects them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from shardraft.errors import ErrorCode, ProtocolError
from shardraft.host.messages import LinkMessage, PeerMessage
from shardraft.wire.columns import FrameForm, Kind, encode_frames, read_frame
from shardraft.wire.frequent import decode_frequent, encode_frequent
from shardraft.wire.links import LINK_KINDS
from shardraft.wire.records import PEER_KINDS
from shardraft.wire.schema import MALFORMED, open_message
from shardraft.wire.words import LibraryReader, OtherLayout, QuickReader

FRAME_BYTES_WANTED: Final = 8 << 20
"""A turn's messages for one peer are split into frames of about this size. A larger message gets its own frame."""
LINK_FRAME_BYTES_WANTED: Final = 256 << 10
"""The target frame size in the read tree.

It is small because these links may be slow, and no message of a frame can be processed until all of it has arrived.
"""

KEEPALIVE_FRAME: Final = bytes((0, 0, 0, 0, 1, 0, 0, 0)) + bytes(8)
"""An empty ``PeerFrame`` or ``LinkFrame``, which shows that its sender is alive. Every version accepts it."""

_PEER_FORM: Final = FrameForm("PeerFrame")
_LINK_FORM: Final = FrameForm("LinkFrame")
_PEER_BY_NUMBER: Final[Mapping[int, Kind]] = {kind.number: kind for kind in PEER_KINDS.values()}
_LINK_BY_NUMBER: Final[Mapping[int, Kind]] = {kind.number: kind for kind in LINK_KINDS.values()}


def encode_peer_frame(messages: tuple[PeerMessage, ...]) -> bytes:
    """Encode the messages as one frame, or as several concatenated frames if they exceed ``FRAME_BYTES_WANTED``."""
    return encode_frequent(messages) or _joined(encode_frames(_PEER_FORM, PEER_KINDS, messages, FRAME_BYTES_WANTED))


def decode_peer_frame(frame: bytes) -> tuple[PeerMessage, ...]:
    """Decode the messages of one frame, in order.

    Raises ``ProtocolError``: INVALID_ARGUMENT for a malformed frame or an entry with a wrong checksum, and
    UNIMPLEMENTED for a kind of message that this version does not know.
    """
    return decode_frequent(frame) or _decode(_PEER_FORM, _PEER_BY_NUMBER, frame)


def encode_link_frame(messages: tuple[LinkMessage, ...]) -> bytes:
    """Encode the messages as one frame, or as several concatenated frames above ``LINK_FRAME_BYTES_WANTED``."""
    return _joined(encode_frames(_LINK_FORM, LINK_KINDS, messages, LINK_FRAME_BYTES_WANTED))


def decode_link_frame(frame: bytes) -> tuple[LinkMessage, ...]:
    """Decode the messages of one frame of the read tree, in order. Raises like ``decode_peer_frame``."""
    return _decode(_LINK_FORM, _LINK_BY_NUMBER, frame)


def _joined(frames: list[bytes]) -> bytes:
    return frames[0] if len(frames) == 1 else b"".join(frames)


def _decode(form: FrameForm, kinds: Mapping[int, Kind], frame: bytes) -> tuple[Any, ...]:
    try:
        messages = _decode_quickly(form, kinds, frame)
        if messages is None:
            messages = read_frame(LibraryReader(open_message(form.schema, frame)), kinds)
        return messages
    except MALFORMED:
        raise ProtocolError(ErrorCode.INVALID_ARGUMENT, "the frame does not follow this protocol") from None


def _decode_quickly(form: FrameForm, kinds: Mapping[int, Kind], frame: bytes) -> tuple[Any, ...] | None:
    """Decode ``frame`` without the Cap'n Proto library. Returns None if its layout requires the library."""
    try:
        return read_frame(QuickReader(form.layout, frame), kinds)
    except OtherLayout:
        return None
