"""The files of an archive. They share one directory, and never change once they have their names.

    DATE.backup         an ordinary backup (``backup_file``)
    DATE.base           the record that makes this backup a base; written after it
    DATE-DATE.segment   the entries that were copied in the rounds from the first date to the second

Dates in names are in UTC, and only order the files. After a jump of the clock, names begin with the number of their
era, as in ``era0001-DATE.base``. Readers ignore all other names.

Bases and segments begin alike, with little-endian numbers::

    MAGIC | format version u32 | bytes u32 | CRC-32 u32 | header

The header is JSON, compressed with zlib. In a segment, a *section* for each shard with entries follows, so that one
shard can be read alone. The header has each section's size and CRC-32. A section is a zlib stream of pages::

    first u64 | last u64 | offset_us i64 | floor_us i64 | uncertainty_us i64 | bytes u32 | entries (``raft.entry``)

Format 2 adds the list of eras to the header. The segments of the first era have format 1.

All functions raise ``OSError``, and those that read raise ``StorageError`` for a damaged or newer file.
"""

from __future__ import annotations

import errno
import json
import re
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime
from pathlib import Path
from typing import Any, Final, TypeVar

import attrs

from shardraft.archive.eras import FIRST_ERAS, Era
from shardraft.archive.segments import Base, Page, Position, Segment
from shardraft.archiving.dates import EPOCH, MICROSECOND
from shardraft.errors import StorageError
from shardraft.kv.session_limits import SessionLimits
from shardraft.platform.durable import replace_file
from shardraft.types import Index, ShardId

Content = TypeVar("Content")

MAGIC: Final = b"shardraft archive"
FORMAT_VERSION: Final = 2

_PLAUSIBLE_VERSION_MAX: Final = 16
"""The checksum omits the version. A higher one counts as damage, which an archiver outlasts, unlike a newer format."""
_DATE: Final = r"\d{8}T\d{6}\.\d{6}Z"
_START: Final = rf"(?:era(\d+)-)?({_DATE})"
_NAME: Final = re.compile(rf"{_START}(?:\.base|\.backup|-({_DATE})\.segment)")
_LEFTOVER: Final = re.compile(rf"{_START}.*\.(?:tmp|partial)")
_LEAD: Final = struct.Struct(f"<{len(MAGIC)}sIII")
_PAGE: Final = struct.Struct("<QQqqqI")


class NewerFormat(StorageError):
    """A later version wrote the file."""


@attrs.frozen(slots=True)
class Section:
    """The part of a segment file that holds a shard's entries from ``first`` to ``last``."""

    shard: ShardId
    first: Index
    last: Index
    entry_bytes: int
    """The size before compression."""
    size_bytes: int
    checksum: int
    offset: int


@attrs.frozen(slots=True)
class SegmentFile:
    """The verified header of a segment file."""

    path: Path
    cluster_id: bytes
    founding_id: bytes
    positions: tuple[Position, ...]
    sections: tuple[Section, ...]
    eras: tuple[Era, ...]
    """The archive's eras so far. The segment belongs to the last."""
    keep_us: int | None
    """The archive's retention. None in a segment that version 0.5.0 wrote."""
    oldest_us: int | None
    """The earliest date in the name of any file that the directory has had since it records this."""

    @property
    def starts(self) -> dict[ShardId, Index]:
        """The index of each shard that precedes the segment's entries."""
        ends = {position.shard: position.index for position in self.positions}
        return ends | {section.shard: section.first - 1 for section in self.sections}

    def pages(self, section: Section) -> Iterator[Page]:
        """Verify one section, and yield its pages."""
        with self.path.open("rb") as file:
            file.seek(section.offset)
            data, start = _unpack(self.path, file.read(section.size_bytes), section.checksum), 0
        while start < len(data):
            first, last, offset_us, floor_us, uncertainty_us, size = _PAGE.unpack_from(data, start)
            start += _PAGE.size + size
            yield Page(section.shard, first, last, offset_us, floor_us, uncertainty_us, data[start - size : start])

    def read(self) -> Segment:
        return Segment(self.positions, tuple(page for section in self.sections for page in self.pages(section)))


