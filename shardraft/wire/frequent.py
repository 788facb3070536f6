"""A hand-written codec for the usual frame between voter hosts: a few messages of replication, reads or transactions.

The general codec (``wire.columns``) has a fixed cost for each kind of message in a frame, and a typical frame has about
one message of each kind. This module produces the same bytes without that cost, and tests compare them. Both functions
return None for any frame that they do not handle, and the caller falls back to the general codec, which alone decides
what is malformed.
"""

from __future__ import annotations

import struct
from typing import Any, Final

from shardraft.host.messages import Ask, PeerMessage, Proof, TransactionMessage
from shardraft.octets.functions import pack_columns, take_columns
from shardraft.raft.entry import Entry, EntryError, decode_entry
from shardraft.raft.messages import AppendEntries, AppendEntriesReply, CommitAdvance, Heartbeat, HeartbeatReply
from shardraft.wire.columns import FrameForm
from shardraft.wire.records import (
    FEEDS_BIT,
    FLAG_BIT,
    PEER_KINDS,
    heartbeat_reply_of,
    pack_append,
    pack_append_reply,
    pack_ask,
    pack_commit_advance,
    pack_heartbeat,
    pack_heartbeat_reply,
    pack_proof,
    pack_transaction,
)

FREQUENT_MESSAGES_MAX: Final = 16
"""The general codec handles frames with more messages, because its cost per message is lower."""
FREQUENT_PAYLOAD_BYTES_MAX: Final = 1 << 20
"""The general codec encodes messages whose payloads exceed this size, because they may need several frames."""

_LAYOUT: Final = FrameForm("PeerFrame").layout
_POINTER_KINDS: Final = _LAYOUT.kinds

_ONE: Final = struct.Struct("<IIIIQQ")
_TWO: Final = struct.Struct("<IIIIQQQ")
_THREE: Final = struct.Struct("<IIIIQQQQ")
_TRANSACTION: Final = struct.Struct("<IIII")
_ASK: Final = struct.Struct("<IIQQ")
_PROOF: Final = struct.Struct("<IIQQQ")


class _Column:
    """The column of one kind of message in a ``PeerFrame``."""

    def __init__(self, message_class: type, record: struct.Struct) -> None:
        kind = PEER_KINDS[message_class]
        self.number = kind.number
        self.number_byte = bytes([kind.number])
        self.pointer = _LAYOUT.pointer_indexes[kind.column]
        self.record_bytes = record.size


_APPENDS: Final = _Column(AppendEntries, _THREE)
_APPEND_REPLIES: Final = _Column(AppendEntriesReply, _THREE)
_COMMIT_ADVANCES: Final = _Column(CommitAdvance, _ONE)
_HEARTBEATS: Final = _Column(Heartbeat, _TWO)
_HEARTBEAT_REPLIES: Final = _Column(HeartbeatReply, _ONE)
_TRANSACTIONS: Final = _Column(TransactionMessage, _TRANSACTION)
_ASKS: Final = _Column(Ask, _ASK)
_PROOFS: Final = _Column(Proof, _PROOF)
_RAFT_COLUMNS: Final = [_APPENDS, _APPEND_REPLIES, _COMMIT_ADVANCES, _HEARTBEATS, _HEARTBEAT_REPLIES]
_COLUMNS: Final = {column.number: column for column in [*_RAFT_COLUMNS, _TRANSACTIONS, _ASKS, _PROOFS]}
_KINDS_POINTER: Final = _LAYOUT.pointer_indexes["kinds"]
_ENTRIES_POINTER: Final = _LAYOUT.pointer_indexes["entries"]
_TRANSACTION_DATA_POINTER: Final = _LAYOUT.pointer_indexes["transactionData"]


def encode_frequent(messages: tuple[PeerMessage, ...]) -> bytes | None:
    """Encode the messages as one frame. Returns None if they are too many or too large, or one is of another kind."""
    if not 0 < len(messages) <= FREQUENT_MESSAGES_MAX:
        return None
    kinds = b""
    fields: dict[int, Any] = {_KINDS_POINTER: kinds}
    entries: list[bytes] = []
    items: list[bytes] = []
    payload_bytes = 0
    for message in messages:
        if isinstance(message, AppendEntries):
            column, record = _APPENDS, pack_append(message)
            for entry in message.entries:
                entries.append(entry.encoded)
                payload_bytes += len(entry.encoded)
        elif isinstance(message, AppendEntriesReply):
            column, record = _APPEND_REPLIES, pack_append_reply(message)
        elif isinstance(message, CommitAdvance):
            column, record = _COMMIT_ADVANCES, pack_commit_advance(message)
        elif isinstance(message, Heartbeat):
            column, record = _HEARTBEATS, pack_heartbeat(message)
        elif isinstance(message, HeartbeatReply):
            column, record = _HEARTBEAT_REPLIES, pack_heartbeat_reply(message)
        elif isinstance(message, TransactionMessage):
            column, record = _TRANSACTIONS, pack_transaction(message)
            items.append(message.payload)
            payload_bytes += len(message.payload)
        elif isinstance(message, Ask):
            column, record = _ASKS, pack_ask(message)
        elif isinstance(message, Proof):
            column, record = _PROOFS, pack_proof(message)
        else:
            return None
        kinds += column.number_byte
        earlier: bytes = fields.get(column.pointer, b"")
        fields[column.pointer] = earlier + record
        if column is _APPENDS:
            fields[_ENTRIES_POINTER] = entries
        elif column is _TRANSACTIONS:
            fields[_TRANSACTION_DATA_POINTER] = items
    if payload_bytes > FREQUENT_PAYLOAD_BYTES_MAX:
        return None
    fields[_KINDS_POINTER] = kinds
    return pack_columns(len(_POINTER_KINDS), fields)


