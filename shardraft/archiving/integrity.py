"""Finds missing and damaged files among the *current* ones: the newest base, and the segments after it.

New changes can be restored only while all current files are intact.
"""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from shardraft.archive.schedule import LISTING_INTERVAL_US, SCRUB_INTERVAL_US, scrub_bytes_per_second
from shardraft.archiving import files
from shardraft.archiving.files import unreadable
from shardraft.errors import StorageError
from shardraft.platform.files import drop_cached_pages
from shardraft.storage.backup_file import trailer_of

_READ_BYTES: Final = 1 << 20
_FILE_COST_BYTES: Final = 64 << 10
"""What opening a file counts towards the rate of a scrub, or it would read thousands of small ones at once."""
_SECOND_US: Final = 1_000_000


class CurrentFiles:
    """The current files of a running archiver. Any thread may call ``add`` and ``remove``."""

    def __init__(self) -> None:
        self._sizes: dict[Path, int] = {}
        self._damage: dict[Path, str] = {}
        self._lock = threading.Lock()
        self._listing_due_us = 0
        self._scrub_due_us = 0
        self._scrub: Iterator[int] | None = None
        self._scrub_rate = 0
        """The bytes a second that the running scrub may read."""
        self._scrubbed_until_us = 0
        """The time by which that rate allows the bytes that have been read."""

    def __contains__(self, path: Path) -> bool:
        return path in self._sizes

    def add(self, path: Path) -> None:
        try:
            size_bytes = path.stat().st_size
        except OSError:
            size_bytes = -1  # The next listing reports the file.
        with self._lock:
            self._sizes[path] = size_bytes

    def remove(self, paths: Iterable[Path]) -> None:
        """Call this before the files are deleted."""
        with self._lock:
            for path in paths:
                self._sizes.pop(path, None)
                self._damage.pop(path, None)

    def begin_at(self, base: Path) -> None:
        """Replace the files that precede ``base`` with that base."""
        self.remove([path for path in self._paths() if files.last_of(path) < files.first_of(base)])
        self.add(base)
        self.add(files.backup_path(base))
        self._listing_due_us = 0  # A segment may have been lost while the base was taken.

    def find_problem(self, now_us: int, *, scrubs: bool) -> str | None:
        """Do the checks that are due at the monotonic time ``now_us``, and describe a file that fails them."""
        if scrubs:
            self._continue_scrub(now_us)
        if now_us < self._listing_due_us and not self._damage:
            return None
        self._listing_due_us = now_us + LISTING_INTERVAL_US
        for path in self._paths():
            problem = self._damage.get(path) or self._size_problem(path)
            if problem and path in self:  # The other thread may have merged the file meanwhile.
                return problem
        return None

    def _paths(self) -> list[Path]:
        with self._lock:
            return list(self._sizes)

    def _size_problem(self, path: Path) -> str | None:
        try:
            return None if path.stat().st_size == self._sizes.get(path) else f"{path} is damaged (its size has changed)"
        except OSError as error:
            return unreadable(path, error)

    def _continue_scrub(self, now_us: int) -> None:
        if self._scrub is None:
            if now_us < self._scrub_due_us:
                return
            with self._lock:
                self._scrub_rate = scrub_bytes_per_second(sum(self._sizes.values()))
            self._scrub, self._scrub_due_us = self._scrub_files(), now_us + SCRUB_INTERVAL_US
        # Unused time is not saved up, because a long read would delay the next round of copying.
        self._scrubbed_until_us = max(self._scrubbed_until_us, now_us - _SECOND_US)
        while self._scrubbed_until_us < now_us:
            size_bytes = next(self._scrub, None)
            if size_bytes is None:
                self._scrub = None
                return
            self._scrubbed_until_us += size_bytes * _SECOND_US // self._scrub_rate

    def _scrub_files(self) -> Iterator[int]:
        """Verify each file in steps, and yield the bytes that each step has read."""
        for path in self._paths():
            if path not in self:
                continue
            try:
                yield from _verify(path)
            except (StorageError, OSError) as error:
                with self._lock:
                    if path in self._sizes:
                        self._damage[path] = unreadable(path, error) if isinstance(error, OSError) else str(error)
            yield _FILE_COST_BYTES


def check_trailer(path: Path, digest: bytes) -> None:
    """Raise ``StorageError`` if the backup at ``path`` is cut off or is another one. This reads only its end."""
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - len(digest)))
        if file.read() != digest:
            raise _not_archived(path)


def _verify(path: Path) -> Iterator[int]:
    with path.open("rb") as file:
        drop_cached_pages(file.fileno())  # A cached copy would hide damage on the disk.
        if path.suffix == ".base":
            files.read_base(path)
        elif path.suffix == ".segment":
            segment = files.open_segment(path)
            for section in segment.sections:
                yield sum(len(page.data) for page in segment.pages(section))
        else:
            digest, content = files.read_base(path.with_suffix(".base")).digest, hashlib.sha256()
            left_bytes = path.stat().st_size - len(trailer_of(digest))
            while left_bytes > 0 and (data := file.read(min(left_bytes, _READ_BYTES))):
                content.update(data)
                left_bytes -= len(data)
                yield len(data)
            if content.digest() != digest or file.read() != trailer_of(digest):
                raise _not_archived(path)


def _not_archived(path: Path) -> StorageError:
    return StorageError(f"{path} is damaged, or is not the backup that was archived")