def is_archive_name(name: str) -> bool:
    return _NAME.fullmatch(name) is not None


def base_paths(directory: Path) -> list[Path]:
    """Return the records of the bases, oldest first."""
    return _with_suffix(directory, ".base")


def backup_paths(directory: Path) -> list[Path]:
    """Return the backups, including any whose record was never written."""
    return _with_suffix(directory, ".backup")


def segment_paths(directory: Path) -> list[Path]:
    """Return the segments, ordered by their last round. A merged segment may overlap those that it replaces."""
    return _with_suffix(directory, ".segment")


def leftover_paths(directory: Path) -> list[Path]:
    """Return the unfinished files of an archiver that was killed."""
    return [path for path in directory.iterdir() if _LEFTOVER.fullmatch(path.name)]


def base_path(directory: Path, date_us: int, era: int = 0) -> Path:
    return directory / f"{_era_text(era)}{_date_text(date_us)}.base"


def backup_path(base: Path) -> Path:
    return base.with_suffix(".backup")


def segment_path(directory: Path, first_us: int, last_us: int, era: int = 0) -> Path:
    return directory / f"{_era_text(era)}{_date_text(first_us)}-{_date_text(last_us)}.segment"


def first_of(path: Path) -> tuple[int, int]:
    """Return the era and the first date in a file's name. These pairs order the files."""
    era, first, _ = _parts_of(path)
    return era, _date_in(first)


def last_of(path: Path) -> tuple[int, int]:
    """Return the era and the last date in a file's name."""
    era, _, last = _parts_of(path)
    return era, _date_in(last)


def intact(paths: Iterable[Path], read: Callable[[Path], Content], warn: Callable[[str], None]) -> Iterator[Content]:
    """Yield what ``read`` returns for each path, and warn of the files that are damaged or have just been deleted."""
    for path in paths:
        try:
            yield read(path)
        except NewerFormat:
            raise
        except StorageError as error:
            warn(str(error))
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.EIO):  # Others, such as a lack of permission, are no damage.
                raise
            warn(unreadable(path, error))


def unreadable(path: Path, error: OSError) -> str:
    name = error.filename or path
    return f"{name} is missing" if isinstance(error, FileNotFoundError) else f"{name} cannot be read ({error.strerror})"


def write_base(path: Path, base: Base) -> None:
    omitted = ["eras"] if base.has_replicated_limits else ["eras", "has_replicated_limits"]
    _write(path, attrs.asdict(base, filter=attrs.filters.exclude(*omitted)), base.eras, [])


def read_base(path: Path) -> Base:
    """Read the record of a base, but not its backup."""
    header, _ = _read_header(path)
    return Base(
        bytes.fromhex(header["cluster_id"]),
        bytes.fromhex(header["founding_id"]),
        header["taken_us"],
        header["valid_us"],
        SessionLimits(**header["limits"]),
        {int(shard): index for shard, index in header["indexes"].items()},
        bytes.fromhex(header["digest"]),
        _eras_in(header),
        header.get("has_replicated_limits", False),
    )


def write_segment(
    path: Path,
    segment: Segment,
    cluster_id: bytes,
    founding_id: bytes,
    eras: tuple[Era, ...] = FIRST_ERAS,
    keep_us: int | None = None,
    oldest_us: int | None = None,
) -> None:
    by_shard: dict[ShardId, list[Page]] = {}
    for page in segment.pages:
        by_shard.setdefault(page.shard, []).append(page)
    sections, bodies = [], []
    for shard, pages in by_shard.items():
        data = b"".join(map(_encode_page, pages))
        bodies.append(body := zlib.compress(data, 1))
        sections.append((shard, pages[0].first, pages[-1].last, len(data), len(body), zlib.crc32(body)))
    positions = [attrs.astuple(each, recurse=False) for each in segment.positions]
    header = {"cluster_id": cluster_id, "founding_id": founding_id, "positions": positions, "sections": sections}
    _write(path, {**header, "keep_us": keep_us, "oldest_us": oldest_us}, eras, bodies)