def decode_frequent(frame: bytes) -> tuple[PeerMessage, ...] | None:
    """Decode one frame. Returns None if it is malformed, has too many messages, or has one of another kind."""
    fields = take_columns(frame, _POINTER_KINDS)
    if fields is None:
        return None
    kinds: bytes = fields[_KINDS_POINTER]
    if len(kinds) > FREQUENT_MESSAGES_MAX:
        return None
    entries, items = _Payloads(fields[_ENTRIES_POINTER]), _Payloads(fields[_TRANSACTION_DATA_POINTER])
    messages: list[PeerMessage] = []
    for position in range(len(kinds)):
        column = _COLUMNS.get(kinds[position])
        if column is None:
            return None
        records: bytes = fields[column.pointer]
        if len(records) != _count(kinds, column.number, len(kinds)) * column.record_bytes:
            return None
        offset = _count(kinds, column.number, position) * column.record_bytes
        try:
            messages.append(_decode_message(column, records, offset, entries, items))
        except (EntryError, IndexError, OverflowError):
            return None
    return tuple(messages) if entries.are_all_taken and items.are_all_taken else None


def _count(kinds: bytes, number: int, end: int) -> int:
    """Return ``kinds.count(number, 0, end)``. For a few bytes, a compiled loop is cheaper than that call."""
    count = 0
    for position in range(end):
        if kinds[position] == number:
            count += 1
    return count


class _Payloads:
    """The payloads of one kind of message. The messages take them in order."""

    def __init__(self, payloads: list[bytes]) -> None:
        self._payloads = payloads
        self._taken = 0

    def take(self) -> bytes:
        """Return the next payload. Raises ``IndexError`` if there is none."""
        self._taken += 1
        return self._payloads[self._taken - 1]

    @property
    def are_all_taken(self) -> bool:
        return self._taken == len(self._payloads)


def _decode_message(column: _Column, records: bytes, offset: int, entries: _Payloads, items: _Payloads) -> PeerMessage:
    # With this annotation, mypyc uses the value as a native integer instead of calling into Python.
    word: int
    if column is _APPENDS:
        shard, sender, target, word, term, prev_index, prev_term, commit_index = _THREE.unpack_from(records, offset)
        group: list[Entry] = []
        while len(group) < word:
            group.append(decode_entry(entries.take(), shard))
        return AppendEntries(shard, term, sender, target, prev_index, prev_term, commit_index, tuple(group))
    if column is _APPEND_REPLIES:
        shard, sender, target, word, term, match, conflict_index, conflict_term = _THREE.unpack_from(records, offset)
        success, feeds = word & FLAG_BIT != 0, word & FEEDS_BIT != 0
        return AppendEntriesReply(shard, term, sender, target, success, match, conflict_index, conflict_term, feeds)
    if column is _COMMIT_ADVANCES:
        shard, sender, target, word, term, commit_index = _ONE.unpack_from(records, offset)
        return CommitAdvance(shard, term, sender, target, commit_index)
    if column is _HEARTBEATS:
        shard, sender, target, word, term, commit_index, number = _TWO.unpack_from(records, offset)
        return Heartbeat(shard, term, sender, target, commit_index, number)
    if column is _HEARTBEAT_REPLIES:
        shard, sender, target, word, term, number = _ONE.unpack_from(records, offset)
        return heartbeat_reply_of(shard, term, sender, target, number, word)
    if column is _ASKS:
        shard, term, number, age_us_max = _ASK.unpack_from(records, offset)
        return Ask(shard, number, age_us_max, term)
    if column is _PROOFS:
        shard, word, number, index, age_us = _PROOF.unpack_from(records, offset)
        return Proof(shard, number, index, age_us)
    shard, from_shard, from_host, hops = _TRANSACTION.unpack_from(records, offset)
    return TransactionMessage(shard, from_shard, from_host, hops, items.take())
