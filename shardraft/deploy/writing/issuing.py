"""Keeps the certificates in a deployment's CA directory current, and copies them to their holders' directories."""

from __future__ import annotations

import re
import shutil
import time
from collections.abc import Collection
from pathlib import Path

from cryptography import x509

from shardraft.access.grants import Grant
from shardraft.access.roles import Principal
from shardraft.deploy.files import PRIVATE, PUBLIC, write_file
from shardraft.deploy.revocation_lists import lists_in, serials_of
from shardraft.deploy.writing.rendering import Holder
from shardraft.errors import InvalidArgument
from shardraft.tls.authority import Authority
from shardraft.tls.chain import authorities_in
from shardraft.tls.credentials import CERTIFICATE, KEY, TRUSTED, Credentials, sibling_certificate, sibling_certificates
from shardraft.tls.revocation import REVOKED


def is_current(authority: Authority, holder: Holder, *, keeps_former: bool = False) -> bool:
    """Returns whether the holder's certificates are complete, match it, are not revoked and do not expire soon.

    With ``keeps_former``, those of another CA are current until they expire, because not everyone trusts this CA yet.
    """
    folder = authority.folder / holder.name
    is_own = authority.current_serial(holder.name) is not None
    if not (is_own or keeps_former) or not served_names(folder).issuperset(holder.serves):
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
        if certificate.principal != Principal(authority.cluster, holder.grants, host):
            return False
        # Only the certificate's own dates count, because a renewal does not extend the CA.
        is_due = certificate.chain[0].date_warning() if is_own else certificate.ends < time.time()
        if is_due or credentials.revocations.why_revoked(certificate.chain):
            return False
    return True


def served_names(folder: Path) -> set[str]:
    """Return the DNS names and addresses of the certificate in ``folder``. A missing or damaged one has none."""
    try:
        certificate = x509.load_pem_x509_certificate((folder / CERTIFICATE).read_bytes())
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (FileNotFoundError, ValueError, x509.ExtensionNotFound):
        return set()
    return {str(name.value) for name in names if isinstance(name, x509.DNSName | x509.IPAddress)}


def principal_in(folder: Path) -> Principal:
    """Return the holder that the certificate in ``folder`` names. Raises ``InvalidArgument``."""
    try:
        certificate = x509.load_pem_x509_certificate((folder / CERTIFICATE).read_bytes())
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return Principal.named(names.get_values_for_type(x509.UniformResourceIdentifier))
    except (FileNotFoundError, ValueError, x509.ExtensionNotFound):
        raise InvalidArgument(
            f"{folder / CERTIFICATE} is missing or names no role, so its holder's rights are unknown: restore that file"
        ) from None


def grants_in(folder: Path) -> tuple[Grant, ...]:
    """Return the grants of the certificate in ``folder``. A missing or damaged one has none."""
    try:
        return principal_in(folder).grants
    except (InvalidArgument, OSError):
        return ()


def revoked_serials(folder: Path) -> set[int]:
    """Return the serial numbers in the revocation lists in ``folder``."""
    path = folder / REVOKED
    return {serial for crl in lists_in(path.read_bytes()) for serial in serials_of(crl)} if path.exists() else set()


def issue(authority: Authority, holder: Holder, days: int, *, dropped: Collection[str] = ()) -> None:
    """Issue the holder's certificates. They keep added names, such as a load balancer's, except those ``dropped``."""
    added = served_names(authority.folder / holder.name).difference(holder.serves, dropped)
    authority.issue(
        holder.name,
        holder.grants,
        host=holder.host,
        siblings=holder.siblings,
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
    credentials = Credentials(target)
    # ``authority_warning`` reports the CA's expiry once, and with the remedy.
    is_authority_due = any(member.date_warning() for member in credentials.certificate.chain[1:])
    return "" if is_authority_due else credentials.warning()


def authority_warning(authority: Authority) -> str:
    """Return a warning if the CA has expired or expires soon, or else ""."""
    for member in authorities_in(authority.folder / TRUSTED):
        if int(member.serial, 16) == authority.certificate.serial_number and (problem := member.date_warning()):
            remedy = "replace it, beginning with shardraft deploy update --rotate-ca start"
            return f"the CA in {authority.folder} {problem.removesuffix(': renew it')}: {remedy}"
    return ""


def combine_lists(authority: Authority) -> None:
    """Sign one list with all revocations, if the operator has added a machine's installed list to the CA's file."""
    path = authority.folder / REVOKED
    data = path.read_bytes() if path.exists() else b""
    own = [crl for crl in lists_in(data) if crl.issuer == authority.certificate.subject]
    copies = (each.with_name(REVOKED) for each in authority.folder.glob(f"[!.]*/{CERTIFICATE}"))
    if len(own) > 1 or (own and not all(each.exists() and each.read_bytes() == data for each in copies)):
        authority.revoke([])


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
