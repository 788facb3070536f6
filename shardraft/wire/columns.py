"""Encodes many messages into one frame, with one column per kind of message (``schema/peer.capnp``).

A column is one field of a Cap'n Proto struct, however many messages it holds. So a frame for 64 shards costs little
more than a frame for a single shard.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

import attrs

from shardraft.errors import ErrorCode, ProtocolError
from shardraft.raft.entry import Entry, EntryError, decode_entry
from shardraft.types import ShardId
from shardraft.wire.schema import load
from shardraft.wire.words import LibraryWriter, QuickWriter, layout_of

MESSAGES_MAX: Final = 65_536
"""The maximum number of messages in one frame.

A sender starts a new frame at this limit, and a receiver rejects a frame that exceeds it.
"""
_FIXED_BYTES: Final = 512
_RECORD_BYTES_MAX: Final = 80
"""An upper bound on the size of any record, including its byte in the frame's ``kinds``."""


@attrs.frozen(slots=True)
class Kind:
    """Describes how one kind of message is encoded in a frame.

    ``number`` is the kind's byte in the frame's ``kinds`` field, and ``column`` is the field that holds its messages.
    """

    number: int
    column: str

    @property
    def bytes_only(self) -> bool:
        """Whether the kind's columns are all byte strings, and so can be encoded without the Cap'n Proto library."""
        raise NotImplementedError

    def payloads_of(self, message: Any) -> Sequence[bytes]:
        """Return the variable-length parts of ``message``, such as entries, which are stored outside its record."""
        return ()

    def bytes_of(self, message: Any, payloads: Sequence[bytes]) -> int:
        """Return an upper bound on the bytes that ``message`` adds to a frame."""
        raise NotImplementedError

    def write(self, frame: Any, messages: list[Any], payloads: list[bytes]) -> None:
        """Write ``messages`` into this kind's columns of ``frame``, which is a writer from ``wire.words``.

        ``payloads`` are the payloads of all ``messages``, in order.
        """
        raise NotImplementedError

    def read(self, frame: Any, count: int) -> Sequence[Any]:
        """Decode the ``count`` messages of this kind from ``frame``, which is a reader from ``wire.words``.

        Raises ``ProtocolError``, one of ``schema.MALFORMED``, or the reader's ``OtherLayout``.
        """
        raise NotImplementedError


