"""Decides whether ``deploy install`` may take over a machine that was set up by hand."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from cryptography import x509

from shardraft.deploy.environment_file import read_environment, variables_of
from shardraft.deploy.installing.units import file_name, main_unit, read_overrides, settings_of
from shardraft.deploy.manifest import ARCHIVER, GATEWAY, Manifest
from shardraft.deploy.revocation_lists import merge_lists
from shardraft.deploy.writing import issuing
from shardraft.errors import Conflict
from shardraft.server.startup.permits import is_member
from shardraft.tls.credentials import TRUSTED
from shardraft.tls.revocation import REVOKED
from shardraft_router.endpoints import ENDPOINTS_FILE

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
    if _certificates(_content(trusted)).isdisjoint(_certificates(files[Path(manifest.name, TRUSTED)])):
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


def check_rights(directory: Path, config_dir: Path, unit_dir: Path, manifest: Manifest) -> None:
    """Raise ``Conflict`` if installing ``directory`` would change a right, or leave a process out of revocations.

    ``deploy adopt`` has seen only the environment files and the CA's directory, and the machine may differ from both.
    """
    _check_unit(unit_dir, manifest)
    variables, prefix = read_environment(config_dir / manifest.environment_file), f"SHARDRAFT_{manifest.role.upper()}_"
    _check_trust(Path(variables[f"{prefix}CERTIFICATES"]), directory / manifest.name)
    if variables.get(f"{prefix}HTTP") and (used := variables.get(f"{prefix}HTTP_CERTIFICATES")):
        _check_gateway(Path(used), directory / GATEWAY, manifest)
    if (config_dir / GATEWAY).exists():  # A separate gateway may use it.
        _check_gateway(config_dir / GATEWAY, directory / GATEWAY, manifest)
    _check_other_services(directory, config_dir, manifest)


def _check_unit(unit_dir: Path, manifest: Manifest) -> None:
    """Refuse options in the unit, which is replaced, and certificates in its overrides, which take precedence."""
    unit = main_unit(manifest)
    path = unit_dir / file_name(unit)
    replaced = _options_in([path.read_text(errors="replace")] if path.is_file() else [], manifest)
    kept = _options_in(read_overrides(unit_dir, unit), manifest)
    unseen = [each for each in replaced if each not in ("--id", "--data-dir")]
    unseen += [each for each in kept if each.lower().endswith("certificates")]
    if unseen:
        raise Conflict(
            f"the unit {unit} sets {unseen[0]}, which shardraft deploy adopt has not seen: move that option into "
            f"{manifest.environment_file}, both on the machine and in its directory; see systemctl cat {unit}"
        )


def _options_in(texts: list[str], manifest: Manifest) -> list[str]:
    values = [value for name, value in settings_of(texts, manifest.id) if name in ("ExecStart", "Environment")]
    return re.findall(r"(?<!\S)--[a-z-]+|SHARDRAFT_\w+", " ".join(values))


def _check_gateway(held: Path, offered: Path, manifest: Manifest) -> None:
    present, planned = issuing.principal_in(held), issuing.principal_in(offered)
    if (present.cluster, set(present.grants)) != (planned.cluster, set(planned.grants)):
        first, *others = present.grants
        single = {"gateway_role": first.role, "gateway_prefix": first.prefix_text}
        fields = {"gateway_grants": list(map(str, present.grants))} if others else single
        raise Conflict(
            f"the gateway's certificate in {held} is {present}, and would become {planned}: set "
            f"{json.dumps(fields)[1:-1]} for {manifest.address} in cluster.json, in place of its gateway's other "
            f"fields, and run shardraft deploy update with --keep-former. If no process uses {held}, move it away "
            "instead"
        )
    _check_trust(held, offered)


def _check_trust(held: Path, offered: Path) -> None:
    """Refuse a directory that admits other certificates than the one that it replaces."""
    trusted = _certificates(_content(offered / TRUSTED))
    if trusted != _certificates(_content(held / TRUSTED)):
        raise Conflict(
            f"{held / TRUSTED} lists other CAs than the deployment's ca/{TRUSTED}: "
            "make both files list the same CAs, and run shardraft deploy update"
        )
    if merge_lists(_content(held / REVOKED), _content(offered / REVOKED), trusted).keeps_installed:
        raise Conflict(
            f"{held / REVOKED} has revocations that the deployment lacks: "
            f"append it to ca/{REVOKED} in the deployment, and run shardraft deploy update"
        )


def _check_other_services(directory: Path, config_dir: Path, manifest: Manifest) -> None:
    """Refuse a service whose certificates are neither in the machine's directory nor a client's directory."""
    managed = [config_dir / name for name in (manifest.name, GATEWAY, ARCHIVER) if (directory / name).exists()]
    for path in sorted(config_dir.glob("*.env")):
        variables = {} if (directory / path.name).exists() else read_environment(path)
        for name, value in variables.items():
            is_certificates = value and re.fullmatch(r"SHARDRAFT_\w*CERTIFICATES", name)
            if is_certificates and Path(value) not in managed and not Path(value, ENDPOINTS_FILE).exists():
                raise Conflict(
                    f"{path} names the certificates in {value}, which would miss revocations and a new CA. "
                    f"For an archiver, run shardraft deploy update with --archiver {manifest.address}. "
                    "For another service, copy its client's directory from the deployment there, now and whenever "
                    f"an update lists it. If no service uses {path}, move it away"
                )


def _content(path: Path) -> bytes:
    return path.read_bytes() if path.is_file() else b""


def _certificates(data: bytes) -> set[x509.Certificate]:
    try:
        return set(x509.load_pem_x509_certificates(data))
    except ValueError:
        return set()
