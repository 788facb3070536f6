"""Decides which files of a machine's directory replace the installed ones, and copies them.

Root owns the copies, and only the service's group can read them. So a compromised service cannot change its settings.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from shardraft.deploy.environment_file import read_lines
from shardraft.deploy.files import TEMPORARY_PREFIX, write_file
from shardraft.deploy.install_record import RECORD
from shardraft.deploy.manifest import ARCHIVER, ARCHIVER_ENVIRONMENT, GATEWAY, MANIFEST, TOKENS, Manifest
from shardraft.errors import InvalidArgument
from shardraft.gateway.access_tokens import decode_tokens
from shardraft.storage.siblings import process_ids
from shardraft.tls.credentials import CERTIFICATE, Credentials, sibling_certificate
from shardraft.tls.crl_format import decode_lists

FILE_MODE: Final = 0o640
DIRECTORY_MODE: Final = 0o750 | stat.S_ISGID
"""With the set-group-ID bit, a new file has the service's group before it gets its final name."""
_REVOCATION_LIST: Final = "ca.crl"


def read_files(directory: Path, manifest: Manifest) -> dict[Path, bytes]:
    """Return the content of each file by its relative path. Raises ``InvalidArgument`` if the directory is unusable."""
    required = [manifest.environment_file, *([ARCHIVER_ENVIRONMENT] if "archive" in manifest.services else [])]
    required += [TOKENS] if manifest.tokens_modified else []
    files = {}
    for parent, _, names in os.walk(directory, onerror=_raise):
        for path in (Path(parent, name) for name in names if name != RECORD and not name.startswith(TEMPORARY_PREFIX)):
            if path.name == "ca.key":
                raise InvalidArgument(f"{path} is the key of a CA, which must not be on a machine: delete this copy")
            # systemd would misread an environment file that an editor on Windows has saved.
            is_text = path.name in required and path.suffix == ".env"
            data = "\n".join([*read_lines(path), ""]).encode() if is_text else path.read_bytes()
            files[path.relative_to(directory)] = data
    for name in required:
        if Path(name) not in files:
            raise InvalidArgument(f"{directory} has no {name}: copy the whole directory to this machine")
    if Path(TOKENS) in files:
        decode_tokens(files[Path(TOKENS)], directory / TOKENS)
    _check_certificates(directory, manifest)
    return dict(sorted(files.items()))


def _raise(error: OSError) -> None:
    raise error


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


def is_current(path: Path, data: bytes, manifest: Manifest, group: int) -> bool:
    """Returns whether the installed file is as ``copy_file`` would leave it."""
    if not path.is_file() or not has_access(path, FILE_MODE, group) or path.read_bytes() != data:
        return False
    return path.name != TOKENS or path.stat().st_mtime_ns <= _nanoseconds(manifest.tokens_modified)


def has_access(path: Path, mode: int, group: int) -> bool:
    status = path.stat()
    return (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)) == (os.geteuid(), group, mode)


def set_access(path: Path, mode: int, group: int) -> None:
    os.chown(path, os.geteuid(), group)
    path.chmod(mode)


def is_newer(installed: Path, data: bytes, manifest: Manifest) -> bool:
    """Returns whether ``installed`` is a newer token file or revocation list than ``data``.

    An older one would revive the access tokens or certificates that were revoked since.
    """
    if installed.name not in (TOKENS, _REVOCATION_LIST) or not installed.exists() or installed.read_bytes() == data:
        return False
    if installed.name == TOKENS:
        return installed.stat().st_mtime_ns > _nanoseconds(manifest.tokens_modified)
    try:
        held = _list_versions(installed.read_bytes())
    except InvalidArgument:
        return False  # A damaged list revokes nothing, and prevents a start.
    return any(held.get(issuer, version) > version for issuer, version in _list_versions(data).items())


def _list_versions(data: bytes) -> dict[bytes, tuple[int, float, int]]:
    """Return a key for the list of each CA in ``data``, by which newer lists sort later."""
    from cryptography import x509

    versions = {}
    for each in decode_lists(data):
        number = 0
        with suppress(x509.ExtensionNotFound):
            number = each.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number
        versions[each.issuer.public_bytes()] = (number, each.last_update_utc.timestamp(), len(each))
    return versions


def copy_file(path: Path, data: bytes, manifest: Manifest, group: int) -> None:
    write_file(path, data, FILE_MODE)
    set_access(path, FILE_MODE, group)
    if path.name == TOKENS:
        # From here on, a later time means that somebody has changed the installed file.
        os.utime(path, ns=(_nanoseconds(manifest.tokens_modified),) * 2)


def _nanoseconds(seconds: float) -> int:
    return round(seconds * 1e6) * 1000
