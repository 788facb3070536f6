"""Decides whether ``deploy install`` may take over a machine that was set up by hand."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from shardraft.deploy.environment_file import read_environment, variables_of
from shardraft.deploy.manifest import ARCHIVER, Manifest
from shardraft.errors import Conflict
from shardraft.server.permits import is_member
from shardraft.tls.credentials import TRUSTED

ORIGINAL: Final = "adopted.env"
"""In a machine's directory, the environment file from which ``deploy adopt`` has described the machine."""


def is_adopted(config_dir: Path, data_dir: Path, files: Mapping[Path, bytes], manifest: Manifest) -> bool:
    """Returns whether the machine is the one that ``deploy adopt`` wrote ``files`` for.

    Raises ``Conflict`` if the installation would lose a setting, the data or an archiver of that machine.
    """
    installed = config_dir / manifest.environment_file
    if Path(ORIGINAL) not in files or not installed.exists():
        return False
    variables = read_environment(installed)
    if variables != variables_of(files[Path(ORIGINAL)].decode(errors="replace").split("\n")):
        raise Conflict(
            f"{installed} differs from the file that shardraft deploy adopt was given: copy it to {ORIGINAL} in this "
            f"machine's directory, and make the same changes in {manifest.environment_file} there"
        )
    trusted = Path(variables.get(f"SHARDRAFT_{manifest.role.upper()}_CERTIFICATES", ""), TRUSTED)
    if not trusted.is_file() or not _share_a_certificate(trusted.read_bytes(), files[Path(manifest.name, TRUSTED)]):
        raise Conflict(
            f"{trusted} lacks the CA that shardraft deploy adopt was given: adopt the cluster with its own CA"
        )
    if not is_member(data_dir):
        raise Conflict(
            f"{data_dir} does not have the data of {manifest.role} {manifest.id}: "
            "mount or move its data directory there, or name that directory in the description"
        )
    if (config_dir / ARCHIVER).exists() and "archive" not in manifest.services:
        raise Conflict(
            f"the installation would delete {config_dir / ARCHIVER}, and stop the archiver: "
            f"run shardraft deploy update with --archiver {manifest.address}, or move that directory away"
        )
    return True


def _share_a_certificate(one: bytes, other: bytes) -> bool:
    from cryptography import x509

    try:
        return not set(x509.load_pem_x509_certificates(one)).isdisjoint(x509.load_pem_x509_certificates(other))
    except ValueError:
        return False
