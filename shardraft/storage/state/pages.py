"""The startup check of the state's LMDB file: validates page headers, row offsets and page numbers, and digests rows.

LMDB's structures have no checksums, but they are redundant enough to be checked:

- The rows of a page fill it from the offset in its header to its end, without gap or overlap.
- A tree has as many rows as its root record states.
- Each page is either free or referenced exactly once. So a corrupt page number points to a page that is free or already
  used, even if that page is an older version of the right one and has valid records.

The file is read with ``pread`` and not mapped, so corruption cannot crash the process. The layout is that of LMDB 0.9
(mdb.c).
"""

from __future__ import annotations

import os
import struct
from array import array
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from itertools import compress, count
from pathlib import Path
from typing import Final, TypeAlias

from shardraft.errors import StorageError
from shardraft.octets.functions import digest_page, digest_rows
from shardraft.octets.plain import DIGEST_OF_A_ROW
from shardraft.storage.environment import CORRUPTION_ADVICE
from shardraft.storage.layout import SHARD_KEY, NamespaceDigests

_META: Final = struct.Struct("<40x48s48sQQ")  # free-page tree, main database, last page number, transaction id
TREE: Final = struct.Struct("<4xHH24xQQ")  # flags, depth, row count, root page
_TREE_PAGES: Final = struct.Struct("<8xQQQ16x")  # the numbers of branch, leaf and overflow pages
HEADER: Final = struct.Struct("<Q2xHHH")  # page number, kind, end of the offsets, start of the rows
ROW: Final = struct.Struct("<IHH")  # record size and flags (in a branch page: the child's page number), key size
NUMBER: Final = struct.Struct("<Q")
_CHECKSUM_BYTES: Final = 4
_BRANCH: Final = 1
_LEAF: Final = 2
OVERFLOWS: Final = 1
_IS_TREE: Final = 2
_SORTED_PAGES_MAX: Final = 1 << 16

OnChecked: TypeAlias = Callable[[float], None] | None
"""An optional callback that receives the fraction of the pages that is checked. It receives 1 once, at the end."""
OnLeaf: TypeAlias = Callable[[bytes, bytes | None], None] | None
"""An optional callback for each checked leaf page of the main tree, with the prefix from ``digest_page``, if any."""


def check_pages(
    environment: Path, digested: Collection[bytes] = (), on_checked: OnChecked = None, on_leaf: OnLeaf = None
) -> dict[bytes, NamespaceDigests]:
    """Check the structure of all pages, and return the digests of the trees named in ``digested``.

    The environment must not be written meanwhile. Raises ``StorageError`` if the file is unreadable or inconsistent.
    """
    with _walking(environment, on_checked) as walk:
        return walk.walk(digested, on_leaf)


def read_database(environment: Path, name: bytes) -> dict[bytes, bytes]:
    """Return the rows of a small database without LMDB, which would write, and could crash on a damaged page.

    Raises ``StorageError`` like ``check_pages``.
    """
    with _walking(environment, None) as walk:
        return walk.database(name)


@contextmanager
def _walking(environment: Path, on_checked: OnChecked) -> Iterator[_PageWalk]:
    path = environment / "data.mdb"
    try:
        with path.open("rb", buffering=0) as file:
            yield _PageWalk(file.fileno(), on_checked or (lambda fraction: None))
    except OSError as error:
        raise StorageError(
            f"{path} cannot be read ({error.strerror}): replace this host under a new id and check the disk"
        ) from error
    except (ValueError, struct.error) as error:
        reason = error if isinstance(error, ValueError) else "a page points beyond its end"
        raise StorageError(f"{path} is damaged ({reason}): {CORRUPTION_ADVICE}") from error