class FrameForm:
    """The schema and pointer layout of a frame struct in ``schema/peer.capnp``: ``PeerFrame`` or ``LinkFrame``."""

    def __init__(self, name: str) -> None:
        self.schema = getattr(load("peer"), name)
        self.layout = layout_of(self.schema)

    def writer(self, size: int, bytes_only: bool) -> QuickWriter | LibraryWriter:
        """Return a writer for a frame of about ``size`` bytes. The fast writer is used if ``bytes_only`` is set."""
        return QuickWriter(self.layout) if bytes_only else LibraryWriter(self.schema.new_message(size // 8))


@attrs.frozen(slots=True)
class Payloads:
    """Describes the ``List(Data)`` field that holds the variable-length parts of a column of records."""

    name: str
    """The name of the field, which has the payloads of all messages of the kind, in order."""
    of: Callable[[Any], Sequence[bytes]]
    """Returns the payloads of one message."""
    count: Callable[[list[tuple[Any, ...]]], int] = len
    """Returns the number of payloads that the unpacked records require. The default is one per record."""


@attrs.frozen(slots=True)
class RecordKind(Kind):
    """A kind whose messages are fixed-width records in a ``Data`` column."""

    record: struct.Struct
    pack: Callable[[Any], bytes]
    """Encodes the record of one message."""
    unpack: Callable[[list[tuple[Any, ...]], list[bytes]], Sequence[Any]]
    """Builds all messages from the unpacked records and their payloads, whose number has already been checked."""
    payloads: Payloads | None = None

    @property
    def bytes_only(self) -> bool:
        return True

    def payloads_of(self, message: Any) -> Sequence[bytes]:
        return () if self.payloads is None else self.payloads.of(message)

    def bytes_of(self, message: Any, payloads: Sequence[bytes]) -> int:
        size = _RECORD_BYTES_MAX
        for payload in payloads:
            size += len(payload) + 16
        return size

    def write(self, frame: Any, messages: list[Any], payloads: list[bytes]) -> None:
        frame.put_data(self.column, b"".join([self.pack(message) for message in messages]))
        if self.payloads is not None:
            frame.put_items(self.payloads.name, payloads)

    def read(self, frame: Any, count: int) -> Sequence[Any]:
        rows = list(self.record.iter_unpack(frame.data(self.column)))
        if len(rows) != count:
            raise ValueError("another number of records than the kinds say")
        return self.unpack(rows, [] if self.payloads is None else self._payloads_in(rows, frame, self.payloads))

    def _payloads_in(self, rows: list[tuple[Any, ...]], frame: Any, payloads: Payloads) -> list[bytes]:
        count = payloads.count(rows)
        items: list[bytes] = frame.items(payloads.name, count)
        if len(items) != count:
            raise ValueError("fewer payloads than the records say")
        return items


@attrs.frozen(slots=True)
class StructKind(Kind):
    """A kind whose messages are Cap'n Proto structs in a list. Used for rare messages that contain text or lists."""

    write_one: Callable[[Any, Any], None]
    read_one: Callable[[Any], Any]
    size_of: Callable[[Any], int]

    @property
    def bytes_only(self) -> bool:
        return False

    def bytes_of(self, message: Any, payloads: Sequence[bytes]) -> int:
        return self.size_of(message)

    def write(self, frame: Any, messages: list[Any], payloads: list[bytes]) -> None:
        for builder, message in zip(frame.structs(self.column, len(messages)), messages, strict=True):
            self.write_one(builder, message)

    def read(self, frame: Any, count: int) -> Sequence[Any]:
        readers = frame.structs(self.column)
        if len(readers) != count:
            raise ValueError("another number of structs than the kinds say")
        return [self.read_one(reader) for reader in readers]


def read_entries(encoded: list[bytes], counts: Sequence[tuple[ShardId, int]]) -> list[tuple[Entry, ...]]:
    """Decode ``encoded`` into one tuple of entries for each (shard, count) in ``counts``.

    Raises ``ProtocolError`` if an entry is invalid, for example because its checksum is wrong.
    """
    each = iter(encoded)
    try:
        return [tuple([decode_entry(next(each), shard) for _ in range(count)]) for shard, count in counts]
    except EntryError as error:
        raise ProtocolError(ErrorCode.INVALID_ARGUMENT, f"the frame holds a bad entry: {error}") from None


class _Column:
    """The messages of one kind, and their payloads, in a frame that is being built."""

    def __init__(self, kind: Kind) -> None:
        self.kind = kind
        self.messages: list[Any] = []
        self.payloads: list[bytes] = []


class FrameContents:
    """Collects the messages for one frame. Columns are written in the order in which their kinds first occurred."""

    def __init__(self) -> None:
        self.size_bytes = _FIXED_BYTES
        self.kinds: list[int] = []
        self.bytes_only = True
        self._columns: dict[int, _Column] = {}
        self._last: _Column | None = None
        """The column of the previous message. It is cached because the next message usually has the same kind."""

    def add(self, kind: Kind, message: Any, payloads: Sequence[bytes], size_bytes: int) -> None:
        column = self._last
        if column is None or column.kind is not kind:
            column = self._last = self._column_of(kind)
        column.messages.append(message)
        if payloads:
            column.payloads.extend(payloads)
        self.kinds.append(kind.number)
        self.size_bytes += size_bytes

    def _column_of(self, kind: Kind) -> _Column:
        column = self._columns.get(kind.number)
        if column is None:
            column = self._columns[kind.number] = _Column(kind)
            self.bytes_only = self.bytes_only and kind.bytes_only
        return column

    def fill(self, frame: QuickWriter | LibraryWriter) -> bytes:
        """Write all messages into the empty ``frame``, and return the framed bytes."""
        frame.put_data("kinds", bytes(self.kinds))
        for column in self._columns.values():
            column.kind.write(frame, column.messages, column.payloads)
        return frame.framed()


def encode_frames(
    form: FrameForm, kinds: Mapping[type, Kind], messages: Iterable[Any], frame_bytes_max: int
) -> list[bytes]:
    """Encode the messages, in order, into as few frames as ``frame_bytes_max`` allows.

    A message above that size gets a frame of its own.
    """
    frames: list[bytes] = []
    contents = FrameContents()
    for message in messages:
        kind = kinds[type(message)]
        payloads = kind.payloads_of(message)
        size_bytes = kind.bytes_of(message, payloads)
        count = len(contents.kinds)
        if count and (contents.size_bytes + size_bytes > frame_bytes_max or count == MESSAGES_MAX):
            frames.append(_encode_frame(form, contents))
            contents = FrameContents()
        contents.add(kind, message, payloads, size_bytes)
    if contents.kinds:
        frames.append(_encode_frame(form, contents))
    return frames


def _encode_frame(form: FrameForm, contents: FrameContents) -> bytes:
    return contents.fill(form.writer(contents.size_bytes, contents.bytes_only))


def read_frame(frame: Any, kinds: Mapping[int, Kind]) -> tuple[Any, ...]:
    """Decode the messages of ``frame``, a reader from ``wire.words``, in order. Raises like ``Kind.read``."""
    numbers: bytes = frame.data("kinds")
    if len(numbers) > MESSAGES_MAX:
        raise ProtocolError(ErrorCode.TOO_LARGE, f"more than {MESSAGES_MAX} messages in one frame")
    columns = {}
    for number in sorted(set(numbers)):
        kind = kinds.get(number)
        if kind is None:
            raise ProtocolError(ErrorCode.UNIMPLEMENTED, f"the frame holds a message of unknown kind {number}")
        columns[number] = iter(kind.read(frame, numbers.count(number)))
    if len(columns) == 1:
        return tuple(columns[numbers[0]])
    return tuple([next(columns[number]) for number in numbers])
