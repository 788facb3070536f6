"""Decodes and verifies X.509 certificate revocation lists (CRLs, RFC 5280).

``cryptography`` is slow to import, so import this module only when there is a list to read.
"""

from __future__ import annotations

import codecs
import hashlib
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import attrs
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from shardraft.errors import InvalidArgument
from shardraft.tls.chain import ChainMember

_PEM_LIST: Final = re.compile(rb"-----BEGIN X509 CRL-----[^-]*-----END X509 CRL-----")
_UNDECODABLE: Final = (
    ValueError,
    TypeError,
    KeyError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)


@attrs.frozen(slots=True)
class RevocationList:
    """A list whose signature was verified. ``issued`` and ``ends`` are Unix times."""

    authority: ChainMember
    authority_id: str
    """A digest of the CA's name and key, which is the same in all processes and survives a renewal of the CA."""
    number: int | None
    issued: int
    ends: int | None
    scope: bytes
    """The encoded distribution point, if any. Lists with different scopes may cover different certificates."""
    serials: frozenset[int]
    pem: bytes = attrs.field(repr=False, eq=False)

    def revokes(self, member: ChainMember) -> bool:
        return int(member.serial, 16) in self.serials and is_issued_by(member, self.authority)

    def is_older_than(self, other: RevocationList) -> bool:
        if self.number is not None and other.number is not None and self.number != other.number:
            return self.number < other.number
        if self.issued != other.issued:
            return self.issued < other.issued
        return not self.serials >= other.serials


def decode_lists(data: bytes) -> list[x509.CertificateRevocationList]:
    """Decode one DER list, or one or more PEM lists. Raises ``InvalidArgument``."""
    with suppress(*_UNDECODABLE):
        return [x509.load_der_x509_crl(data)]
    with suppress(*_UNDECODABLE):
        if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # PowerShell's redirection writes UTF-16.
            data = data.decode("utf-16").encode()
        # Comments may surround the lists, but the remains of a truncated list must not pass for a comment.
        if (blocks := _PEM_LIST.findall(data)) and b"-----" not in _PEM_LIST.sub(b"", data):
            return [x509.load_pem_x509_crl(block) for block in blocks]
    raise InvalidArgument("it is empty or damaged: it must contain only complete X.509 CRLs in PEM, or one in DER")


def verify_list(crl: x509.CertificateRevocationList, authorities: Sequence[ChainMember]) -> RevocationList:
    """Raises ``InvalidArgument`` unless ``crl`` is a complete list that one of ``authorities`` has signed."""
    try:
        authority, key = _signer_of(crl, authorities)
        numbers = [each.value.crl_number for each in crl.extensions if isinstance(each.value, x509.CRLNumber)]
        return RevocationList(
            authority,
            hashlib.sha256(_comparable(crl.issuer).encode() + key).hexdigest()[:16],
            numbers[0] if numbers else None,
            int(crl.last_update_utc.timestamp()),
            None if crl.next_update_utc is None else int(crl.next_update_utc.timestamp()),
            _scope_of(crl),
            frozenset(entry.serial_number for entry in crl),
            crl.public_bytes(Encoding.PEM),
        )
    except InvalidArgument:
        raise
    except _UNDECODABLE:
        raise InvalidArgument("a list in it is damaged") from None


def is_issued_by(member: ChainMember, authority: ChainMember) -> bool:
    """Returns whether ``authority`` has issued ``member``. Serial numbers are unique only within one CA."""
    try:
        _load(member).verify_directly_issued_by(_load(authority))
    except InvalidSignature:
        return False
    except _UNDECODABLE as error:
        if "issuer key type" in str(error):
            return False
        # OpenSSL accepts more encodings than ``cryptography``, and such a certificate must not escape its revocation.
        return str(member.issuer).casefold().split() == str(authority.subject).casefold().split()
    return True


def _load(member: ChainMember) -> x509.Certificate:
    return x509.load_pem_x509_certificate(member.pem.encode())


def _comparable(name: x509.Name) -> str:
    return name.rfc4514_string().casefold()


def _signer_of(crl: x509.CertificateRevocationList, authorities: Sequence[ChainMember]) -> tuple[ChainMember, bytes]:
    problem = "is from an unknown CA: append that CA's certificate to ca.crt, or remove its list"
    for authority in authorities:
        with suppress(*_UNDECODABLE):
            certificate = _load(authority)
            if _comparable(certificate.subject) == _comparable(crl.issuer):
                problem = "has an invalid signature"
                key: Any = certificate.public_key()
                if crl.is_signature_valid(key):
                    return authority, key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    raise InvalidArgument(f"the list of {crl.issuer.rfc4514_string()!r} {problem}")


def _scope_of(crl: x509.CertificateRevocationList) -> bytes:
    """Raises ``InvalidArgument`` for a partial list, which would readmit certificates if it replaced a complete one."""
    scope = b""
    for extension in crl.extensions:
        value = extension.value
        is_partial = isinstance(value, x509.DeltaCRLIndicator)
        if isinstance(value, x509.IssuingDistributionPoint):
            scope, is_partial = value.public_bytes(), bool(value.indirect_crl or value.only_some_reasons)
        if is_partial:
            raise InvalidArgument("delta, indirect and per-reason lists are not supported: use the CA's complete list")
        if extension.critical and isinstance(value, x509.UnrecognizedExtension):
            raise InvalidArgument(f"a list has the unsupported critical extension {extension.oid.dotted_string}")
    return scope
