"""A cluster's own CA. Only this module needs ``cryptography``, and no host, router or gateway imports it."""

from __future__ import annotations

import os
import re
import secrets
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from shardraft.errors import Conflict, InvalidArgument
from shardraft.platform.files import sync
from shardraft.tls.credentials import CERTIFICATE, KEY, TRUSTED
from shardraft.tls.roles import CLUSTER_NAME, Principal
from shardraft.types import NO_HOST, HostId

CA_KEY: Final = "ca.key"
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
        self._key, self._name = key, own[0].subject
        self.cluster = str(clusters[0].value)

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
        role: str,
        *,
        host: HostId = NO_HOST,
        prefix: bytes = b"",
        serves: Sequence[str] = (),
        days: float = 365,
        begins: datetime | None = None,
    ) -> Path:
        """Issue or renew a certificate in the subdirectory ``name``, and return its path.

        ``serves`` lists the DNS names and IP addresses of an HTTP gateway.
        """
        if not re.fullmatch(r"\w[\w.@-]{0,63}", name, re.ASCII):
            raise InvalidArgument(f"a name is 1 to 64 letters, digits, dots and dashes, not {name!r}")
        principal = Principal.named([str(Principal(self.cluster, role, host, prefix))])
        names = [x509.UniformResourceIdentifier(str(principal)), *map(_server_name, serves)]
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if host or serves else [])]
        key = ec.generate_private_key(ec.SECP256R1())
        certificate = (
            _builder(_name(self.cluster, name), key, begins or datetime.now(UTC), days, is_ca=False)
            .issuer_name(self._name)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        folder = self.folder / name
        _write(folder / TRUSTED, self._trusted, 0o644)
        _write(folder / KEY, _pem_of(key), 0o600)
        _write(folder / CERTIFICATE, certificate.public_bytes(_PEM), 0o644)
        return folder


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
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile(dir=path.parent, delete=False) as file:
        file.write(data)
        file.flush()
        os.fchmod(file.fileno(), mode)
        with suppress(FileNotFoundError, PermissionError):  # Only root may change the owner.
            old = path.stat()
            os.fchown(file.fileno(), old.st_uid, old.st_gid)
        sync(file.fileno())
    os.replace(file.name, path)
