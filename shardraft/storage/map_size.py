"""The size of the state's memory map, and the storage quota that fits a limit on address space (``ulimit -v``).

The map only reserves addresses. It is never resized, because that would invalidate every open read transaction.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from shardraft.errors import StorageError
from shardraft.platform.memory_maps import address_space_limit

MAP_SIZE_FACTOR: Final = 2
"""The map size as a multiple of ``state_bytes_max``.

The file grows only as it is filled. It needs headroom because its free pages may be too fragmented to use, and because
writes that were accepted before the state became full must still be flushed.
"""
MAP_BYTES_MIN: Final = 1 << 30
"""The smallest map size, unless address space is limited.

A small ``state_bytes_max`` does not shrink the write buffer, so the map still needs the headroom to flush that buffer.
"""
_SMALL_MAP_SIZE_FACTOR: Final = 4
"""Replaces ``MAP_SIZE_FACTOR`` for a map below ``MAP_BYTES_MIN``, to keep that headroom."""


def _map_bytes_max() -> int | None:
    """Return half of the allowed address space, in whole MiB. The heap and the threads need the other half."""
    limit = address_space_limit()
    return None if limit is None else limit >> 21 << 20


def fitting_quota(state_bytes_max: int) -> int:
    """Return ``state_bytes_max``, lowered if necessary so that the host refuses puts before its map is full."""
    allowed = _map_bytes_max()
    if allowed is None:
        return state_bytes_max
    return min(state_bytes_max, allowed // (MAP_SIZE_FACTOR if allowed >= MAP_BYTES_MIN else _SMALL_MAP_SIZE_FACTOR))


def map_bytes_for(data_file: Path, state_bytes_max: int) -> int:
    """Return the map size for a state file. Raises ``StorageError`` if the file needs more address space."""
    wanted, allowed = max(MAP_SIZE_FACTOR * state_bytes_max, MAP_BYTES_MIN), _map_bytes_max()
    if allowed is None:
        return wanted
    if (file_bytes := data_file.stat().st_size) > allowed:
        raise StorageError(
            f"{data_file} has {file_bytes >> 20:,} MiB, more than half of the address space that this process may use: "
            "raise ulimit -v (LimitAS in systemd) to four times the size of the file or more"
        )
    return min(wanted, allowed)
