"""Exports the C functions if they were compiled, and otherwise their Python equivalents. Both pass the same tests."""

from __future__ import annotations

try:
    from shardraft.octets.native import (
        are_within,
        crc32,
        digest_page,
        digest_rows,
        find_row,
        is_all,
        measure,
        merge_leaves,
        mix,
        open_record,
        pack_columns,
        pack_items,
        pack_leaves,
        put_records,
        sort_places,
        tag_crc16,
        take_columns,
        unpack_items,
    )
except ModuleNotFoundError:  # A source tree has no C module. One that exists but fails to load is an error.
    from shardraft.octets.plain import (
        are_within,
        crc32,
        digest_page,
        digest_rows,
        find_row,
        is_all,
        measure,
        merge_leaves,
        mix,
        open_record,
        pack_columns,
        pack_items,
        pack_leaves,
        put_records,
        sort_places,
        tag_crc16,
        take_columns,
        unpack_items,
    )

__all__ = [
    "are_within",
    "crc32",
    "digest_page",
    "digest_rows",
    "find_row",
    "is_all",
    "measure",
    "merge_leaves",
    "mix",
    "open_record",
    "pack_columns",
    "pack_items",
    "pack_leaves",
    "put_records",
    "sort_places",
    "tag_crc16",
    "take_columns",
    "unpack_items",
]
