"""The certificate that a gateway shows to its HTTPS callers, which may come from any CA."""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import NoReturn

from shardraft.errors import InvalidArgument
from shardraft.tls.chain import ChainMember
from shardraft.tls.credentials import Credentials, joined_warnings
from shardraft.tls.file_mounts import mount_warning
from shardraft.tls.standard_context import StandardContext


class HttpsCertificate:
    """A server context for the files ``certificate`` and ``key``. Raises ``InvalidArgument`` if they are unusable.

    Callers' certificates are verified only against the CAs of ``credentials``, so the issuer of this certificate gains
    no trust. Without ``credentials``, callers are not asked for a certificate.
    """

    def __init__(self, certificate: Path, key: Path, credentials: Credentials | None) -> None:
        self._certificate, self._key = certificate.absolute(), key.absolute()
        self._credentials = credentials
        self._fault = ""
        self._stamp = self._stamp_now()
        self._load()

    def context(self) -> ssl.SSLContext:
        """Return the context for a new connection."""
        self.refresh()
        return self._context

    def refresh(self) -> None:
        """Reload changed files. While they are unusable, as during a renewal, the previous certificate stays in use."""
        stamp, trusted = self._stamp_now(), self._trusted_now()
        if stamp != self._stamp or trusted != self._trusted or self._fault:
            self._stamp = stamp
            try:
                self._load()
                self._fault = ""
            except InvalidArgument as error:
                self._fault = str(error)
                if not self._trusted <= trusted:
                    # A CA cannot be removed from the previous context, so that context must accept no certificate.
                    self._context.verify_mode = ssl.CERT_NONE

    def warning(self) -> str:
        dates = self.leaf.date_warning()
        return joined_warnings(
            self._fault,
            dates and f"the HTTPS certificate {self._certificate} {dates}",
            mount_warning("TLS file", *dict.fromkeys((self._certificate, self._key))),
        )

    def _trusted_now(self) -> frozenset[bytes]:
        return frozenset() if self._credentials is None else self._credentials.trusted

    def _stamp_now(self) -> list[tuple[int, int, int]]:
        try:
            found = [self._certificate.stat(), self._key.stat()]
        except OSError:
            return []
        return [(each.st_ino, each.st_ctime_ns, each.st_size) for each in found]

    def _load(self) -> None:
        context = StandardContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.num_tickets = 0  # A resumed session would not be verified again.
        try:
            pem = self._certificate.read_bytes()
            self._key.open("rb").close()  # OpenSSL's error would not name the unreadable file.
            context.load_cert_chain(self._certificate, self._key, self._refuse_password)
            leaf, names = _decode(pem)
        except (OSError, ValueError, InvalidArgument) as error:
            problem = self._describe(error)
            raise InvalidArgument(f"the HTTPS certificate {self._certificate} cannot be used: {problem}") from None
        if trusted := self._trusted_now():
            context.verify_mode = ssl.CERT_OPTIONAL
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
            context.load_verify_locations(cadata=b"".join(trusted))
        self._context: ssl.SSLContext = context
        self._trusted: frozenset[bytes] = trusted
        self.leaf: ChainMember = leaf
        self.names: frozenset[bytes] = names
        """The certificate's DNS names, in lower case."""

    def _refuse_password(self) -> NoReturn:
        raise InvalidArgument(f"{self._key} needs a password; store it without one")

    def _describe(self, error: Exception) -> str:
        if isinstance(error, ssl.SSLError):
            if "MISMATCH" in str(error) or "NO_CERTIFICATE_ASSIGNED" in str(error):
                return f"{self._key} is not the key of the first certificate in that file"
            return f"it and the key {self._key} must be complete PEM files ({error})"
        return f"{error.filename}: {error.strerror}" if isinstance(error, OSError) else str(error)


def _decode(pem: bytes) -> tuple[ChainMember, frozenset[bytes]]:
    """Return the dates and the DNS names of the first certificate in ``pem``."""
    from cryptography import x509  # The import is slow, and most gateways do not need it.

    leaf = x509.load_pem_x509_certificate(pem)
    begins, ends = int(leaf.not_valid_before_utc.timestamp()), int(leaf.not_valid_after_utc.timestamp())
    alternatives = [each.value for each in leaf.extensions if isinstance(each.value, x509.SubjectAlternativeName)]
    names = [name.lower().encode() for each in alternatives for name in each.get_values_for_type(x509.DNSName)]
    return ChainMember((), (), "", begins, ends, ""), frozenset(names)
