"""Decodes and verifies X.509 certificate revocation lists (CRLs, RFC 5280).

``cryptography`` is slow to import, so import this module only when there is a list to read.
"""

from __future__ import annotations

import base64
import codecs
import hashlib
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

import attrs
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from shardraft.errors import InvalidArgument
from shardraft.tls.chain import ChainMember

_PEM_BLOCK: Final = re.compile(rb"-----BEGIN ([A-Z0-9 ]{1,40})-----([^-]*)-----END \1-----")
_BARE_BASE64: Final = re.compile(rb"^MI[A-Za-z0-9+/=]{30,}$(?:\n[A-Za-z0-9+/=]+$)*", re.MULTILINE)
"""Lines of base64 without PEM's header. "MI" encodes the beginning of a DER sequence of at least 128 bytes."""
_EMBEDDED_BASE64: Final = re.compile(rb"^[^#\n]*MI[A-Za-z0-9+/]{60}", re.MULTILINE)
"""The beginning of a DER sequence in base64, anywhere in a line but after a "#"."""
_PEM_IN_BASE64: Final = base64.b64encode(b"-----BEGIN X509")
_BYTE_ORDER_MARK: Final = re.compile(b"|".join((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)))
_DER_TAG: Final = re.compile(rb"[\x02\x03\x06]")
"""Bytes that occur in every DER list, and in no text."""
_EXPECTED: Final = "it must contain only complete X.509 CRLs in PEM or base64, or one in DER"
_WEAK_HASHES: Final = {"sha1": "SHA-1", "md5": "MD5"}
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
    restriction: str
    """The only kind of certificate that the list covers, or "" if it covers all kinds."""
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

    def covers(self, earlier: RevocationList) -> bool:
        """Returns whether this list can replace an earlier list of its CA without losing a revocation.

        Another distribution point can be a new address of the same list, or another partition. Only the entries
        distinguish the two.
        """
        if self.scope in (b"", earlier.scope):
            return True
        return self.restriction in ("", earlier.restriction) and self.serials >= earlier.serials


class UnverifiedList:
    """A saved list whose CA's certificate is not available until a peer presents it. Raises ``InvalidArgument``."""

    def __init__(self, crl: x509.CertificateRevocationList) -> None:
        self.crl = crl
        try:
            self.pem = crl.public_bytes(Encoding.PEM)
            self._serials = frozenset(entry.serial_number for entry in crl)
        except _UNDECODABLE:
            raise InvalidArgument("a list in it is damaged") from None

    def revokes(self, member: ChainMember, chain: Sequence[ChainMember]) -> bool:
        if int(member.serial, 16) in self._serials:
            with suppress(InvalidArgument, *_UNDECODABLE):  # The list's CA is not in this chain.
                return is_issued_by(member, _signer_of(self.crl, chain))
        return False


def decode_lists(data: bytes) -> list[x509.CertificateRevocationList]:
    """Decode one list in DER, or any number in PEM or base64. Raises ``InvalidArgument``.

    Comments and PEM certificates are skipped, so a certificate in the file adds no trust.
    """
    with suppress(*_UNDECODABLE):
        return [x509.load_der_x509_crl(data)]
    try:
        return _decode_text(data)
    except InvalidArgument:
        raise
    except _UNDECODABLE:
        raise InvalidArgument(f"it is empty or damaged: {_EXPECTED}") from None


def _normalize(data: bytes) -> bytes:
    """Return the text with its lists in ASCII, and without empty lines, indentation or quotes around a line.

    PowerShell's redirection writes UTF-16, even if it appends to ASCII, so one file can have both encodings.
    """
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) and not re.search(rb"[ -~]{64}", data):
        data = data.decode("utf-16").encode()
    lines = _BYTE_ORDER_MARK.sub(b"", data).replace(b"\0", b"").splitlines()
    return b"\n".join(filter(None, (line.strip().strip(b"\"'") for line in lines)))


def _check_comments(text: bytes) -> None:
    """Raise an error if text that would be skipped contains a list, whose revocations would be lost silently."""
    if b"-----" in text or _DER_TAG.search(text):
        raise ValueError("a list is truncated, or appended in DER")
    if _PEM_IN_BASE64 in text:
        raise InvalidArgument("it has PEM that is encoded in base64, as in a Kubernetes secret: decode it first")
    if _EMBEDDED_BASE64.search(text):
        raise InvalidArgument("it has base64 on a line with other text: put each list on lines of its own")


