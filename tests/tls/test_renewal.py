"""A host's certificate that fails in either direction is not loaded over a working one, and the reason is shown."""

from __future__ import annotations

import json
import time
from datetime import UTC, datetime, timedelta

import attrs
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from shardraft.admin.health.verdict import health_of
from shardraft.admin.view import view_of
from shardraft.cli.main import run
from shardraft.errors import InvalidArgument
from shardraft.tls.authority import Authority
from shardraft.tls.credentials import RECHECK_SECONDS, RENEWAL_SECONDS_MAX, Credentials
from shardraft.tls.self_check import HANDSHAKE_BYTES_MAX
from tests.admin.test_health import cluster

KEY = ec.generate_private_key(ec.SECP256R1())
IS_CA = x509.BasicConstraints(ca=True, path_length=None)
SERVER = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
CLIENT = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])
ENCIPHERMENT = x509.KeyUsage(False, False, True, *[False] * 6)
NETSCAPE_SERVER = x509.UnrecognizedExtension(x509.ObjectIdentifier("2.16.840.1.113730.1.1"), b"\x03\x02\x06\x40")
PADDING = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), bytes(HANDSHAKE_BYTES_MAX))


def issue(subject, issuer, *extensions, days=-1):
    """Return a PEM certificate that is valid for a year from ``days`` from now. All certificates share one key."""
    begins = datetime.now(UTC) + timedelta(days)
    names = [x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]) for name in (issuer, subject)]
    builder = x509.CertificateBuilder(*names, KEY.public_key(), 1, begins, begins + timedelta(365))
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(KEY, hashes.SHA256()).public_bytes(Encoding.PEM)


def leaf(*extensions, issuer="root", role="host/1", days=-1):
    name = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(f"shardraft://prod/{role}")])
    return issue("leaf", issuer, name, *extensions, days=days)


def install(folder, chain):
    (folder / "new").write_bytes(chain)
    (folder / "new").replace(folder / "tls.crt")


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "ca.crt").write_bytes(issue("root", "root", IS_CA))
    (tmp_path / "tls.key").write_bytes(KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    install(tmp_path, leaf())
    return tmp_path


DEFECTS = {
    "no clientAuth": (leaf(SERVER), "cannot open connections"),
    "no serverAuth": (leaf(CLIENT), "cannot accept connections"),
    "no digitalSignature": (leaf(ENCIPHERMENT), "digitalSignature"),
    "a Netscape server type": (leaf(NETSCAPE_SERVER), "cannot open connections"),
    "an issuer without clientAuth": (leaf(issuer="middle") + issue("middle", "root", IS_CA, SERVER), "clientAuth"),
    "a missing issuer": (leaf(issuer="middle"), "not signed by a CA in ca.crt"),
    "an expired issuer": (leaf(issuer="middle") + issue("middle", "root", IS_CA, days=-400), "has expired"),
    "expired": (leaf(days=-400), "has expired, on"),
    "not yet valid": (leaf(days=2), "not yet valid"),
    "too large": (leaf(PADDING), "handshake limit"),
}


@pytest.mark.sweep
@pytest.mark.parametrize(("chain", "words"), DEFECTS.values(), ids=DEFECTS)
def test_a_defective_certificate_is_not_loaded_over_a_working_one(folder, chain, words, capsys):
    credentials = Credentials(folder)
    working = credentials.dialing, credentials.accepting
    install(folder, chain)
    credentials.refresh()
    assert (credentials.dialing, credentials.accepting) == working
    assert words in credentials.fault
    assert run(["certificates", "show", str(folder), "--json"]) == 1
    said = capsys.readouterr()
    assert words in said.err
    assert words in json.loads(said.out)["warning"]
    install(folder, leaf(issuer="middle") + issue("middle", "root", IS_CA))
    credentials.refresh()
    assert (credentials.fault, credentials.defect()) == ("", "")
    assert credentials.dialing is not working[0]


def test_a_defective_certificate_may_replace_another_defective_one(folder):
    install(folder, leaf(days=-400))
    credentials = Credentials(folder)
    install(folder, leaf(SERVER))
    credentials.refresh()
    assert not credentials.fault
    assert "cannot open connections" in credentials.defect()


def test_a_rejected_certificate_is_not_tested_again_for_each_connection(folder, monkeypatch):
    credentials, tests, now = Credentials(folder), [], [0.0]
    monkeypatch.setattr("time.monotonic", lambda: now[0])
    install(folder, leaf(SERVER))
    credentials.refresh()
    monkeypatch.setattr("shardraft.tls.credentials.handshake_defect", lambda *contexts: tests.append(contexts) or "")
    credentials.refresh()
    assert not tests
    now[0] = RECHECK_SECONDS
    credentials.refresh()
    assert (len(tests), credentials.fault) == (1, "")


@pytest.mark.parametrize(
    ("usage", "issuer", "is_usable"), [(CLIENT, "root", True), (CLIENT, "other", True), (SERVER, "root", False)]
)
def test_a_client_needs_only_to_open_connections(folder, usage, issuer, is_usable):
    install(folder, leaf(usage, issuer=issuer, role="admin"))
    assert (not Credentials(folder).defect()) == is_usable


def test_health_shows_the_reason_that_a_host_reports():
    *others, third = cluster()
    (finding,) = health_of(view_of([*others, attrs.evolve(third, certificate_warning="no clientAuth")])).findings
    assert (finding.severity, finding.code, finding.reason) == ("warning", "certificate", "host 3: no clientAuth")


@pytest.fixture
def half_renewed(tmp_path, monkeypatch):
    """A directory with a new key and the old certificate, on a stopped clock. The new certificate is in ``new``."""
    authority = Authority.create(tmp_path, "prod")
    folder = authority.issue("old", "read")
    changed = (authority.issue("new", "write") / "tls.key").replace(folder / "tls.key").stat().st_ctime
    monkeypatch.setattr(time, "time", lambda: changed)
    return folder


def test_the_first_load_waits_for_a_renewal_to_finish(half_renewed, tmp_path, monkeypatch):
    path = half_renewed / "tls.crt"
    steps = [path.unlink, path.touch, lambda: (tmp_path / "new" / "tls.crt").replace(path)]
    monkeypatch.setattr(time, "sleep", lambda _: steps.pop(0)())
    assert Credentials(half_renewed).certificate.principal.role == "write"


@pytest.mark.parametrize(("age", "waited"), [(0, RENEWAL_SECONDS_MAX), (RENEWAL_SECONDS_MAX + 1, 0)])
def test_the_wait_for_a_renewal_is_limited_to_recent_changes(half_renewed, monkeypatch, age, waited):
    now, sleeps = time.time() + age, []
    monkeypatch.setattr(time, "time", lambda: now)
    monkeypatch.setattr(time, "sleep", sleeps.append)
    with pytest.raises(InvalidArgument, match="is not the key of"):
        Credentials(half_renewed)
    assert sum(sleeps) == pytest.approx(waited)
