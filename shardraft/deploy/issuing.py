"""Keeps the certificates in a deployment's CA directory current, and copies them to their holders' directories."""

from __future__ import annotations

import re
import shutil
from collections.abc import Collection
from pathlib import Path

from cryptography import x509

from shardraft.deploy.files import PRIVATE, PUBLIC, write_file
from shardraft.deploy.rendering import Holder
from shardraft.errors import InvalidArgument
from shardraft.tls.authority import Authority
from shardraft.tls.credentials import CERTIFICATE, KEY, TRUSTED, Credentials, sibling_certificate, sibling_certificates
from shardraft.tls.revocation import REVOKED
from shardraft.tls.roles import Principal


def is_current(authority: Authority, holder: Holder) -> bool:
    """Returns whether the holder's certificates are complete, match it, are not revoked and do not expire soon."""
    folder = authority.folder / holder.name
    if authority.current_serial(holder.name) is None or not _served_names(folder).issuperset(holder.serves):
        return False
    hosts = {CERTIFICATE: holder.host} | {sibling_certificate(each): each for each in holder.siblings}
    # ``Credentials`` would wait for a missing file, as during a renewal.
    if not all((folder / name).exists() for name in hosts):
        return False
    for name, host in hosts.items():
        try:
            credentials = Credentials(folder, certificate_name=name)
        except InvalidArgument:
            return False
        certificate = credentials.certificate
        if certificate.principal != Principal(authority.cluster, holder.role, host, holder.prefix):
            return False
        # Only the certificate's own dates count, because a renewal does not extend the CA.
        if certificate.chain[0].date_warning() or credentials.revocations.why_revoked(certificate.chain):
            return False
    return True


def _served_names(folder: Path) -> set[str]:
    certificate = x509.load_pem_x509_certificate((folder / CERTIFICATE).read_bytes())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return {str(name.value) for name in names if isinstance(name, x509.DNSName | x509.IPAddress)}


def issue(authority: Authority, holder: Holder, days: int) -> None:
    """Issue the holder's certificates. They keep the names that the operator has added, such as a load balancer's."""
    is_renewal = authority.current_serial(holder.name) is not None
    added = _served_names(authority.folder / holder.name).difference(holder.serves) if is_renewal else ()
    authority.issue(
        holder.name,
        holder.role,
        host=holder.host,
        siblings=holder.siblings,
        prefix=holder.prefix,
        serves=[*holder.serves, *sorted(added)],
        days=days,
    )


def copy_certificates(authority: Authority, holder: Holder, target: Path) -> str:
    """Copy the holder's files and the CA's public files to ``target``. Returns a warning about the result, or ""."""
    for name in (TRUSTED, REVOKED):
        if (authority.folder / name).exists():
            write_file(target / name, (authority.folder / name).read_bytes())
    for name in (KEY, CERTIFICATE, *map(sibling_certificate, holder.siblings)):
        data = (authority.folder / holder.name / name).read_bytes()
        write_file(target / name, data, PRIVATE if name == KEY else PUBLIC)
    for sibling, path in sibling_certificates(target).items():
        if sibling not in holder.siblings:
            path.unlink()
    return Credentials(target).warning()


def revoke(authority: Authority, names: Collection[str]) -> None:
    """Revoke every certificate that was ever issued under one of ``names``, and delete their keys."""
    if serials := [serial for serial, name in authority.issued().items() if name in names]:
        authority.revoke(serials)
    for name in names:
        if (authority.folder / name).exists():
            shutil.rmtree(authority.folder / name)


def certified_ids(authority: Authority) -> set[int]:
    """Return the ids of all machines in the CA's record, including those that were set up by hand."""
    names = (re.fullmatch(r"(?:host|learner)-([0-9]+)", name) for name in authority.issued().values())
    return {int(name[1]) for name in names if name}
