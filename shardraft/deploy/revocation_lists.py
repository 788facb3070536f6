"""Combines the installed revocation lists with those of a directory, so that no revocation is lost."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

import attrs
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from shardraft.errors import InvalidArgument
from shardraft.tls.crl_format import decode_lists


@attrs.frozen(slots=True, kw_only=True)
class MergedLists:
    data: bytes
    """The content for ``ca.crl``, which is empty if there is no list."""
    keeps_installed: bool
    """Whether an installed list stays, because the directory's list of that CA is older, incomplete or missing."""
    omits_revocations: bool
    """Whether the directory revokes a certificate that ``data`` does not. Only the CA can combine two of its lists."""


def merge_lists(installed: bytes, offered: bytes, authorities: Iterable[x509.Certificate]) -> MergedLists:
    """Choose a list for each CA. An installed list is dropped only if its CA is not among ``authorities``."""
    trusted = {authority.subject for authority in authorities}
    chosen = {crl.issuer: crl for crl in sorted(lists_in(offered), key=_version)}
    keeps_installed = omits_revocations = False
    for held in sorted(lists_in(installed), key=_version):
        other = chosen.get(held.issuer)
        if held.issuer in trusted and (other is None or not _replaces(other, held)):
            chosen[held.issuer], keeps_installed = held, True
            omits_revocations |= other is not None and not _includes(held, other)
    data = encode_lists(chosen.values()) if keeps_installed else offered
    return MergedLists(data=data, keeps_installed=keeps_installed, omits_revocations=omits_revocations)


def lists_in(data: bytes) -> list[x509.CertificateRevocationList]:
    try:
        return decode_lists(data)
    except InvalidArgument:
        return []  # A damaged list revokes nothing, and prevents a start.


def encode_lists(lists: Iterable[x509.CertificateRevocationList]) -> bytes:
    return b"".join(crl.public_bytes(Encoding.PEM) for crl in lists)


def serials_of(crl: x509.CertificateRevocationList) -> set[int]:
    return {entry.serial_number for entry in crl}


def _replaces(offered: x509.CertificateRevocationList, held: x509.CertificateRevocationList) -> bool:
    # A running process ignores a list with a lower number, even if that list has more entries.
    return _version(offered) >= _version(held) and _includes(offered, held)


def _includes(crl: x509.CertificateRevocationList, other: x509.CertificateRevocationList) -> bool:
    """Returns whether ``crl`` has the revocations of ``other``. Only an outside CA removes expired entries."""
    is_outside = "CN=shardraft CA " not in crl.issuer.rfc4514_string()
    return is_outside or serials_of(crl) >= serials_of(other)


def _version(crl: x509.CertificateRevocationList) -> tuple[int, float, int]:
    """Return a key by which the newer lists of a CA sort later."""
    number = 0
    with suppress(x509.ExtensionNotFound):
        number = crl.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number
    return number, crl.last_update_utc.timestamp(), len(crl)
