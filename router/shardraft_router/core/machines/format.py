"""The keys and records of a machine. tests/formats has a sample of each version."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

import attrs

from shardraft.errors import InvalidArgument
from shardraft.shards.internal_keys import MACHINE_HEAD, MACHINE_MANIFEST, MACHINE_NAME_BYTES_MAX, machine_prefix
from shardraft.shards.keyspace import KeyRange
from shardraft_router.core.machines.errors import Diverged, Outdated
from shardraft_router.core.machines.values import from_json, to_json

FORMAT: Final = 1
ENTRY_HEADER_BYTES_MAX: Final = 128
WRITER_ID_BYTES: Final = 12
CHECKED: Final = "+"
"""Ends the id of a writer that checks each call against the signature of its command.

Stored entries of version 0.2.0 lack it.
"""
WANTS_TRIALS: Final = "!"
"""Ends the creator of a machine whose commands are tried before they are sent; see ``trials``.

Machines that version 0.11.0 or an earlier one has created lack it, so that an upgrade stops none of them.
"""
INITIAL_POSITION: Final = 1
"""The position of the snapshot that is stored when a machine is created. Every log entry has a higher revision."""
KEYWORDS: Final = "(**keywords)"
"""Ends the name of a command whose last argument is a dictionary of keyword arguments."""
CONFIRMATION: Final = 0
"""The number of an entry that is no checkpoint, although it has no commands. Only its checksum and stamp count."""
STAMP: Final = "."
"""Precedes the *stamp* that ends the key of a checkpoint: a hash of the writer's class and of its size limit.

Stored entries of version 0.7.0 and earlier have none.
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
        if not 0 < len(name) <= MACHINE_NAME_BYTES_MAX or b"{" in name or b"}" in name:
            raise InvalidArgument(
                f"a machine's name must have 1 to {MACHINE_NAME_BYTES_MAX} bytes and no braces: {name[:40]!r}"
            )
        self.label = f"machine {name.decode(errors='replace')!r}"
        self.prefix = machine_prefix(name)
        self.chunks = self.prefix + b"chunk/"
        self.head = self.prefix + MACHINE_HEAD
        self.log = self.prefix + b"log/"
        self.manifest = self.prefix + MACHINE_MANIFEST
        self.watched = KeyRange(self.log, self.manifest + b"\0")

    def snapshot_at(self, position: int) -> bytes:
        """Return the prefix of all keys of a snapshot."""
        return b"%s%020d" % (self.chunks, position)

    def chunks_at(self, position: int) -> bytes:
        return self.snapshot_at(position) + b"-"

    def names_at(self, position: int) -> bytes:
        """Return the prefix of the chunks with the result of ``encode_names``.

        The names are not in the snapshot's header, because snapshots of version 0.10.0 and earlier have none.
        """
        return self.snapshot_at(position) + b".names-"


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
    to revision ``trimmed`` may have been deleted. ``hashes`` has a hash of each attribute of the saved state, and
    the marks that ``snapshots.ABSENT`` describes.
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


def encode_names(names: list[str]) -> bytes:
    """Encode the command's name for each call id of a snapshot, in their order. An empty name is unknown."""
    numbers = {name: number for number, name in enumerate(dict.fromkeys(names))}
    return to_json([list(numbers), [numbers[name] for name in names]]).encode() if any(numbers) else b""


def decode_names(value: bytes, count: int) -> list[str]:
    """Return the ``count`` names of ``encode_names``.

    All are unknown if a copy of version 0.10.0 or earlier has stored the snapshot, or if it is being deleted.
    """
    with suppress(ValueError, TypeError, LookupError):
        names, numbers = from_json(value.decode())
        if len(numbers) == count:
            return [names[number] for number in numbers]
    return [""] * count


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
