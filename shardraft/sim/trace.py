"""The trace of a simulation: a hash of all events in order, and optionally a readable line for each.

Two runs with equal hashes took the same steps. Records are tuples of numbers and bytes only, so their encoding depends
only on their values. A log entry is represented by its checksum, which covers all its bytes.
"""

from __future__ import annotations

import marshal
import zlib
from collections.abc import Callable, Sequence
from enum import Enum
from hashlib import blake2b
from typing import Any, Final

import attrs

from shardraft.errors import ShardraftError
from shardraft.host.events import LinkFrameReceived, PeerFrameReceived, RequestReceived, Tick
from shardraft.host.host import Host
from shardraft.learner.messages import ChildHello, ParentHello
from shardraft.raft.entry import Entry
from shardraft.requests import MapReply, StatusReply
from shardraft.types import HostId, ShardId

_RECORDS_PER_UPDATE: Final = 512
_MARSHAL_VERSION: Final = 2
"""Later marshal versions encode shared objects as references, so equal values could have different encodings."""

Listener = Callable[[str], None]

_BYTES_SHOWN: Final = 24
_ITEMS_SHOWN: Final = 4
_ADDRESSES: Final = frozenset({"now_us", "shard", "term", "from_replica", "to_replica"})
"""Fields that are not printed as ``name=value``, because they precede the message's name or are redundant."""


def describe_event(node: int, event: object) -> list[str]:
    """Format an event that ``node`` receives: one line for each message of a frame, and no line for a ``Tick``."""
    match event:
        case Tick():
            return []
        case PeerFrameReceived(host=host, messages=messages):
            return [f"{host}>{node} {show(message)}" for message in messages]
        case LinkFrameReceived(connection=connection, messages=messages):
            return [f"link {connection}>{node} {show(message)}" for message in messages]
        case RequestReceived(connection=connection, request=request):
            return [f"client {connection}>{node} {show(request)}"]
    return [f"{node} {show(event)}"]


def show(value: Any) -> str:
    """Format a value briefly. A message begins with its shard, term and class name; an entry is ``index/term``."""
    if isinstance(value, Entry):
        return f"{value.index}/{value.term}"
    if isinstance(value, bytes):
        return repr(value) if len(value) <= _BYTES_SHOWN else f"{value[:_BYTES_SHOWN]!r}... ({len(value)} bytes)"
    if isinstance(value, Enum):
        return str(value.value)
    if attrs.has(type(value)):
        return _show_fields(value)
    if isinstance(value, Sequence) and not isinstance(value, str):
        items = [show(item) for item in value[:_ITEMS_SHOWN]]
        if len(value) > _ITEMS_SHOWN:
            items += [f"... {show(value[-1])} ({len(value)} in all)"]
        return f"[{' '.join(items)}]"
    return str(value)


def _show_fields(value: Any) -> str:
    names = [field.name for field in attrs.fields(type(value)) if not field.name.startswith("_")]
    words = [f"shard {value.shard}"] if "shard" in names else []
    words += [f"term {value.term}"] if "term" in names else []
    words.append(type(value).__name__)
    words += [f"{name}={show(getattr(value, name))}" for name in names if name not in _ADDRESSES]
    return " ".join(words)


@attrs.frozen(slots=True)
class _VoterStatus:
    """The Raft state of one voter, as the trace prints it."""

    role: str
    term: int
    leader: int
    commit_index: int
    last_applied: int
    last_index: int
    persisted_index: int


class VoterStatuses:
    """Tracks the Raft state of each voter, so that the trace can print the fields that change."""

    def __init__(self) -> None:
        self._last: dict[tuple[HostId, ShardId], _VoterStatus] = {}

    def changes(self, node: HostId, host: Host) -> list[str]:
        """Return a line for each voter on ``node`` whose state has changed since the previous call."""
        lines = []
        for shard, voter in host.voters.items():
            raft, log = voter.raft, voter.log
            status = _VoterStatus(
                raft.role.value,
                raft.term,
                raft.leader_host,
                raft.commit_index,
                voter.machine.last_applied,
                log.last_index,
                log.persisted_index,
            )
            before = self._last.get((node, shard))
            if status != before:
                self._last[node, shard] = status
                lines.append(f"{node} shard {shard}: {_difference(before, status)}")
        return lines