def _decode_text(data: bytes) -> list[x509.CertificateRevocationList]:
    text = _normalize(data)
    if re.match(rb'\{\s*"', text):
        raise InvalidArgument("it is JSON: save only the value of the field that contains the list")
    blocks, rest = _PEM_BLOCK.findall(text), _PEM_BLOCK.sub(b"\n", text)
    _check_comments(_BARE_BASE64.sub(b"", rest))
    lists = []
    for label, body in blocks:
        try:
            lists.append(x509.load_der_x509_crl(base64.b64decode(b"".join(body.split()), validate=True)))
        except _UNDECODABLE:
            if label.endswith(b"CRL"):
                raise
            if not label.endswith(b"CERTIFICATE"):
                raise InvalidArgument(f"it has a PEM block of type {label.decode()}: {_EXPECTED}") from None
    lists += [x509.load_der_x509_crl(der) for lines in _BARE_BASE64.findall(rest) for der in _split_base64(lines)]
    if blocks and not lists:
        raise InvalidArgument(f"it has a certificate but no list: {_EXPECTED}")
    if not lists:
        raise ValueError("the text has no list")
    return lists


def _split_base64(lines: bytes) -> Iterator[bytes]:
    """Decode concatenated DER sequences in base64. Padding may be absent between them, so their lengths are used."""
    text, start = b"".join(lines.split()), 0
    while start < len(text):
        _, length_form, *following = base64.b64decode(text[start : start + 8])
        length_bytes = length_form & 0x7F
        size = 2 + length_bytes + int.from_bytes(following[:length_bytes])
        end = start + (size + 2) // 3 * 4
        yield base64.b64decode(text[start:end])
        start = end


def verify_list(crl: x509.CertificateRevocationList, authorities: Sequence[ChainMember]) -> RevocationList:
    """Raises ``InvalidArgument`` unless ``crl`` is a complete list that one of ``authorities`` has signed."""
    try:
        authority = _signer_of(crl, authorities)
        numbers = [each.value.crl_number for each in crl.extensions if isinstance(each.value, x509.CRLNumber)]
        return RevocationList(
            authority,
            authority_id_of(authority),
            numbers[0] if numbers else None,
            int(crl.last_update_utc.timestamp()),
            None if crl.next_update_utc is None else int(crl.next_update_utc.timestamp()),
            *_scope_of(crl),
            frozenset(entry.serial_number for entry in crl),
            crl.public_bytes(Encoding.PEM),
        )
    except InvalidArgument:
        raise
    except _UNDECODABLE:
        raise InvalidArgument("a list in it is damaged") from None


def authority_id_of(authority: ChainMember) -> str:
    """Return the ``authority_id`` of this CA's lists, or "" if its certificate cannot be decoded."""
    try:
        certificate = _load(authority)
        key = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        return hashlib.sha256(_comparable(certificate.subject).encode() + key).hexdigest()[:16]
    except _UNDECODABLE:
        return ""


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


def _signer_of(crl: x509.CertificateRevocationList, authorities: Sequence[ChainMember]) -> ChainMember:
    problem = (
        "is from an unknown CA: append that CA's certificate to ca.crt, "
        "or remove its list if its certificates are no longer accepted"
    )
    for authority in authorities:
        with suppress(*_UNDECODABLE):
            certificate = _load(authority)
            if _comparable(certificate.subject) == _comparable(crl.issuer):
                problem = _signature_problem(crl)
                key: Any = certificate.public_key()
                if crl.is_signature_valid(key):
                    return authority
    raise InvalidArgument(f"the list of {crl.issuer.rfc4514_string()!r} {problem}")


def _signature_problem(crl: x509.CertificateRevocationList) -> str:
    """Explain a failed verification. ``cryptography`` reports an algorithm that it refuses as an invalid signature."""
    try:
        digest = crl.signature_hash_algorithm
        algorithm = None if digest is None else _WEAK_HASHES.get(digest.name)
    except UnsupportedAlgorithm:
        algorithm = f"the algorithm {crl.signature_algorithm_oid.dotted_string}"
    if algorithm is None:
        return "has an invalid signature"
    return f"is signed with {algorithm}, which is not supported: have the CA sign it with SHA-256"


def _scope_of(crl: x509.CertificateRevocationList) -> tuple[bytes, str]:
    """Return the list's ``scope`` and ``restriction``. Raises ``InvalidArgument`` for an unsupported kind of list."""
    scope, restriction = b"", ""
    for extension in crl.extensions:
        value = extension.value
        is_partial = isinstance(value, x509.DeltaCRLIndicator)
        if isinstance(value, x509.IssuingDistributionPoint):
            scope, is_partial = value.public_bytes(), bool(value.indirect_crl or value.only_some_reasons)
            kinds = {
                "user": value.only_contains_user_certs,
                "CA": value.only_contains_ca_certs,
                "attribute": value.only_contains_attribute_certs,
            }
            restriction = next((kind for kind, is_only in kinds.items() if is_only), "")
        if is_partial:
            raise InvalidArgument("delta, indirect and per-reason lists are not supported: use the CA's complete list")
        if extension.critical and isinstance(value, x509.UnrecognizedExtension):
            raise InvalidArgument(f"a list has the unsupported critical extension {extension.oid.dotted_string}")
    return scope, restriction
