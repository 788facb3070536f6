"""Loads a directory with a certificate, its key and the trusted CAs, and reloads it when the files change."""

from __future__ import annotations

import ssl
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NoReturn

import attrs

from shardraft.errors import InvalidArgument
from shardraft.tls.roles import Principal
from shardraft.tls.self_check import handshake_defect
from shardraft.tls.standard_context import StandardContext

TRUSTED: Final = "ca.crt"
CERTIFICATE: Final = "tls.crt"
KEY: Final = "tls.key"
"""These file names match those of a Kubernetes TLS secret, so that a secret can be mounted directly."""
HOST_PROTOCOL: Final = "shardraft-host"
"""The ALPN protocol that hosts and learners offer to get priority for their handshakes. It grants no rights."""
WARNING_SECONDS: Final = 30 * 86_400
"""How long before a certificate expires to warn about it, but at most a fifth of its lifetime."""
RECHECK_SECONDS: Final = 1.0
"""How often unchanged files with a rejected certificate are tested again, since the test costs a handshake."""
RENEWAL_SECONDS_MAX: Final = 2.0
"""How long after a change the first load retries unusable files, because a renewal replaces them one by one."""
_RENEWAL_POLL_SECONDS: Final = 0.05
_IGNORE_DATES: Final = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME."""


def date_of(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(seconds))


def joined_warnings(*warnings: str) -> str:
    """Join the distinct non-empty warnings into one line."""
    return "; ".join(dict.fromkeys(filter(None, warnings)))


@attrs.frozen(slots=True)
class Certificate:
    """The relevant fields of a certificate. ``begins`` and ``ends`` are Unix times, and ``names`` are its DNS names."""

    principal: Principal
    begins: int
    ends: int
    names: tuple[str, ...]
    common_name: str = ""
    """Identifies the holder to operators, and grants no rights. An outside CA may put any text here, or none."""
    serial: str = ""
    """The serial number in hexadecimal, as OpenSSL prints it."""

    @classmethod
    def of(cls, decoded: Mapping[str, Any]) -> Certificate:
        """Convert the result of ``getpeercert``. Raises ``InvalidArgument`` if the certificate names no role."""
        names = decoded.get("subjectAltName", ())
        return cls(
            Principal.named(name for kind, name in names if kind == "URI"),
            ssl.cert_time_to_seconds(decoded["notBefore"]),
            ssl.cert_time_to_seconds(decoded["notAfter"]),
            tuple(name for kind, name in names if kind == "DNS"),
            {kind: text for part in decoded.get("subject", ()) for kind, text in part}.get("commonName", ""),
            decoded.get("serialNumber", ""),
        )

    def warning(self) -> str:
        """Return a warning if the certificate is not yet valid, has expired or expires soon, or else ""."""
        now, subject = time.time(), f"the certificate {self.principal}"
        if now < self.begins:
            return f"{subject} is not yet valid: it begins on {date_of(self.begins)}"
        if now > self.ends:
            return f"{subject} has expired, on {date_of(self.ends)}"
        if self.ends - now < min(WARNING_SECONDS, (self.ends - self.begins) / 5):
            return f"{subject} expires on {date_of(self.ends)}: renew it"
        return ""


class Credentials:
    """The TLS contexts for the certificates in ``folder``. Raises ``InvalidArgument`` if the files are unusable.

    With ``for_http``, clients may connect without a certificate.
    """

    def __init__(self, folder: Path, *, for_http: bool = False) -> None:
        self.folder = folder.absolute()
        self.fault = ""
        """Why the last reload failed, as it may during a renewal, or "". The previously loaded files stay in use."""
        self._for_http = for_http
        self._recheck_at = 0.0
        for retries_left in reversed(range(round(RENEWAL_SECONDS_MAX / _RENEWAL_POLL_SECONDS) + 1)):
            self._stamp = self._stamp_now()
            try:
                self._load(None)
                return
            except InvalidArgument:
                if not retries_left or not self._has_just_changed():
                    raise
            time.sleep(_RENEWAL_POLL_SECONDS)

    def refresh(self) -> None:
        stamp = self._stamp_now()
        if stamp != self._stamp or (self.fault and time.monotonic() >= self._recheck_at):
            self._stamp, self._recheck_at = stamp, 0.0
            try:
                self._load(self.certificate.principal)
                self.fault = ""
            except InvalidArgument as error:
                self.fault = str(error)

    def defect(self) -> str:
        """Return why the loaded certificate cannot be used, or "". A host's must both open and accept connections."""
        if self.certificate.principal.host:
            return _defect(self.certificate, self.dialing, self.accepting)
        # A client only opens connections, and its issuer need not be among the CAs that it trusts for hosts.
        try:
            dialing = self._context(ssl.PROTOCOL_TLS_CLIENT)
        except (OSError, InvalidArgument) as error:
            return _why(error)
        dialing.verify_mode = ssl.CERT_NONE
        defect = handshake_defect(dialing, self.accepting, purpose_only=True)
        return defect and f"the certificate {self.certificate.principal} {defect}"

    def _has_just_changed(self) -> bool:
        for name in (TRUSTED, CERTIFICATE, KEY):
            with suppress(OSError):
                if abs(time.time() - (self.folder / name).stat().st_ctime) < RENEWAL_SECONDS_MAX:
                    return True
        return False

    def _stamp_now(self) -> list[tuple[int, int, int]]:
        try:
            found = [(self.folder / name).stat() for name in (TRUSTED, CERTIFICATE, KEY)]
        except OSError:
            return []
        return [(each.st_ino, each.st_ctime_ns, each.st_size) for each in found]

    def _load(self, former: Principal | None) -> None:
        try:
            for name in (TRUSTED, CERTIFICATE, KEY):
                (self.folder / name).open("rb").close()  # OpenSSL's error would not name the unreadable file.
            dialing, accepting = self._context(ssl.PROTOCOL_TLS_CLIENT), self._context(ssl.PROTOCOL_TLS_SERVER)
            decoded = self._decode_certificate()
            certificate = Certificate.of(decoded)
        except (OSError, InvalidArgument) as error:
            raise InvalidArgument(f"the certificates in {self.folder} cannot be used: {_why(error)}") from None
        principal = certificate.principal
        if former is not None and (former.host or principal.host) and principal != former:
            raise InvalidArgument(f"the certificate in {self.folder} is now {principal}, and this is {former}")
        if principal.host:
            dialing.set_alpn_protocols([HOST_PROTOCOL])
        if self._for_http:
            accepting.verify_mode = ssl.CERT_OPTIONAL
        accepting.num_tickets = 0  # A resumed session would not be verified again.
        issuers = [each for each in dialing.get_ca_certs() if each["subject"] == decoded["issuer"]]
        ends = max((ssl.cert_time_to_seconds(str(each["notAfter"])) for each in issuers), default=certificate.ends)
        certificate = attrs.evolve(certificate, ends=min(ends, certificate.ends))
        if former is not None and principal.host:
            defect = _defect(certificate, dialing, accepting)
            if defect and not self.defect():
                self._recheck_at = time.monotonic() + RECHECK_SECONDS
                raise InvalidArgument(f"the new files in {self.folder} were not loaded: {defect}")
        self.certificate: Certificate = certificate
        self.trusted = frozenset(dialing.get_ca_certs(binary_form=True))
        self.dialing, self.accepting = dialing, accepting

    def _decode_certificate(self) -> Any:
        """Decode our own certificate into the format of ``getpeercert``, without a third-party library."""
        decode = getattr(sys.modules.get("_ssl"), "_test_decode_cert", None)
        if decode is not None:
            return decode(str(self.folder / CERTIFICATE))
        # The public API only decodes a peer's certificate, so connect to ourselves in memory.
        dialing, accepting = self._context(ssl.PROTOCOL_TLS_CLIENT), self._context(ssl.PROTOCOL_TLS_SERVER)
        dialing.verify_mode = ssl.CERT_NONE
        accepting.load_verify_locations(self.folder / CERTIFICATE)
        accepting.verify_flags |= _IGNORE_DATES
        up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
        client, server = dialing.wrap_bio(down, up), accepting.wrap_bio(up, down, server_side=True)
        for side in (client, server) * 3:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
        return server.getpeercert()

    def _context(self, protocol: int) -> ssl.SSLContext:
        """Create a new context, because a CA cannot be removed from an existing one.

        ``ssl.create_default_context`` is not used, because its settings reject many ordinary CAs.
        """
        context = StandardContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # Hosts may move, so the certificate's URI name identifies the peer.
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.load_verify_locations(self.folder / TRUSTED)
        context.load_cert_chain(self.folder / CERTIFICATE, self.folder / KEY, _no_password)
        return context


def _defect(certificate: Certificate, dialing: ssl.SSLContext, accepting: ssl.SSLContext) -> str:
    defect = handshake_defect(dialing, accepting)
    if defect and not certificate.begins <= time.time() <= certificate.ends:
        return certificate.warning()  # Unlike OpenSSL's error, this has the date.
    return defect and f"the certificate {certificate.principal} {defect}"


def _no_password() -> NoReturn:
    raise InvalidArgument(f"{KEY} needs a password; store it without one")


def _why(error: Exception) -> str:
    if isinstance(error, ssl.SSLError):
        if "MISMATCH" in str(error):
            return f"{KEY} is not the key of {CERTIFICATE}"
        return f"{TRUSTED}, {CERTIFICATE} and {KEY} must be complete PEM files ({error})"
    if isinstance(error, OSError):
        return f"{Path(error.filename or '').name}: {error.strerror}"
    return str(error)
