"""Loads a directory with a certificate, its key, the trusted CAs and their revocation lists, and reloads changes."""

from __future__ import annotations

import re
import ssl
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NoReturn

import attrs

from shardraft.access.roles import Principal
from shardraft.errors import InvalidArgument
from shardraft.requests import revocation_gauges
from shardraft.tls.authority_gauges import authority_gauges
from shardraft.tls.chain import ChainMember, appended_authorities, authorities_of, own_chain
from shardraft.tls.chain import date_of as date_of
from shardraft.tls.file_mounts import mount_warning
from shardraft.tls.revocation import REVOKED, Revocations
from shardraft.tls.self_check import handshake_defect
from shardraft.tls.standard_context import StandardContext

TRUSTED: Final = "ca.crt"
CERTIFICATE: Final = "tls.crt"
KEY: Final = "tls.key"
"""These file names match those of a Kubernetes TLS secret, so that a secret can be mounted directly."""
HOST_PROTOCOL: Final = "shardraft-host"
"""The ALPN protocol that hosts and learners offer to get priority for their handshakes. It grants no rights."""
WARNING_REPEATS_SECONDS: Final = 3600
"""How often an unchanged warning is logged again."""
RECHECK_SECONDS: Final = 1.0
"""How often unchanged files with a rejected certificate are tested again, since the test costs a handshake."""
RENEWAL_SECONDS_MAX: Final = 2.0
"""How long after a change the first load retries unusable files, because a renewal replaces them one by one."""
_RENEWAL_POLL_SECONDS: Final = 0.05
_IGNORE_DATES: Final = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME."""


def sibling_certificate(host: int) -> str:
    """Return the file name of the certificate of a further process of a machine. All processes share ``KEY``."""
    return f"tls-{host}.crt"


def sibling_certificates(folder: Path) -> dict[int, Path]:
    """Return the certificates of a machine's further processes, sorted by id."""
    names = [re.fullmatch(r"tls-([1-9][0-9]{3,4})\.crt", path.name) for path in folder.glob("tls-*.crt")]
    return dict(sorted((int(name[1]), folder / name[0]) for name in names if name))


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
    chain: tuple[ChainMember, ...]
    """The certificate itself, followed by its issuers. ``ends`` is the earliest expiry among them."""

    @classmethod
    def of(cls, decoded: Mapping[str, Any], chain: tuple[ChainMember, ...]) -> Certificate:
        """Convert the result of ``getpeercert``. Raises ``InvalidArgument`` if the certificate names no role."""
        names = decoded.get("subjectAltName", ())
        return cls(
            Principal.named([name for kind, name in names if kind == "URI"], chain[0].common_name),
            chain[0].begins,
            min(member.ends for member in chain),
            tuple(name for kind, name in names if kind == "DNS"),
            chain,
        )

    @property
    def common_name(self) -> str:
        """Identifies the holder to operators, and grants no rights. An outside CA may put any text here, or none."""
        return self.chain[0].common_name

    @property
    def serial(self) -> str:
        """The serial number in hexadecimal, as OpenSSL prints it."""
        return self.chain[0].serial

    def warning(self) -> str:
        """Return a warning if the certificate or an issuer is not yet valid, has expired or expires soon; else ""."""
        for member in sorted(self.chain, key=lambda each: each.ends):
            if problem := member.date_warning():
                issuer = "" if member is self.chain[0] else f"the CA {member.label} of "
                return f"{issuer}the certificate {self.principal} {problem}"
        return ""