class _PageWalk:
    """One traversal of all pages of an LMDB file. An inconsistency raises ``ValueError`` or ``struct.error``."""

    def __init__(self, descriptor: int, on_checked: Callable[[float], None]) -> None:
        self._on_checked = on_checked
        self._checked_pages = 0
        self._descriptor = descriptor
        self._page_bytes = int.from_bytes(os.pread(descriptor, 4, 40), "little")
        self._is_used = bytearray(os.fstat(descriptor).st_size // self._page_bytes)
        """One byte per page, set to 1 once a reference to the page has been found."""
        self._use(0, 2)
        self._total_pages = len(self._is_used)

    def _newest_meta(self) -> tuple[bytes, bytes, int]:
        metas = [_META.unpack(os.pread(self._descriptor, _META.size, at)) for at in (0, self._page_bytes)]
        free, main, last_page, _ = max(metas, key=lambda meta: meta[3])
        return free, main, last_page

    def database(self, name: bytes) -> dict[bytes, bytes]:
        trees = dict(self._records(self._newest_meta()[1]))
        return dict(self._records(trees[name])) if name in trees else {}

    def walk(self, digested: Collection[bytes], on_leaf: OnLeaf) -> dict[bytes, NamespaceDigests]:
        free, main, last_page = self._newest_meta()
        del self._is_used[last_page + 1 :]
        digests: dict[bytes, NamespaceDigests] = {name: {} for name in digested}
        trees = self._records(main)
        self._total_pages = self._checked_pages + sum(sum(_TREE_PAGES.unpack(tree)) for _, tree in trees)
        for name, tree in trees:
            if TREE.unpack(tree)[0]:
                raise ValueError("a tree is sorted in another way")
            self._digest(tree, digests.get(name), on_leaf if name == b"keys" else None)
        for _, free_list in self._records(free):
            numbers = array("Q", free_list)
            for number in numbers[1 : 1 + NUMBER.unpack_from(free_list)[0]]:
                # LMDB does not write a page that was freed in the transaction that allocated it, so a free page may be
                # beyond the end of the file.
                if number < len(self._is_used) and self._is_used[number]:
                    raise ValueError(f"page {number} is both free and in use")
        self._on_checked(1)
        return digests

    def _records(self, tree: bytes) -> list[tuple[bytes, bytes]]:
        """Return all rows of one of LMDB's internal trees: the list of databases or the list of free pages."""
        rows = [row for number in self._leaves(tree) for row in self._rows(number, self._read(number, _LEAF), None)]
        _check_count(tree, len(rows))
        return rows

    def _digest(self, tree: bytes, digests: NamespaceDigests | None, on_leaf: OnLeaf) -> None:
        """Check the leaf pages and the row count of a tree, and add its rows to ``digests`` unless that is None."""
        found = 0
        for number in self._leaves(tree):
            self._on_checked(min(self._checked_pages / self._total_pages, 0.99))
            page = self._read(number, _LEAF)
            ordinary = None
            if digests is None:
                found += len(self._rows(number, page, 0))
            elif (ordinary := digest_page(page)) is not None:
                prefix, digest = ordinary
                digests[prefix] = digests.get(prefix, 0) + digest
                found += digest // DIGEST_OF_A_ROW
            else:
                for row in self._rows(number, page, _CHECKSUM_BYTES):
                    prefix = row[0][: SHARD_KEY.size]
                    digests[prefix] = digests.get(prefix, 0) + digest_rows([row])
                    found += 1
            if on_leaf is not None:
                on_leaf(page, None if ordinary is None else ordinary[0])
        _check_count(tree, found)

    def _leaves(self, tree: bytes) -> Iterator[int]:
        """Check a tree's branch pages level by level, and return the numbers of its leaf pages in file order."""
        _, depth, _, root = TREE.unpack(tree)
        level = array("Q")
        if root != 2**64 - 1:
            level.append(self._use(root))
        for _ in range(depth - 1 if level else 0):
            level = array("Q", (child for number in self._in_file_order(level) for child in self._children(number)))
        return self._in_file_order(level)

    def _in_file_order(self, numbers: array[int]) -> Iterator[int]:
        """Return page numbers in ascending order, so that the kernel's readahead works.

        For many pages, a flag byte per page of the file takes less memory than ``sorted``.
        """
        if len(numbers) <= _SORTED_PAGES_MAX:
            return iter(sorted(numbers))
        is_among = bytearray(len(self._is_used))
        for number in numbers:
            is_among[number] = 1
        return compress(count(), is_among)

    def _use(self, number: int, pages: int = 1) -> int:
        """Mark ``pages`` pages from ``number`` on as used, and return ``number``. Each page may be marked only once."""
        if number + pages > len(self._is_used) or self._is_used.find(1, number, number + pages) >= 0:
            raise ValueError(f"page {number} is used twice or lies beyond the end")
        self._is_used[number : number + pages] = b"\1" * pages
        return number

    def _read(self, number: int, kind: int) -> bytes:
        page = os.pread(self._descriptor, self._page_bytes, number * self._page_bytes)
        own_number, own_kind, lower, upper = HEADER.unpack_from(page)
        if own_number != number or own_kind != kind or lower % 2 or not HEADER.size <= lower <= upper:
            raise ValueError(f"page {number} has a wrong header")
        self._checked_pages += 1
        return page

    def _children(self, number: int) -> Iterator[int]:
        page = self._read(number, _BRANCH)
        end, offsets = _offsets_of(page)
        for offset in offsets:
            if offset != end:
                raise _misplaced(number)
            low, high, key_bytes = ROW.unpack_from(page, offset)
            end += (ROW.size + key_bytes + 1) & ~1
            yield self._use(high << 32 | low)
        if end != len(page):
            raise _misplaced(number)

    def _rows(self, number: int, page: bytes, wanted_bytes: int | None) -> list[tuple[bytes, bytes]]:
        """Check the layout of a leaf page, and return its rows.

        If a record is on overflow pages, only its first ``wanted_bytes`` are read. Pass None for LMDB's internal trees,
        whose records are read in full and may describe other trees.
        """
        end, offsets = _offsets_of(page)
        rows = []
        for offset in offsets:
            size, flags, key_bytes = ROW.unpack_from(page, offset)
            if offset != end or flags not in (0, OVERFLOWS, _IS_TREE if wanted_bytes is None else 0):
                raise _misplaced(number)
            at = offset + ROW.size + key_bytes
            record = page[at : at + size]
            if flags == OVERFLOWS:
                pages = 1 + (HEADER.size + size - 1) // len(page)
                first = self._use(NUMBER.unpack_from(page, at)[0], pages)
                self._checked_pages += pages
                wanted = size if wanted_bytes is None else wanted_bytes
                record = os.pread(self._descriptor, wanted, first * len(page) + HEADER.size) if wanted else b""
                size = NUMBER.size
            rows.append((page[at - key_bytes : at], record))
            end = (at + size + 1) & ~1
        if end != len(page):
            raise _misplaced(number)
        return rows


def _offsets_of(page: bytes) -> tuple[int, list[int]]:
    """Return the offset where a page's header says that its rows begin, and the sorted offsets of the rows."""
    _, _, lower, upper = HEADER.unpack_from(page)
    return upper, sorted(array("H", page[HEADER.size : lower]))


def _check_count(tree: bytes, found: int) -> None:
    rows = TREE.unpack(tree)[2]
    if found != rows:
        raise ValueError(f"a tree has {found} rows and should have {rows}")


def _misplaced(number: int) -> ValueError:
    return ValueError(f"the rows of page {number} do not fit it")
