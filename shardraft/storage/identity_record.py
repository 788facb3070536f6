"""The file that holds a directory's ``IdentityRecord``."""

from __future__ import annotations

import json
import zlib
from pathlib import Path
from typing import Any, Final

import attrs

from shardraft.errors import StorageError
from shardraft.host.identity.record import IdentityRecord, LostReplica
from shardraft.platform.durable import replace_file
from shardraft.shards.founding import Directory, Vote

RECORD_NAME: Final = "founding.json"
_FORMAT_VERSION: Final = 1


def write_record(data_dir: Path, record: IdentityRecord) -> None:
    """Replace the directory's record atomically and durably. Raises ``StorageError``."""
    content = {
        "format": _FORMAT_VERSION,
        "founding_id": record.founding_id.hex(),
        "directory": attrs.astuple(record.directory),
        "vote": [record.vote.promised, record.vote.accepted, record.vote.proposal.hex()],
        "founders": sorted(record.founders.items()),
        "peers": sorted((host, *attrs.astuple(directory)) for host, directory in record.peers.items()),
        "emptied_from": None if record.emptied_from is None else record.emptied_from.hex(),
        "lost": [attrs.astuple(lost) for lost in record.lost],
        "deferred": sorted(record.deferred.items()),
    }
    path = data_dir / RECORD_NAME
    try:
        replace_file(path, json.dumps(content | {"checksum": _checksum(content)}).encode())
    except OSError as error:
        raise StorageError(f"{path} cannot be written ({error.strerror}): check the disk") from error


def read_record(data_dir: Path) -> IdentityRecord | None:
    """Return the directory's record, or None if it has none.

    Raises ``StorageError`` if the file is unreadable, corrupt or of a newer format.
    """
    path = data_dir / RECORD_NAME
    try:
        content = json.loads(path.read_bytes())
        if content.pop("checksum") != _checksum(content):
            raise ValueError("wrong checksum")
        if content["format"] != _FORMAT_VERSION:
            raise StorageError(f"{path} has format {content['format']}: use the newer version that wrote it")
        return _decode(content)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StorageError(f"{path} cannot be read ({error.strerror}): check the disk") from error
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise StorageError(
            f"{path} is damaged ({error}): replace this host, or start it on an empty directory with --rejoin-if-empty"
        ) from error


def _checksum(content: dict[str, Any]) -> int:
    return zlib.crc32(json.dumps(content, sort_keys=True).encode())


def _decode(content: dict[str, Any]) -> IdentityRecord:
    promised, accepted, proposal = content["vote"]
    return IdentityRecord(
        directory=Directory(*content["directory"]),
        founding_id=bytes.fromhex(content["founding_id"]),
        vote=Vote(promised, accepted, bytes.fromhex(proposal)),
        founders=dict(content["founders"]),
        peers={host: Directory(*directory) for host, *directory in content["peers"]},
        emptied_from=None if content["emptied_from"] is None else bytes.fromhex(content["emptied_from"]),
        lost=tuple(LostReplica(*lost) for lost in content["lost"]),
        deferred=dict(content.get("deferred", ())),
    )