def _difference(before: _VoterStatus | None, after: _VoterStatus) -> str:
    values, former = attrs.asdict(after), attrs.asdict(before) if before else {}
    changed = [name for name in values if former.get(name) != values[name]]
    return ", ".join(f"{name} {f'{former[name]} -> ' if former else ''}{values[name]}" for name in changed)


class Trace:
    """Hashes the records of a simulation. ``listener``, if given, is called with readable lines for each record."""

    def __init__(self, listener: Listener | None = None) -> None:
        self.has_listener = listener is not None
        """Whether the trace has a listener. If not, callers can skip formatting lines."""
        self._listener = listener
        self._hash = blake2b(digest_size=16)
        self._hashed = 0
        self._waiting: list[tuple[Any, ...]] = []

    @property
    def records(self) -> int:
        """The number of records so far."""
        return self._hashed + len(self._waiting)

    def event(self, now_us: int, node: int, event: object) -> None:
        """Record an event that a process or a client has received."""
        self._add((now_us, node, _FLATTENERS[type(event)](event)))
        if self._listener is not None:
            for line in describe_event(node, event):
                self.emit(now_us, line)

    def record(self, now_us: int, text: str) -> None:
        """Record a text that describes a world event, such as a fault, a decision or a change of role."""
        self._add((now_us, text.encode()))
        self.emit(now_us, text)

    def emit(self, now_us: int, line: str) -> None:
        """Pass a line to the listener without adding it to the hash."""
        if self._listener is not None:
            self._listener(f"{now_us / 1e6:10.6f} {line}")

    def _add(self, record: tuple[Any, ...]) -> None:
        self._waiting.append(record)
        if len(self._waiting) >= _RECORDS_PER_UPDATE:
            self._flush()

    def _flush(self) -> None:
        self._hash.update(marshal.dumps(self._waiting, _MARSHAL_VERSION))
        self._hashed += len(self._waiting)
        self._waiting.clear()

    def digest(self) -> str:
        """The hash of everything so far, as 32 hexadecimal digits."""
        self._flush()
        return self._hash.hexdigest()


class _Flatteners(dict[type, Callable[[Any], Any]]):
    """The flattening function of each class, created on first use."""

    def __missing__(self, kind: type) -> Callable[[Any], Any]:
        flattener = self[kind] = _flattener_of(kind)
        return flattener


def _flattener_of(kind: type) -> Callable[[Any], Any]:
    if attrs.has(kind):
        return _compiled(kind)
    if issubclass(kind, ShardraftError):
        return lambda error: (error.code.value, error.applied.encode())
    if issubclass(kind, int):
        return int
    raise TypeError(f"a record cannot hold {kind.__name__}")


def _compiled(kind: type) -> Callable[[Any], Any]:
    """Generate a flattening function for an attrs class. Naming each field is faster than looping over the fields."""
    names = [field.name for field in attrs.fields(kind) if not field.name.startswith("_")]
    if kind in (ChildHello, ParentHello, MapReply, StatusReply):
        names.remove("parts")  # The world's options determine it, so it tells nothing about a run.
    parts = [f"each if type(each := value.{name}) is int else known[type(each)](each), " for name in names]
    source = f"lambda value: ({zlib.crc32(kind.__name__.encode())}, {''.join(parts)})"
    flattener: Callable[[Any], Any] = eval(source, {"known": _FLATTENERS})
    return flattener


def _flatten_sequence(values: Any) -> tuple[Any, ...]:
    known = _FLATTENERS
    if len(values) < 2:
        return (known[type(values[0])](values[0]),) if values else ()
    return tuple([each if type(each) is int else known[type(each)](each) for each in values])


_FLATTENERS: Final = _Flatteners(
    {
        int: int,
        bool: int,
        bytes: lambda value: value if len(value) <= 64 else zlib.crc32(value),
        str: lambda value: value.encode(),
        type(None): lambda _: None,
        tuple: _flatten_sequence,
        list: _flatten_sequence,
        Entry: lambda entry: entry.checksum,
    }
)
