"""The keys and records of a machine. tests/formats has a sample of each version."""

from __future__ import annotations

from typing import Any, Final

import attrs

from shardraft.errors import InvalidArgument
from shardraft.shards.keyspace import KeyRange
from shardraft_router.core.machines.errors import Diverged, Outdated
from shardraft_router.core.machines.values import from_json, to_json

FORMAT: Final = 1
NAME_BYTES_MAX: Final = 200
"""The longest name of a machine. Each key contains the name twice, and must fit in the key size limit."""
ENTRY_HEADER_BYTES_MAX: Final = 128
WRITER_ID_BYTES: Final = 12
CHECKED: Final = "+"
"""Ends the id of a writer that checks each call against the signature of its command.

Version 0.2.0 accepts any writer id, so it can read these entries.
"""
KEYWORDS: Final = "(**keywords)"
"""Ends the name of a command whose last argument is a dictionary of keyword arguments.

Version 0.2.0 knows no command of such a name, so it raises ``Outdated`` instead of misreading the call.
"""
CONFIRMATION: Final = 0
"""The number of an entry that only makes other copies compare checksums. Every version skips it otherwise."""
STAMP: Final = "."
"""Precedes the *stamp* that ends the key of a checkpoint: a hash of the writer's class and of its size limit.

Version 0.7.0 writes no stamps. It accepts any key, so it can read these entries.
"""
REFUSED: Final = "-refused"
"""Ends the stamp of a confirmation whose writer refuses commands, because it cannot save the state."""
LOSSY: Final = "-lossy"
"""Ends the stamp of a confirmation whose writer has quickly found that its snapshot would lose state."""


class MachineKeys:
    """The keys of one machine.

    Each key starts with the name, so that a certificate for ``NAME/`` covers it. The tag keeps all keys in one shard.
    """

    def __init__(self, name: bytes) -> None:
        if not 0 < len(name) <= NAME_BYTES_MAX or b"{" in name or b"}" in name:
            raise InvalidArgument(
                f"a machine's name must have 1 to {NAME_BYTES_MAX} bytes and no braces: {name[:40]!r}"
            )
        self.label = f"machine {name.decode(errors='replace')!r}"
        self.prefix = b"%s/.machine{%s}/" % (name, name)
        self.chunks = self.prefix + b"chunk/"
        self.head = self.prefix + b"head"
        self.log = self.prefix + b"log/"
        self.manifest = self.prefix + b"manifest"
        self.watched = KeyRange(self.log, self.manifest + b"\0")

    def chunks_at(self, position: int) -> bytes:
        return b"%s%020d-" % (self.chunks, position)

    def chunk(self, position: int, number: int) -> bytes:
        return b"%s%06d" % (self.chunks_at(position), number)


@attrs.frozen(slots=True)
class LogEntry:
    """One entry of a machine's log, with the commands of one writer. An entry without commands is a checkpoint.

    Each command is [name, call id, arguments...]. ``position``, ``repairs`` and ``checksum`` let other local copies
    detect divergence: the writer had applied the log up to ``position``, after ``repairs`` repairs, and the results up
    to there had ``checksum``.
    """

    writer: str
    number: int
    repairs: int
    position: int
    checksum: int
    commands: list[list[Any]]

    def encode(self, commands: list[str]) -> bytes:
        """Encode the entry with ``commands``, which are already JSON because each is encoded when it is submitted."""
        header = to_json([FORMAT, self.writer, self.number, self.repairs, self.position, self.checksum])
        return f"{header[:-1]},[{','.join(commands)}]]".encode()


@attrs.frozen(slots=True)
class Manifest:
    """The record that marks a key prefix as a machine, and describes the machine's latest snapshot.

    ``position`` is the revision of the last log entry that the snapshot includes; 0 if there is no snapshot. Entries up
    to revision ``trimmed`` may have been deleted. ``hashes`` has a hash of each attribute of the saved state.
    """

    creator: str
    repairs: int = 0
    position: int = 0
    trimmed: int = 0
    size: int = 0
    crc: int = 0
    version: int = 0
    hashes: dict[str, int] = attrs.field(factory=dict)

    def encode(self) -> bytes:
        return to_json([FORMAT, *attrs.astuple(self, recurse=False)]).encode()


def decode_entry(key: bytes, value: bytes) -> LogEntry:
    entry = LogEntry(*_decode(key, value, [str, int, int, int, int, list]))
    for command in entry.commands:
        match command:
            case [str(name), str() | None, *_] if not name.endswith(KEYWORDS):
                pass
            case [str(), str() | None, *_, dict()]:
                pass
            case _:
                raise _invalid(key)
    return entry


def stamp_of(key: bytes) -> str:
    """Return the stamp of a log entry, or "" if it has none."""
    return key.rpartition(b"/")[2].decode(errors="replace").partition(STAMP)[2]


def has_no_commands(entry: bytes) -> bool:
    """Returns whether an encoded entry has no commands, without decoding it."""
    return entry.endswith(b",[]]")


def decode_manifest(key: bytes, value: bytes) -> Manifest:
    return Manifest(*_decode(key, value, [str, int, int, int, int, int, int, dict]))


def _decode(key: bytes, value: bytes, types: list[type]) -> list[Any]:
    try:
        version, *fields = from_json(value.decode())
    except (ValueError, TypeError, RecursionError):
        raise _invalid(key) from None
    if isinstance(version, int) and version > FORMAT:
        raise Outdated(f"{key!r} has machine format {version}, but this client reads {FORMAT}: upgrade shardraft")
    if version != FORMAT or list(map(type, fields)) != types:
        raise _invalid(key)
    return list(fields)


def _invalid(key: bytes) -> Diverged:
    return Diverged(f"{key!r} is not a valid record of a machine: something else has written to this key")
