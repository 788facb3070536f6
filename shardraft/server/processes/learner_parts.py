"""Checks that a learner's number of parts suits its data directory and its cluster."""

from __future__ import annotations

from contextlib import suppress

from shardraft.errors import InvalidArgument, StorageError
from shardraft.server.options import ServerOptions
from shardraft.shards.shard_map import ShardMap
from shardraft.storage.directory import DataDirectory
from shardraft.storage.identity import read_identity_file
from shardraft.storage.siblings import sibling_directories


def check_stored_parts(machine: ServerOptions) -> None:
    """Raise ``InvalidArgument`` if any data in the directory was divided into another number of parts.

    This must precede the start of all parts, or the new ones would leave a directory that suits neither number.
    """
    with suppress(OSError, StorageError):  # A process reports an unreadable directory when it opens it.
        for path in (machine.data_dir, *sibling_directories(machine.data_dir, machine.host).values()):
            identity = read_identity_file(DataDirectory(path).identity)
            if identity is not None and identity.parts != machine.parts:
                stored = f"one of {identity.parts} parts of a learner" if identity.parts else "an undivided copy"
                raise InvalidArgument(
                    f"{path} holds {stored}, and the number of parts cannot change: start with --processes "
                    f"{identity.parts or 1}, or on an empty data directory, which copies all data again"
                )


def check_enough_shards(parts: int, shard_map: ShardMap) -> None:
    """Raise ``InvalidArgument`` if a part would never hold a shard."""
    founding = len(shard_map.shards) - len(shard_map.splits)
    if parts > founding:
        raise InvalidArgument(
            f"a learner cannot have {parts} parts, because the cluster was founded with --shards {founding} and "
            f"splits stay within a part: use at most --processes {founding}"
        )