def open_segment(path: Path) -> SegmentFile:
    """Read a segment's header, and check the file's size. Sections are verified when they are read."""
    header, offset = _read_header(path)
    sections = []
    for shard, first, last, entry_bytes, size_bytes, checksum in header["sections"]:
        sections.append(Section(shard, first, last, entry_bytes, size_bytes, checksum, offset))
        offset += size_bytes
    if (size_bytes := path.stat().st_size) != offset:
        raise _damaged(path, f"it has {size_bytes:,} bytes instead of {offset:,}")
    cluster_id, founding_id = bytes.fromhex(header["cluster_id"]), bytes.fromhex(header["founding_id"])
    positions = tuple(Position(*each) for each in header["positions"])
    eras, keep_us, oldest_us = _eras_in(header), header.get("keep_us"), header.get("oldest_us")
    return SegmentFile(path, cluster_id, founding_id, positions, tuple(sections), eras, keep_us, oldest_us)


def verified_segment(path: Path) -> SegmentFile:
    file = open_segment(path)
    file.read()
    return file


def _with_suffix(directory: Path, suffix: str) -> list[Path]:
    def order(path: Path) -> tuple[int, str, str]:
        era, first, last = _parts_of(path)
        return era, last, first

    paths = [path for path in directory.iterdir() if path.suffix == suffix and is_archive_name(path.name)]
    return sorted(paths, key=order)


def _parts_of(path: Path) -> tuple[int, str, str]:
    match = _NAME.fullmatch(path.name)
    assert match is not None, "only the names of an archive's files have dates"
    era, first, last = match.groups()
    return int(era or 0), first, last or first


def _era_text(era: int) -> str:
    return f"era{era:04}-" if era else ""


def _date_text(date_us: int) -> str:
    return f"{EPOCH + date_us * MICROSECOND:%Y%m%dT%H%M%S.%fZ}"


def _date_in(text: str) -> int:
    return (datetime.fromisoformat(text) - EPOCH) // MICROSECOND


def _encode_page(page: Page) -> bytes:
    fields = page.first, page.last, page.offset_us, page.floor_us, page.uncertainty_us, len(page.data)
    return _PAGE.pack(*fields) + page.data


def _eras_in(header: dict[str, Any]) -> tuple[Era, ...]:
    return tuple(Era(*each) for each in header["eras"]) if "eras" in header else FIRST_ERAS


def _write(path: Path, header: dict[str, Any], eras: tuple[Era, ...], bodies: list[bytes]) -> None:
    version = 1 if eras == FIRST_ERAS else FORMAT_VERSION
    if version > 1:
        header = {**header, "eras": [attrs.astuple(era) for era in eras]}
    packed = zlib.compress(json.dumps(header, default=bytes.hex).encode(), 1)
    lead = _LEAD.pack(MAGIC, version, len(packed), zlib.crc32(packed))
    replace_file(path, b"".join([lead, packed, *bodies]))


def _read_header(path: Path) -> tuple[dict[str, Any], int]:
    """Return a file's header, and the offset at which it ends."""
    with path.open("rb") as file:
        lead = file.read(_LEAD.size)
        if len(lead) < _LEAD.size or not lead.startswith(MAGIC):
            raise _damaged(path, "it does not begin like a file of an archive")
        _, version, size_bytes, checksum = _LEAD.unpack(lead)
        if not 0 < version <= _PLAUSIBLE_VERSION_MAX:
            raise _damaged(path, "its format version is invalid")
        if version > FORMAT_VERSION:
            raise NewerFormat(f"{path} has a newer format than this version supports: use the version that wrote it")
        if _LEAD.size + size_bytes > path.stat().st_size:
            raise _damaged(path, "it is cut off")
        return json.loads(_unpack(path, file.read(size_bytes), checksum)), file.tell()


def _unpack(path: Path, packed: bytes, checksum: int) -> bytes:
    if not packed or zlib.crc32(packed) != checksum:
        raise _damaged(path, "it does not match its checksum")
    return zlib.decompress(packed)


def _damaged(path: Path, reason: str) -> StorageError:
    return StorageError(f"{path} is damaged ({reason}): replace it with an intact copy")
