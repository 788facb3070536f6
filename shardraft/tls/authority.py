"""A cluster's own CA. No host, router or gateway imports this module, because ``cryptography`` is slow to import."""

from __future__ import annotations

import fcntl
import os
import re
import secrets
import shlex
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from shardraft.access.grants import Grant, abbreviated
from shardraft.access.roles import CLUSTER_NAME, Principal
from shardraft.errors import Conflict, InvalidArgument
from shardraft.platform.durable import replacing, sync
from shardraft.tls.credentials import CERTIFICATE, KEY, TRUSTED, sibling_certificate, sibling_certificates
from shardraft.tls.crl_format import decode_lists
from shardraft.tls.key_directories import create_key_directory
from shardraft.tls.revocation import REVOKED
from shardraft.types import NO_HOST, HostId

CA_KEY: Final = "ca.key"
ISSUED: Final = "issued.txt"
"""The serial number and name of each issued certificate, because a renewal overwrites the previous certificate."""
_SKEW: Final = timedelta(hours=1)
"""Certificates are backdated by this much, to tolerate clocks that are behind."""
_PEM: Final = serialization.Encoding.PEM


class Authority:
    """The CA in ``folder``, whose ``ca.crt`` may also list other CAs. Raises ``InvalidArgument`` if there is no CA."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        try:
            key = serialization.load_pem_private_key((folder / CA_KEY).read_bytes(), None)
            self._trusted = (folder / TRUSTED).read_bytes()
            listed = x509.load_pem_x509_certificates(self._trusted)
        except FileNotFoundError:
            raise InvalidArgument(f"there is no CA in {folder}: make one with shardraft certificates init") from None
        except (ValueError, TypeError):
            raise InvalidArgument(f"{CA_KEY} and {TRUSTED} in {folder} must be PEM, without a password") from None
        own = [each for each in listed if each.public_key() == key.public_key()]
        clusters = own[0].subject.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME) if own else []
        if not clusters or not isinstance(key, ec.EllipticCurvePrivateKey):
            raise InvalidArgument(f"{CA_KEY} and {TRUSTED} in {folder} were not made by shardraft certificates init")
        self._key, self._name, self._certificate = key, own[0].subject, own[0]
        self.cluster = str(clusters[0].value)

    @property
    def certificate(self) -> x509.Certificate:
        """The CA's own certificate."""
        return self._certificate

    @classmethod
    def create(
        cls,
        folder: Path,
        cluster: str,
        days: float = 3650,
        begins: datetime | None = None,
        *,
        renews: Authority | None = None,
    ) -> Authority:
        """Create a CA in ``folder``. With ``renews``, it has that CA's key and name, and trusts its certificates."""
        if not re.fullmatch(CLUSTER_NAME, cluster):
            raise InvalidArgument(f"a cluster's name is 1 to 40 letters, digits, dots and dashes, not {cluster!r}")
        if (folder / CA_KEY).exists() or (folder / TRUSTED).exists():
            raise Conflict(f"there is a CA in {folder} already; a new one needs a folder of its own")
        key = renews._key if renews else ec.generate_private_key(ec.SECP256R1())
        # Make the name unique: CAs are looked up by name, and a cluster trusts two during a CA rotation.
        name = renews._name if renews else _name(cluster, f"shardraft CA {secrets.token_hex(4)}")
        builder = _builder(name, key, begins or datetime.now(UTC), days, is_ca=True).issuer_name(name)
        _write(folder / CA_KEY, _pem_of(key), 0o600)
        _write(folder / TRUSTED, builder.sign(key, hashes.SHA256()).public_bytes(_PEM), 0o644)
        return cls(folder)

    def issue(
        self,
        name: str,
        role: str | Sequence[Grant],
        *,
        host: HostId = NO_HOST,
        prefix: bytes = b"",
        serves: Sequence[str] = (),
        days: float = 365,
        begins: datetime | None = None,
        siblings: Sequence[HostId] = (),
    ) -> Path:
        """Issue or renew a certificate in the subdirectory ``name``, and return its path.

        ``role`` is either one role, which ``prefix`` may limit, or all grants. ``serves`` lists the DNS names and IP
        addresses of an HTTP gateway. Each of ``siblings`` gets its own certificate for the same key, because routers
        require a certificate to name exactly one host.
        """
        if not re.fullmatch(r"\w[\w.@-]{0,63}", name, re.ASCII):
            raise InvalidArgument(f"a name is 1 to 64 letters, digits, dots and dashes, not {name!r}")
        assert isinstance(role, str) or not prefix, "each grant has its own prefix"
        grants = (Grant(role, prefix),) if isinstance(role, str) else tuple(role)
        principal = Principal.named(Principal(self.cluster, grants, host).uris())
        key = ec.generate_private_key(ec.SECP256R1())
        certificates = {CERTIFICATE: self._sign(name, principal, key, serves, days, begins)}
        for sibling in siblings:
            principal = Principal(self.cluster, grants, sibling)
            certificates[sibling_certificate(sibling)] = self._sign(name, principal, key, serves, days, begins)
        folder = self.folder / name
        self._record(name, [each.serial_number for each in certificates.values()])
        _write(folder / TRUSTED, self._trusted, 0o644)
        if (self.folder / REVOKED).exists():
            _write(folder / REVOKED, (self.folder / REVOKED).read_bytes(), 0o644)
        _write(folder / KEY, _pem_of(key), 0o600)
        for file_name, certificate in certificates.items():
            _write(folder / file_name, certificate.public_bytes(_PEM), 0o644)
        return folder

    def check_reissues(self, wanted: Mapping[str, Sequence[Grant]], override: str = "add --keep-former") -> None:
        """Raise ``InvalidArgument`` if a valid certificate has a right that the grants ``wanted`` for its name lack.

        A reissue replaces only the files, so each copy of the former certificate would keep that right.
        """
        losses = {}
        for name, grants in wanted.items():
            dropped = [old for old in self._valid_grants(name) if not any(new.includes(old) for new in grants)]
            if dropped:
                losses[name] = f"{name} would lose {abbreviated([each.printable() for each in dropped], ', ')}"
        if losses:
            revoke = shlex.join(["shardraft", "certificates", "revoke", *losses, "--dir", str(self.folder)])
            raise InvalidArgument(
                f"{'; '.join(losses.values())}, but every copy of a former certificate keeps its rights. "
                f"To withdraw them, first run {revoke}. To leave them valid, {override}"
            )

    def _valid_grants(self, name: str) -> tuple[Grant, ...]:
        """Return the grants of the certificate in the subdirectory ``name``, unless the cluster would refuse it."""
        try:
            certificate = x509.load_pem_x509_certificate((self.folder / name / CERTIFICATE).read_bytes())
            names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            grants = Principal.named(names.get_values_for_type(x509.UniformResourceIdentifier)).grants
        except (OSError, ValueError, InvalidArgument, x509.ExtensionNotFound):
            return ()  # A reissue is the remedy for a missing or damaged file.
        # During a rotation, the former CA is still trusted.
        is_trusted = certificate.issuer in [each.subject for each in x509.load_pem_x509_certificates(self._trusted)]
        is_expired = certificate.not_valid_after_utc < datetime.now(UTC)
        is_revoked = certificate.serial_number in {each.serial_number for crl in _lists_in(self.folder) for each in crl}
        return grants if is_trusted and not is_expired and not is_revoked else ()

    def store(self, name: str, content: bytes) -> None:
        """Create or replace the file ``name`` beside the CA, atomically."""
        _write(self.folder / name, content, 0o644)

    def _sign(
        self,
        name: str,
        principal: Principal,
        key: ec.EllipticCurvePrivateKey,
        serves: Sequence[str],
        days: float,
        begins: datetime | None,
    ) -> x509.Certificate:
        names = [*map(x509.UniformResourceIdentifier, principal.uris()), *map(_server_name, serves)]
        is_server = principal.host or serves
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if is_server else [])]
        return (
            _builder(_name(self.cluster, name), key, begins or datetime.now(UTC), days, is_ca=False)
            .issuer_name(self._name)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
            .sign(self._key, hashes.SHA256())
        )

    def issued(self) -> dict[int, str]:
        """Return the name for each known serial number: those on record, and those in the subdirectories."""
        current = {serial: folder.name for folder in self._holders() for serial in self.serials_in(folder)}
        return {serial: name for serial, name, _ in self._records()} | current

    def serials_in(self, folder: Path) -> list[int]:
        """Return the serial numbers of this CA's certificates in a directory: its holder's, then the siblings'."""
        serials = []
        for path in (folder / CERTIFICATE, *sibling_certificates(folder).values()):
            with suppress(FileNotFoundError, InvalidArgument):
                serials.append(self.serial_of(path))
        return serials

    def with_same_key(self, serials: Sequence[int]) -> list[int]:
        """Return ``serials``, and all that share a key with one of them: the holder of that key can use them all."""
        groups = [self.serials_in(folder) for folder in self._holders()]
        firsts = {serial: group[0] for group in groups for serial in group}
        firsts |= {serial: first for serial, _, first in self._records()}
        keys = {firsts.get(serial) for serial in serials}
        return list(dict.fromkeys([*serials, *(serial for serial, first in firsts.items() if first in keys)]))

    def current_serial(self, name: str) -> int | None:
        """Return the serial number of the certificate in the subdirectory ``name``, if this CA has issued it."""
        with suppress(FileNotFoundError, InvalidArgument):
            return self.serial_of(self.folder / name / CERTIFICATE)
        return None

    def serial_of(self, path: Path) -> int:
        """Return the serial number in a certificate file. Raises ``InvalidArgument`` unless this CA has issued it."""
        data = path.read_bytes()
        try:
            load = x509.load_pem_x509_certificate if b"-----BEGIN" in data else x509.load_der_x509_certificate
            certificate = load(data)
        except ValueError:
            raise InvalidArgument(f"{path} is not a certificate in PEM or DER") from None
        if certificate.subject == self._name:
            raise InvalidArgument(f"{path} is the CA's own certificate: to replace it, rotate the CA")
        try:
            certificate.verify_directly_issued_by(self._certificate)
        except (ValueError, TypeError, InvalidSignature):
            raise InvalidArgument(f"{path} was not issued by the CA in {self.folder}") from None
        return certificate.serial_number

    def revoke(self, serials: Iterable[int]) -> Path:
        """Add ``serials`` to the CA's revocation list, copy the list into the subdirectories, and return its path."""
        with (self.folder / CA_KEY).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # Concurrent commands would lose each other's entries.
            holders = [each for each in self._holders() if self.current_serial(each.name) is not None]
            stored = {folder: _lists_in(folder) for folder in (self.folder, *holders)}
            # The copies count too, so that the loss of the CA's own file readmits nobody.
            own = [crl for lists in stored.values() for crl in lists if crl.issuer == self._name]
            for folder, lists in stored.items():
                if any(
                    crl.issuer == self._name and not crl.is_signature_valid(self._key.public_key()) for crl in lists
                ):
                    raise InvalidArgument(f"{folder / REVOKED} has an invalid signature: restore it from a copy")
            latest = self._next_list(own, serials)
            for folder, lists in stored.items():
                kept = [latest, *(crl for crl in lists if crl.issuer != self._name)]
                _write(folder / REVOKED, b"".join(crl.public_bytes(_PEM) for crl in kept), 0o644)
        return self.folder / REVOKED

    def _next_list(
        self, earlier: Sequence[x509.CertificateRevocationList], serials: Iterable[int]
    ) -> x509.CertificateRevocationList:
        now = datetime.now(UTC)
        dates = {entry.serial_number: entry.revocation_date_utc for crl in earlier for entry in crl}
        numbers = {
            each.value.crl_number: crl
            for crl in earlier
            for each in crl.extensions
            if isinstance(each.value, x509.CRLNumber)
        }
        dates = dict.fromkeys(serials, now) | dates
        number = max(numbers, default=0)
        if numbers and len(numbers[number]) == len(dates):
            return numbers[number]  # A new number would make all distributed copies look outdated.
        entries = [x509.RevokedCertificateBuilder(serial, date).build() for serial, date in sorted(dates.items())]
        # The list is valid as long as the CA, whose key is kept offline and cannot sign on a schedule.
        ends = max(now, self._certificate.not_valid_after_utc)
        return (
            x509.CertificateRevocationListBuilder(revoked_certificates=entries)
            .issuer_name(self._name)
            .last_update(now)
            .next_update(ends)
            .add_extension(x509.CRLNumber(number + 1), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
            .sign(self._key, hashes.SHA256())
        )

    def _holders(self) -> list[Path]:
        return sorted(path.parent for path in self.folder.glob(f"[!.]*/{CERTIFICATE}"))

    def _records(self) -> list[tuple[int, str, int]]:
        """Return the serial number and name on each line, and the first serial number that has the same key."""
        path = self.folder / ISSUED
        text = path.read_text("utf-8-sig", "replace") if path.exists() else ""
        lines = re.findall(r"^([0-9A-F]+) (\S+)(?: key-of=([0-9A-F]+))?", text, re.MULTILINE)
        return [(int(serial, 16), name, int(first or serial, 16)) for serial, name, first in lines]

    def _record(self, name: str, serials: list[int]) -> None:
        """Record ``serials``, and those of the certificates that they replace, which may predate the record."""
        recorded = {serial for serial, _, _ in self._records()}
        with (self.folder / ISSUED).open("a", encoding="utf-8") as file:
            for group in (self.serials_in(self.folder / name), serials):
                for each in group:
                    if each not in recorded:
                        shared = "" if each == group[0] else f" key-of={serial_text(group[0])}"
                        file.write(f"{serial_text(each)} {name}{shared}\n")
            file.flush()
            sync(file.fileno())


def serial_text(serial: int) -> str:
    """Format a serial number as OpenSSL and the log do."""
    return serial.to_bytes((serial.bit_length() + 7) // 8).hex().upper()


def _lists_in(folder: Path) -> list[x509.CertificateRevocationList]:
    try:
        return decode_lists((folder / REVOKED).read_bytes())
    except FileNotFoundError:
        return []
    except InvalidArgument:
        raise InvalidArgument(f"{folder / REVOKED} is damaged: restore it from a copy") from None


def _name(cluster: str, name: str) -> x509.Name:
    unit = x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, cluster)
    return x509.Name([unit, x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _server_name(text: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(text))
    except ValueError:
        if not re.fullmatch(r"(\*\.)?[\w-]{1,63}(\.[\w-]{1,63})*", text, re.ASCII):
            raise InvalidArgument(f"{text!r} is neither an address nor a DNS name; give it without a port") from None
        return x509.DNSName(text)


def _builder(
    subject: x509.Name, key: ec.EllipticCurvePrivateKey, begins: datetime, days: float, *, is_ca: bool
) -> x509.CertificateBuilder:
    usage = x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(begins - _SKEW)
        .not_valid_after(begins + timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _pem_of(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def _write(path: Path, data: bytes, mode: int) -> None:
    """Replace the file atomically, because a process may be reading it. A key is never readable by other users.

    The file keeps its owner, so that a renewal by root does not lock out the process that uses the certificate.
    """
    create_key_directory(path.parent)
    with replacing(path, temporary_prefix=f".{path.name}.") as file:
        file.write(data)
        os.fchmod(file.fileno(), mode)
        with suppress(FileNotFoundError, PermissionError):  # Only root may change the owner.
            old = path.stat()
            os.fchown(file.fileno(), old.st_uid, old.st_gid)