class Credentials:
    """The TLS contexts for the certificates in ``folder``. Raises ``InvalidArgument`` if the files are unusable.

    With ``for_http``, clients may connect without a certificate. ``saved_lists`` is the process's copy of its
    revocation lists, whose CAs may have left ``folder`` while their lists are still in it.
    """

    def __init__(
        self,
        folder: Path,
        *,
        for_http: bool = False,
        saved_lists: Path | None = None,
        certificate_name: str = CERTIFICATE,
    ) -> None:
        if "-----BEGIN" in str(folder):  # Any other error would quote the path, and so a private key.
            raise InvalidArgument(f"certificates are a directory with {TRUSTED}, {CERTIFICATE} and {KEY}, not PEM text")
        self.certificate_name = certificate_name
        self.folder = folder.absolute()
        self.fault = ""
        """Why the last reload failed, as it may during a renewal, or "". The previously loaded files stay in use."""
        self.for_http = for_http
        self.revocations = Revocations(self.folder)
        if saved_lists is not None:
            self.revocations.restore_issuers(saved_lists)
        self._recheck_at = 0.0
        for retries_left in reversed(range(round(RENEWAL_SECONDS_MAX / _RENEWAL_POLL_SECONDS) + 1)):
            self._stamp = self._stamp_now()
            try:
                self._load(None)
                self.revocations.refresh(self._authorities)
                if self.revocations.fault:
                    raise InvalidArgument(self.revocations.fault)
                return
            except InvalidArgument:
                if not retries_left or not self._has_just_changed():
                    raise
            time.sleep(_RENEWAL_POLL_SECONDS)

    def __fspath__(self) -> str:
        """Lets a gateway pass its credentials to ``open_router``, so that both use the same revocation lists."""
        return str(self.folder)

    def refresh(self) -> None:
        stamp = self._stamp_now()
        if stamp != self._stamp or (self.fault and time.monotonic() >= self._recheck_at):
            self._stamp, self._recheck_at = stamp, 0.0
            try:
                self._load(self.certificate.principal)
                self.fault = ""
            except InvalidArgument as error:
                self.fault = str(error)
        self.revocations.refresh(self._authorities)

    def warning(self, defect: str = "") -> str:
        """Return all problems of the files as of the last ``refresh``, or "". The costly ``defect`` is passed in."""
        revoked = self.revocations.why_revoked(self.certificate.chain)
        return joined_warnings(
            self.fault,
            defect,
            revoked and f"the certificate {self.certificate.principal} {revoked}",
            self.certificate.warning(),
            *self.revocations.warnings(),
            mount_warning("TLS file", *[self.folder / name for name in (TRUSTED, self.certificate_name, KEY, REVOKED)]),
            f"a revocation list in {TRUSTED} has no effect: move it to {REVOKED}" if self._has_misplaced_list else "",
        )

    def gauges(self) -> dict[str, int]:
        """Return the gauges from which the metrics and the health verdict are derived."""
        lists = self.revocations.current()
        gauges = {
            "certificate_end_timestamp_seconds": self.certificate.ends,
            "certificate_warning": int(bool(self.warning())),
            "revocation_list_timestamp_seconds": max([0, *(each.issued for each in lists)]),
        }
        for each in lists:
            gauges |= revocation_gauges.version_gauges(each.authority_id, each.number or 0, each.issued)
        signers = {each.authority_id: each.authority for each in lists}
        return gauges | authority_gauges(self.certificate.principal.cluster, self.trusted, self._authorities, signers)

    def defect(self) -> str:
        """Return why the loaded certificate cannot be used, or "". A host's must both open and accept connections."""
        if self.certificate.principal.host:
            return _defect(self.certificate, self.dialing, self.accepting)
        # A client only opens connections, and its issuer need not be among the CAs that it trusts for hosts.
        try:
            dialing = self._context(ssl.PROTOCOL_TLS_CLIENT)
        except (OSError, InvalidArgument) as error:
            return _why(error, self.certificate_name)
        dialing.verify_mode = ssl.CERT_NONE
        defect = handshake_defect(dialing, self.accepting, purpose_only=True)
        return defect and f"the certificate {self.certificate.principal} {defect}"

    def _has_just_changed(self) -> bool:
        for name in (TRUSTED, self.certificate_name, KEY, REVOKED):
            with suppress(OSError):
                if abs(time.time() - (self.folder / name).stat().st_ctime) < RENEWAL_SECONDS_MAX:
                    return True
        return False

    def _stamp_now(self) -> list[tuple[int, int, int]]:
        try:
            found = [(self.folder / name).stat() for name in (TRUSTED, self.certificate_name, KEY)]
        except OSError:
            return []
        return [(each.st_ino, each.st_ctime_ns, each.st_size) for each in found]

    def _load(self, former: Principal | None) -> None:
        try:
            for name in (TRUSTED, self.certificate_name, KEY):
                (self.folder / name).open("rb").close()  # OpenSSL's error would not name the unreadable file.
            dialing, accepting = self._context(ssl.PROTOCOL_TLS_CLIENT), self._context(ssl.PROTOCOL_TLS_SERVER)
            decoded = self._decode_certificate()
            leaf = ChainMember.of(decoded, (self.folder / self.certificate_name).read_text("ascii", "ignore"))
            trusted, appended = authorities_of(dialing), appended_authorities(self.folder / self.certificate_name, leaf)
            certificate = Certificate.of(decoded, own_chain(leaf, trusted, appended))
        except (OSError, InvalidArgument) as error:
            raise InvalidArgument(
                f"the certificates in {self.folder} cannot be used: {_why(error, self.certificate_name)}"
            ) from None
        principal = certificate.principal
        if former is not None and (former.host or principal.host) and principal != former:
            raise InvalidArgument(f"the certificate in {self.folder} is now {principal}, and this is {former}")
        if principal.host:
            dialing.set_alpn_protocols([HOST_PROTOCOL])
        if self.for_http:
            accepting.verify_mode = ssl.CERT_OPTIONAL
        accepting.num_tickets = 0  # A resumed session would not be verified again.
        if former is not None and principal.host:
            defect = _defect(certificate, dialing, accepting)
            if defect and not self.defect():
                self._recheck_at = time.monotonic() + RECHECK_SECONDS
                raise InvalidArgument(f"the new files in {self.folder} were not loaded: {defect}")
        self.certificate: Certificate = certificate
        self.trusted = frozenset(dialing.get_ca_certs(binary_form=True))
        self.dialing, self.accepting = dialing, accepting
        self._authorities: list[ChainMember] = [*trusted, *appended]
        self._has_misplaced_list: bool = dialing.cert_store_stats()["crl"] > 0

    def _decode_certificate(self) -> Any:
        """Decode our own certificate into the format of ``getpeercert``, without a third-party library."""
        decode = getattr(sys.modules.get("_ssl"), "_test_decode_cert", None)
        if decode is not None:
            return decode(str(self.folder / self.certificate_name))
        # The public API only decodes a peer's certificate, so connect to ourselves in memory.
        dialing, accepting = self._context(ssl.PROTOCOL_TLS_CLIENT), self._context(ssl.PROTOCOL_TLS_SERVER)
        dialing.verify_mode = ssl.CERT_NONE
        accepting.load_verify_locations(self.folder / self.certificate_name)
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
        context.load_cert_chain(self.folder / self.certificate_name, self.folder / KEY, _no_password)
        return context


def _defect(certificate: Certificate, dialing: ssl.SSLContext, accepting: ssl.SSLContext) -> str:
    defect = handshake_defect(dialing, accepting)
    if defect and not certificate.begins <= time.time() <= certificate.ends:
        return certificate.warning()  # Unlike OpenSSL's error, this has the date.
    return defect and f"the certificate {certificate.principal} {defect}"


def _no_password() -> NoReturn:
    raise InvalidArgument(f"{KEY} needs a password; store it without one")


def _why(error: Exception, certificate_name: str) -> str:
    if isinstance(error, ssl.SSLError):
        if "MISMATCH" in str(error):
            return f"{KEY} is not the key of {certificate_name}"
        return f"{TRUSTED}, {certificate_name} and {KEY} must be complete PEM files ({error})"
    if isinstance(error, OSError):
        return f"{Path(error.filename or '').name}: {error.strerror}"
    return str(error)
