"""``--require-permit``: a process uses an empty data directory only if the directory contains a *permit*.

The permit is a file that begins with one word, and the process deletes it once it belongs to a cluster. A disk that is
replaced or not mounted has no permit, so it never founds a second cluster, and never receives a copy of the data.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import attrs

from shardraft.errors import InvalidArgument, StorageError
from shardraft.platform.durable import sync_directory
from shardraft.server.options import ServerOptions
from shardraft.server.processes.options import is_emptied_founder
from shardraft.storage.directory import PERMIT_NAME, DataDirectory
from shardraft.storage.identity import has_identity
from shardraft.storage.identity_record import read_record
from shardraft.types import Endpoint

FOUND: Final = "found"
"""Permits a host to found a cluster, or to join the one that its peers have founded."""
JOIN: Final = "join"
"""Permits a process that has never run to join its cluster."""
REJOIN: Final = "rejoin"
"""Permits a process that has lost its data to copy it from its cluster."""


def encode_permit(permit: str, endpoints: Sequence[str] = ()) -> bytes:
    """Return the content of a permit's file. ``endpoints`` are those of current hosts, through which to rejoin."""
    return f"{' '.join([permit, *endpoints])}\n".encode()


def read_permit(data_dir: Path) -> str:
    """Return the permit in a data directory, or "" if it has none. Raises ``InvalidArgument`` and ``OSError``."""
    return _read_file(data_dir / PERMIT_NAME)[0]


def _read_file(path: Path) -> tuple[str, list[Endpoint]]:
    try:
        words = path.read_text(encoding="utf-8-sig", errors="replace").split()
    except FileNotFoundError:
        return "", []
    if not words or words[0] not in (FOUND, JOIN, REJOIN):
        raise InvalidArgument(f"{path} must contain one of the words {FOUND}, {JOIN} and {REJOIN}")
    try:
        return words[0], [Endpoint.of(word) for word in words[1:]]
    except ValueError as error:
        raise InvalidArgument(f"{path}: {error}") from None


def is_member(data_dir: Path) -> bool:
    """Returns whether the directory belongs to a cluster. Raises ``StorageError`` and ``OSError``."""
    if not has_identity(data_dir):
        return False
    record = read_record(data_dir)
    # Without a record, either an early version wrote the directory, or its first start was interrupted.
    return not (data_dir / PERMIT_NAME).exists() if record is None else bool(record.founding_id)


def was_emptied(data_dir: Path) -> bool:
    """Returns whether a cluster has told the process that it knows it by an earlier data directory."""
    record = read_record(data_dir)
    return record is not None and record.emptied_from is not None


def apply_permit(options: ServerOptions) -> ServerOptions:
    """Return ``options`` with what the permit allows. Raises ``InvalidArgument`` if a required permit is missing."""
    data_dir = options.data_dir
    if not options.require_permit:
        return options
    try:
        if is_member(data_dir) or DataDirectory(data_dir).restoring.exists():
            return attrs.evolve(options, no_bootstrap=True)
        permit, endpoints = _read_file(data_dir / PERMIT_NAME)
        may_rejoin = permit == REJOIN or options.rejoin_if_empty
        # A sibling needs no permit to join, because the disk has the data or the permit of process 0.
        is_permitted = may_rejoin or options.process_index or (permit and not was_emptied(data_dir))
    except (OSError, StorageError):
        return attrs.evolve(options, no_bootstrap=True)  # The process reports the cause when it opens the directory.
    if not is_permitted:
        raise InvalidArgument(
            f"the data directory {data_dir} of {options.role} {options.host} is empty: check that its volume is "
            "mounted. If the data is lost, run shardraft deploy install with --rejoin, "
            f"or write the word {REJOIN} into {data_dir / PERMIT_NAME}"
        )
    if options.peers and set(endpoints) - set(dict(options.peers).values()):
        # The --peer list never changes, so it may name no other host that still exists.
        others = tuple(each for each in endpoints if each != dict(options.peers)[options.host])
        options = attrs.evolve(options, peers=(), join=others, advertise=Endpoint.of(options.announced))
    may_found = permit == FOUND and not is_emptied_founder(options)
    return attrs.evolve(options, no_bootstrap=not may_found, rejoin_if_empty=may_rejoin)


def consume_permit(data_dir: Path) -> None:
    """Delete the directory's permit durably, if it has one. Raises ``StorageError``."""
    path = data_dir / PERMIT_NAME
    try:
        if path.exists():
            path.unlink()
            sync_directory(data_dir)
    except OSError as error:
        raise StorageError(f"{path} cannot be deleted ({error.strerror}): check the disk and its owner") from error
