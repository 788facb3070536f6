"""The chain of a certificate: the certificate itself, its intermediate CAs and its root CA."""

from __future__ import annotations

import ssl
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import attrs

from shardraft.tls.standard_context import StandardContext

WARNING_SECONDS: Final = 30 * 86_400
"""How long before a certificate expires to warn about it, but at most a fifth of its lifetime."""


def date_of(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(seconds))


@attrs.frozen(slots=True)
class ChainMember:
    """One certificate of a chain. ``begins`` and ``ends`` are Unix times, and ``serial`` is hexadecimal."""

    subject: tuple[tuple[str, str], ...]
    issuer: tuple[tuple[str, str], ...]
    serial: str
    begins: int
    ends: int
    pem: str = attrs.field(repr=False)

    @classmethod
    def of(cls, decoded: Mapping[str, Any], pem: str) -> ChainMember:
        """Convert a certificate in the format of ``getpeercert``."""
        return cls(
            tuple(pair for part in decoded["subject"] for pair in part),
            tuple(pair for part in decoded["issuer"] for pair in part),
            decoded["serialNumber"],
            ssl.cert_time_to_seconds(decoded["notBefore"]),
            ssl.cert_time_to_seconds(decoded["notAfter"]),
            pem,
        )

    @property
    def common_name(self) -> str:
        return dict(self.subject).get("commonName", "")

    @property
    def label(self) -> str:
        """The quoted name for messages."""
        return repr(self.common_name or ", ".join(text for _, text in self.subject))

    def date_warning(self) -> str:
        """Return a predicate if the certificate is not yet valid, has expired or expires soon, or else ""."""
        now = time.time()
        if now < self.begins:
            return f"is not yet valid: it begins on {date_of(self.begins)}"
        if now > self.ends:
            return f"has expired, on {date_of(self.ends)}"
        if self.ends - now < min(WARNING_SECONDS, (self.ends - self.begins) / 5):
            return f"expires on {date_of(self.ends)}: renew it"
        return ""


def verified_chain(connection: ssl.SSLObject) -> tuple[ChainMember, ...]:
    """Return the other side's chain, from its own certificate to the trusted CA; empty if it showed no certificate."""
    # The public method exists only from Python 3.13 on, and does not decode the certificates.
    members = connection._sslobj.get_verified_chain() or ()  # type: ignore[attr-defined]
    return tuple(ChainMember.of(each.get_info(), each.public_bytes()) for each in members)


def authorities_of(context: ssl.SSLContext) -> list[ChainMember]:
    """Return the CAs that ``context`` trusts."""
    pairs = zip(context.get_ca_certs(), context.get_ca_certs(binary_form=True), strict=True)
    return [ChainMember.of(decoded, ssl.DER_cert_to_PEM_cert(der)) for decoded, der in pairs]


def authorities_in(path: Path) -> list[ChainMember]:
    """Return the CAs in the PEM file ``path``. Raises ``OSError``."""
    context = StandardContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(path)
    return authorities_of(context)


def appended_authorities(path: Path, leaf: ChainMember) -> list[ChainMember]:
    """Return the CAs that follow ``leaf`` in the file ``path``."""
    return [each for each in authorities_in(path) if (each.subject, each.serial) != (leaf.subject, leaf.serial)]


def own_chain(
    leaf: ChainMember, trusted: Sequence[ChainMember], appended: Sequence[ChainMember]
) -> tuple[ChainMember, ...]:
    """Return ``leaf`` and as many of its issuers as are known.

    OpenSSL reveals only the chain of a successful handshake, but an expired chain must be described too.
    """
    chain = [leaf]
    while True:
        last = chain[-1]
        issuers = [each for each in {*trusted, *appended} if each.subject == last.issuer and each not in chain]
        if len(issuers) > 1:  # A CA with a new key may have kept its name.
            from shardraft.tls.crl_format import is_issued_by

            issuers = [each for each in issuers if is_issued_by(last, each)]
        if not issuers or (last.subject == last.issuer and last in trusted):
            return tuple(chain)
        chain.append(max(issuers, key=lambda each: (each in trusted, each.ends)))
