"""Reads and checks the files of a machine's directory, and copies them.

Root owns the copies, and only the service's group can read them. So a compromised service cannot change its settings.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

import attrs

from shardraft.deploy.environment_file import read_environment, read_lines
from shardraft.deploy.files import TEMPORARY_PREFIX, write_file
from shardraft.deploy.installing.install_record import RECORD
from shardraft.deploy.installing.system import USER
from shardraft.deploy.manifest import ARCHIVER, ARCHIVER_ENVIRONMENT, CONFIG_DIR, GATEWAY, MANIFEST, TOKENS, Manifest
from shardraft.errors import InvalidArgument
from shardraft.gateway.access_tokens import decode_tokens
from shardraft.storage.siblings import process_ids
from shardraft.tls.credentials import CERTIFICATE, Credentials, sibling_certificate
from shardraft_router.endpoints import ENDPOINTS_FILE

FILE_MODE: Final = 0o640
DIRECTORY_MODE: Final = 0o750 | stat.S_ISGID
"""With the set-group-ID bit, a new file has the service's group before it gets its final name."""
TOKEN_RECORD: Final = "installed-tokens.json"
RETIRED_AUTHORITIES: Final = "retired-ca.pem"
"""The certificates of the CAs that an installation has removed from this machine."""
_RECORDS: Final = (RECORD, TOKEN_RECORD, RETIRED_AUTHORITIES)
"""The files that belong to a machine, and that no directory replaces."""


@attrs.frozen(slots=True)
class Step:
    """A line for the operator, and the action that it announces, if any."""

    text: str
    action: Callable[[], object] = attrs.field(default=lambda: None, repr=False)
    """Its ``repr`` may have the content of a file, such as a private key."""


def read_files(directory: Path, manifest: Manifest) -> dict[Path, bytes]:
    """Return the content of each file by its relative path. Raises ``InvalidArgument`` if the directory is unusable."""
    required = [manifest.environment_file, *([ARCHIVER_ENVIRONMENT] if "archive" in manifest.services else [])]
    required += [TOKENS] if manifest.tokens_modified else []
    files = {}
    for relative in directory_files(directory):
        path = directory / relative
        if path.name == "ca.key":
            raise InvalidArgument(f"{path} is the key of a CA, which must not be on a machine: delete this copy")
        # systemd would misread an environment file that an editor on Windows has saved.
        is_text = path.name in required and path.suffix == ".env"
        files[relative] = "\n".join([*read_lines(path), ""]).encode() if is_text else path.read_bytes()
    for name in required:
        if Path(name) not in files:
            raise InvalidArgument(f"{directory} has no {name}: copy the whole directory to this machine")
    if Path(TOKENS) in files:
        decode_tokens(files[Path(TOKENS)], directory / TOKENS)
    _check_encodings(directory, files, [name for name in required if name.endswith(".env")])
    _check_certificates(directory, manifest)
    return dict(sorted(files.items()))


def directory_files(directory: Path) -> Iterator[Path]:
    """Yield the relative path of each file, except a machine's records and the remains of interrupted writes."""
    for parent, children, names in os.walk(directory, onerror=_raise):
        children[:] = [name for name in children if not name.startswith(TEMPORARY_PREFIX)]
        for name in names:
            if name not in _RECORDS and not name.startswith(TEMPORARY_PREFIX):
                yield Path(parent, name).relative_to(directory)


def _raise(error: OSError) -> None:
    raise error


def _check_encodings(directory: Path, files: Iterable[Path], environment_files: Iterable[str]) -> None:
    """Raise ``InvalidArgument`` for a file that a service could not decode, before a rollout stops any machine."""
    named = {
        Path(value)
        for file_name in environment_files
        for name, value in read_environment(directory / file_name).items()
        if name.endswith(("_CONFIG", "_HEADERS_FILE"))
    }
    for relative in files:
        if relative.name == ENDPOINTS_FILE or CONFIG_DIR / relative in named:
            read_lines(directory / relative)


def _check_certificates(directory: Path, manifest: Manifest) -> None:
    """Raise ``InvalidArgument`` for certificates that would not work, before they replace ones that do."""
    siblings = process_ids(manifest.id, manifest.processes)[1:]
    certificates = [(manifest.name, name) for name in (CERTIFICATE, *map(sibling_certificate, siblings))]
    certificates += [(GATEWAY, CERTIFICATE), *([(ARCHIVER, CERTIFICATE)] if "archive" in manifest.services else [])]
    for holder, name in certificates:
        if defect := Credentials(directory / holder, certificate_name=name).defect():
            raise InvalidArgument(f"{directory / holder / name} cannot be installed: {defect}")


def needs_restart(name: Path, manifest: Manifest) -> bool:
    """Returns whether the host or learner may read this file only when it starts."""
    return name.parts[0] not in (manifest.name, GATEWAY, TOKENS, MANIFEST, ARCHIVER, ARCHIVER_ENVIRONMENT)


def is_current(path: Path, data: bytes, group: int) -> bool:
    """Returns whether the installed file is as ``copy_file`` would leave it."""
    return path.is_file() and has_access(path, FILE_MODE, group) and path.read_bytes() == data


def has_access(path: Path, mode: int, group: int) -> bool:
    status = path.stat()
    return (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)) == (os.geteuid(), group, mode)


def set_access(path: Path, mode: int, group: int) -> None:
    os.chown(path, os.geteuid(), group)
    path.chmod(mode)


def writing(path: Path) -> str:
    """Return the text of the step that copies a file to ``path``."""
    return f"write {path} (root:{USER}, mode {FILE_MODE:o})"


def copy_file(path: Path, data: bytes, group: int) -> None:
    write_file(path, data, FILE_MODE)
    set_access(path, FILE_MODE, group)
