"""Revocation lists and chains in memory: who is refused, which list is kept, and what operators are told."""

import base64
import json
import ssl
import subprocess
import sys
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import attrs
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from shardraft.admin.health.certificates import CallerCertificate
from shardraft.admin.health.verdict import health_of
from shardraft.admin.view import view_of
from shardraft.cli.main import run
from shardraft.errors import InvalidArgument, ProtocolError, StorageError
from shardraft.requests.revocation_gauges import version_gauges
from shardraft.server.network.saved_lists import SavedLists
from shardraft.tls.authority import Authority
from shardraft.tls.credentials import Credentials
from shardraft.tls.revocation import LIST_FILE_BYTES_MAX
from shardraft.tls.session import TlsSession
from shardraft.tunnel.https import HttpsSession
from shardraft.types import Endpoint
from tests.admin.test_health import cluster
from tests.eventually import eventually
from tests.tls.test_handshakes import both_say, connect, pair

NOW = datetime.now(UTC)


class Outside:
    """A certificate from an outside CA. Without a ``role``, it is a CA itself."""

    def __init__(self, name, issuer=None, serial=1, role=None, days=365, key=None):
        self.key, self.issuer = key or ec.generate_private_key(ec.SECP256R1()), issuer
        self.name, signer = x509.Name.from_rfc4514_string(f"CN={name}"), issuer or self
        dates = NOW - timedelta(300), NOW + timedelta(days)
        builder = x509.CertificateBuilder(signer.name, self.name, self.key.public_key(), serial, *dates)
        for extension in (
            x509.BasicConstraints(role is None, None),
            x509.SubjectAlternativeName([x509.UniformResourceIdentifier(f"shardraft://prod/{role}")]),
            x509.SubjectKeyIdentifier.from_public_key(self.key.public_key()),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.key.public_key()),
        ):
            builder = builder.add_extension(extension, critical=False)
        self.pem = builder.sign(signer.key, hashes.SHA256()).public_bytes(Encoding.PEM)

    def chain(self):
        return [self.pem, *(self.issuer.chain() if self.issuer else [])]

    def install(self, folder, also_trusted=b""):
        folder.mkdir()
        *chain, root = self.chain()
        (folder / "ca.crt").write_bytes(root + also_trusted)
        (folder / "tls.crt").write_bytes(b"".join(chain))
        (folder / "tls.key").write_bytes(self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        return folder

    def crl(self, *serials, number=None, age=0, encoding=Encoding.PEM, extension=None):
        """Return a list that was issued ``age`` days ago, for a week."""
        builder = x509.CertificateRevocationListBuilder(self.name, NOW - timedelta(age), NOW + timedelta(7 - age))
        for serial in serials:
            builder = builder.add_revoked_certificate(x509.RevokedCertificateBuilder(serial, NOW).build())
        if number is not None:
            builder = builder.add_extension(x509.CRLNumber(number), critical=False)
        if extension is not None:
            builder = builder.add_extension(extension, critical=True)
        return builder.sign(self.key, hashes.SHA256()).public_bytes(encoding)


ROOT = Outside("root")
MIDDLE = Outside("middle", ROOT, 2)
LEAKED = 7
LIST = MIDDLE.crl(LEAKED, number=5)


@pytest.fixture(autouse=True)
def no_wait_for_a_renewal(monkeypatch):
    monkeypatch.setattr("shardraft.tls.credentials.RENEWAL_SECONDS_MAX", 0)


@pytest.fixture
def host(tmp_path):
    return Credentials(Outside("host", MIDDLE, 3, "host/1").install(tmp_path / "host"))


@pytest.fixture
def leaked(tmp_path):
    return Outside("leaked", MIDDLE, LEAKED, "admin").install(tmp_path / "leaked")


@pytest.fixture
def innocent(tmp_path):
    """A certificate with the same serial number from another CA."""
    return Outside("innocent", ROOT, LEAKED, "admin").install(tmp_path / "innocent")


@pytest.fixture
def ca(tmp_path):
    return Authority.create(tmp_path / "ca", "prod")


def load(credentials, data):
    (credentials.folder / "new").write_bytes(data)
    (credentials.folder / "new").replace(credentials.folder / "ca.crl")
    credentials.refresh()


def bare(pem, separator=b""):
    """Return a PEM block without its first and last line."""
    return separator.join(pem.splitlines()[1:-1]) + b"\n"


REVOKING = {
    "base64": bare(LIST),
    "wrapped base64 in UTF-16": bare(LIST, b"\r\n").decode().encode("utf-16"),
    "several in base64": b"".join(bare(ROOT.crl(number=256**size)) for size in range(9)) + bare(LIST, b"\n"),
    "base64 after PEM": ROOT.crl() + bare(LIST),
    "a certificate in front": MIDDLE.pem + LIST,
    "labeled as a certificate": ROOT.crl() + LIST.replace(b"X509 CRL", b"CERTIFICATE"),
    "indented": LIST.replace(b"\n", b" \n  "),
    "PEM": LIST,
    "DER": MIDDLE.crl(LEAKED, encoding=Encoding.DER),
    "edited on Windows": b"\xef\xbb\xbfa comment\r\n" + LIST.replace(b"\n", b"\r\n"),
    "UTF-16": LIST.decode().encode("utf-16"),
    "UTF-16 with a Greek comment": ("λίστα\n" + LIST.decode()).encode("utf-16"),
    "UTF-16 after ASCII": ROOT.crl() + LIST.decode().encode("utf-16-le"),
    "base64 in UTF-16 after ASCII": ROOT.crl() + bare(LIST).decode().encode("utf-16"),
    "ASCII after UTF-16": ROOT.crl().decode().encode("utf-16") + LIST + LIST,
    "quoted base64": ROOT.crl() + b'"%s"\n' % bare(LIST).strip(),
    "base64 in a comment": b"# " + bare(MIDDLE.crl(number=6)) + LIST,
    "several lists": ROOT.crl(99) + LIST + MIDDLE.crl(number=4),
}


@pytest.mark.parametrize("data", REVOKING.values(), ids=REVOKING)
def test_a_list_refuses_new_connections_and_outdates_open_ones(host, leaked, innocent, data):
    standing, unaffected = pair(host, leaked)[0], pair(host, innocent)[0]
    assert not standing.why_outdated()
    assert not host.warning()
    load(host, data)
    assert "is revoked (serial number 07)" in standing.why_outdated()
    both_say("is revoked", connect(host, leaked))
    assert (connect(host, innocent), unaffected.why_outdated(), host.warning()) == (("", ""), "", "")


@pytest.mark.parametrize(("found", "number"), [(4, 5), (5, 5), (6, 6)])
def test_a_start_uses_the_newer_of_the_saved_list_and_the_file(host, tmp_path, found, number):
    (tmp_path / "saved").write_bytes(Outside("former").crl(1) + LIST)
    load(host, MIDDLE.crl(LEAKED, number=found))
    SavedLists(host.revocations, tmp_path / "saved")
    assert [each.number for each in host.revocations.lists.values()] == [number]
    assert ("an older one" in host.warning()) is (found < number)


def test_a_failed_save_is_reported_and_repeated_and_a_damaged_copy_refuses_a_start(host, tmp_path):
    path = tmp_path / "data" / "saved"
    saved = SavedLists(host.revocations, path)
    load(host, LIST)
    eventually(lambda: saved.poll() or "cannot be written" in host.warning())
    path.parent.mkdir()
    eventually(lambda: saved.poll() or not host.warning())
    assert path.read_bytes() == LIST
    path.write_bytes(LIST[:-30])
    with pytest.raises(StorageError, match="delete"):
        SavedLists(host.revocations, path)


def test_revoking_an_intermediate_ca_revokes_its_certificates(host, leaked, innocent):
    load(host, ROOT.crl(2))
    both_say("issued by a CA that is revoked", connect(host, leaked))
    assert "issued by a CA that is revoked" in host.warning()
    load(Credentials(innocent), ROOT.crl(2))
    assert "host/1 was issued by a CA that is revoked" in connect(host, innocent)[1]


def test_cas_with_the_same_name_have_separate_lists_and_dates(tmp_path, innocent):
    twin = Outside("root", days=3, key=rsa.generate_private_key(65537, 2048))
    host = Credentials(Outside("host", ROOT, 3, "host/1").install(tmp_path / "host", twin.pem))
    guest = Outside("guest", twin, LEAKED, "read").install(tmp_path / "guest", ROOT.pem)
    load(host, ROOT.crl(number=9) + twin.crl(LEAKED, number=1))
    both_say("is revoked", connect(host, guest))
    assert (connect(host, innocent), host.warning()) == (("", ""), "")
    assert "the CA 'root'" in Credentials(guest).warning()


ONLY_CAS = x509.IssuingDistributionPoint(None, None, False, True, None, False, False)
UNKNOWN = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"")
OTHER = Outside("other")
UNUSABLE = {
    "truncated base64": (ROOT.crl() + bare(LIST)[:-41], "empty or damaged"),
    "DER after PEM": (ROOT.crl() + REVOKING["DER"], "empty or damaged"),
    "JSON": (json.dumps({"crl": LIST.decode()}).encode(), "it is JSON"),
    "JSON after PEM": (ROOT.crl() + json.dumps({"result": bare(LIST).decode()}).encode(), "other text"),
    "PEM in base64": (ROOT.crl() + base64.b64encode(LIST), "decode it"),
    "PKCS 7": (ROOT.pem.replace(b"CERTIFICATE", b"PKCS7"), "of type PKCS7"),
    "another CA with its certificate": (OTHER.pem + OTHER.crl(), "unknown CA"),
    "empty": (b"", "empty or damaged"),
    "truncated": (ROOT.crl() + LIST[:-40], "empty or damaged"),
    "a certificate": (ROOT.pem, "only complete X.509 CRLs"),
    "another key": (Outside("middle").crl(number=6), "invalid signature"),
    "another CA": (OTHER.crl(), "unknown CA"),
    "delta": (MIDDLE.crl(number=6, extension=x509.DeltaCRLIndicator(5)), "delta"),
    "partitioned": (LIST + MIDDLE.crl(number=6, extension=ONLY_CAS), "different distribution points"),
    "critical extension": (MIDDLE.crl(number=6, extension=UNKNOWN), "1.2.3.4"),
    "too large": (LIST + bytes(LIST_FILE_BYTES_MAX), "exceeds the limit"),
}
REGRESSED = {
    "lower number": (MIDDLE.crl(number=4, age=-1), "older one"),
    "earlier date": (MIDDLE.crl(age=1), "older one"),
    "same date": (MIDDLE.crl(), "older one"),
    "expired": (MIDDLE.crl(LEAKED, number=6, age=8), "has expired"),
    "left out": (ROOT.crl(), "is missing"),
    "deleted": (None, "is missing"),
}


@pytest.mark.parametrize("case", UNUSABLE | REGRESSED)
def test_a_bad_file_is_reported_and_neither_readmits_nor_locks_out(host, leaked, innocent, case):
    data, words = (UNUSABLE | REGRESSED)[case]
    load(host, LIST)
    if data is None:
        (host.folder / "ca.crl").unlink()
    else:
        load(host, data)
    both_say("is revoked", connect(host, leaked))
    assert connect(host, innocent) == ("", "")
    assert words in host.warning()
    if case in UNUSABLE:
        with pytest.raises(InvalidArgument, match=words):
            Credentials(host.folder)
    else:
        Credentials(host.folder)
    load(host, MIDDLE.crl(number=7) + ROOT.crl())
    assert (connect(host, leaked), host.warning()) == (("", ""), "")


@pytest.mark.parametrize(("last_arc", "words"), [(5, "SHA-1"), (4, "MD5"), (99, "the algorithm 1.2.840.113549.1.1.99")])
def test_an_unsupported_signature_algorithm_is_named(tmp_path, last_arc, words):
    old = Outside("old", key=rsa.generate_private_key(65537, 2048))
    host = Credentials(Outside("host", old, 3, "host/1").install(tmp_path / "host"))
    # ``cryptography`` refuses to sign with these algorithms, so replace the identifier of RSA with SHA-256.
    pkcs1 = bytes.fromhex("2a864886f70d0101")
    load(host, old.crl(encoding=Encoding.DER).replace(pkcs1 + bytes([11]), pkcs1 + bytes([last_arc])))
    assert f"is signed with {words}, which" in host.warning()


def start(folder):
    """Load the certificates and the saved lists as a starting host does, and wait until the lists are saved again."""
    path = folder.parent / "revoked.crl"
    credentials = Credentials(folder, saved_lists=path)
    saved = SavedLists(credentials.revocations, path)
    saved.poll()
    saved._writer.join()
    return credentials


def renew(folder, issuer, lists, role="host/1"):
    renewed = Outside(folder.name, issuer, 3, role).install(folder.with_name("renewed"))
    (renewed / "ca.crl").write_bytes(lists)
    for path in renewed.iterdir():
        path.replace(folder / path.name)
    renewed.rmdir()


@pytest.mark.parametrize("name", ["middle", "successor"])
@pytest.mark.parametrize("case", ["only the new list", "both lists", "no saved issuers"])
def test_a_saved_list_applies_after_a_renewal_by_another_intermediate_ca(host, leaked, tmp_path, name, case):
    successor = Outside(name, ROOT, 4)
    same_serial = Outside("app", successor, LEAKED, "read").install(tmp_path / "same-serial")
    same_ca = Outside("app", MIDDLE, 8, "read").install(tmp_path / "same-ca")
    load(host, LIST)
    start(host.folder)
    renew(host.folder, successor, successor.crl() + (LIST if case == "both lists" else b""))
    if case == "no saved issuers":
        (tmp_path / "revoked-issuers.pem").unlink()
    for _ in range(2):
        host = start(host.folder)
        both_say("is revoked", connect(host, leaked))
        assert (connect(host, same_serial), connect(host, same_ca), host.warning()) == (("", ""), ("", ""), "")
    if case == "no saved issuers":
        (host.folder / "ca.crt").write_bytes(ROOT.pem + MIDDLE.pem)
    load(host, successor.crl() + MIDDLE.crl(8, number=6))
    both_say("is revoked", connect(host, same_ca))
    assert (connect(host, leaked), host.warning(), len(host.revocations.current())) == (("", ""), "", 2)


def test_without_a_saved_copy_the_previous_intermediate_ca_can_be_appended_to_the_certificate(host, leaked, innocent):
    renew(host.folder, Outside("successor", ROOT, 4), LIST)
    with (host.folder / "tls.crt").open("ab") as file:
        file.write(MIDDLE.pem)
    host = Credentials(host.folder)
    both_say("is revoked", connect(host, leaked))
    assert (connect(host, innocent), host.warning(host.defect())) == (("", ""), "")


def test_a_saved_issuer_adds_no_trust_and_its_list_applies_when_it_is_trusted_again(host, leaked, tmp_path):
    client = Outside("app", MIDDLE, 8, "read").install(tmp_path / "app", OTHER.pem)
    load(host, LIST)
    start(host.folder)
    renew(host.folder, OTHER, MIDDLE.pem + OTHER.crl())
    host = start(host.folder)
    assert "a CA that is not in ca.crt" in connect(host, client)[0]
    assert not host.warning()
    renew(host.folder, ROOT, ROOT.crl())
    both_say("is revoked", connect(start(host.folder), leaked))


def test_damaged_saved_issuers_refuse_a_start(host, tmp_path):
    (tmp_path / "revoked-issuers.pem").write_bytes(MIDDLE.pem[:-40])
    with pytest.raises(InvalidArgument, match=r"revoked-issuers\.pem is damaged or unreadable: delete it"):
        start(host.folder)


def point(name, only_users=False):
    names = [x509.UniformResourceIdentifier(f"http://ca.example/{name}")]
    return x509.IssuingDistributionPoint(names, None, only_users, False, None, False, False)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("before", "after", "serials", "replaces"),
    [
        (None, point("b"), (LEAKED, 8), True),
        (point("a"), point("b"), (LEAKED, 8), True),
        (point("a"), None, (LEAKED, 8), True),
        (point("a", only_users=True), point("b", only_users=True), (LEAKED, 8), True),
        (None, point("b"), (8,), False),
        (point("a"), point("b"), (8,), False),
        (None, point("b", only_users=True), (LEAKED, 8), False),
    ],
)
def test_a_list_with_another_distribution_point_applies_but_replaces_only_what_it_covers(
    host, leaked, tmp_path, before, after, serials, replaces, restarts
):
    second = Outside("second", MIDDLE, 8, "read").install(tmp_path / "second")
    load(host, MIDDLE.crl(LEAKED, number=5, extension=before))
    host = start(host.folder)
    load(host, MIDDLE.crl(*serials, number=6, extension=after))
    for _ in range(2):
        host = start(host.folder) if restarts else host
        both_say("is revoked", connect(host, leaked))
        both_say("is revoked", connect(host, second))
        assert [each.number for each in host.revocations.current()] == [6 if replaces else 5]
        assert not host.warning() if replaces else "use a complete one" in host.warning()
    load(host, MIDDLE.crl(LEAKED, number=7))
    assert (connect(host, second), host.warning()) == (("", ""), "")


def test_a_partial_list_is_saved_in_a_form_that_a_rollback_skips(host, leaked, tmp_path):
    """Version 0.4.0 restores the newest PEM list of each CA, even if that list is partial."""
    second = Outside("second", MIDDLE, 8, "read").install(tmp_path / "second")
    for lists in (LIST, MIDDLE.crl(8, number=6, extension=point("b")), LIST):
        load(host, lists)
        host = start(host.folder)
    saved = (tmp_path / "revoked.crl").read_bytes()
    assert saved.startswith(LIST)
    assert b"-----" not in saved.removeprefix(LIST)
    both_say("is revoked", connect(host, leaked))
    both_say("is revoked", connect(host, second))


def test_no_damaged_byte_replaces_the_list(host):
    good = MIDDLE.crl(LEAKED, number=5, encoding=Encoding.DER)
    load(host, good)
    held = host.revocations.lists
    for at in range(len(good)):
        for bits in (0x01, 0x0F, 0x80):
            load(host, good[:at] + bytes([good[at] ^ bits]) + good[at + 1 :])
            assert host.revocations.lists == held


def test_a_list_is_loaded_during_a_failed_renewal(host, leaked):
    (host.folder / "tls.key").unlink()
    load(host, LIST)
    both_say("is revoked", connect(host, leaked))


def test_a_list_among_the_trusted_cas_is_reported(host):
    (host.folder / "ca.crt").write_bytes(ROOT.pem + LIST)
    assert "move it to ca.crl" in Credentials(host.folder).warning()


def test_a_session_cannot_be_resumed(host, leaked):
    server, client = pair(host, leaked)
    assert client.open(server.seal(b"data")) == b"data"
    assert not client._ssl.session.has_ticket


def test_a_tunnel_sends_nothing_to_a_revoked_https_server(ca):
    gateway = Credentials(ca.issue("gateway", "read", serves=["localhost"]), for_http=True)
    own = Credentials(ca.issue("app", "read"))

    def request():
        client, server = HttpsSession(Endpoint("localhost", 443), own), TlsSession(gateway, accepts=True)
        server.open(client.seal(b"secret"))
        with suppress(ProtocolError):
            client.open(server.output())
        return client, server.open(client.seal(b""))

    standing, received = request()
    assert (received, standing.why_outdated()) == (b"secret", "")
    ca.revoke([ca.current_serial("gateway")])
    assert request()[1] == b""
    assert "localhost:443 is revoked" in standing.why_outdated()


@pytest.mark.parametrize("expiring", ["root", "middle"])
def test_the_earliest_expiry_in_the_chain_counts(tmp_path, expiring):
    days = {"root": 999, "middle": 999, expiring: 3}
    middle = Outside("middle", Outside("root", days=days["root"]), 2, days=days["middle"])
    host = Credentials(Outside("host", middle, 3, "host/1").install(tmp_path / "host"))
    assert host.certificate.ends == int((NOW + timedelta(3)).timestamp())
    assert f"the CA '{expiring}' of the certificate shardraft://prod/host/1 expires on" in host.warning()
    assert f"the CA '{expiring}'" in connect(host, Outside("app", middle, 4, "read").install(tmp_path / "app"))[0]


def revoke(ca, *arguments):
    return run(["certificates", "revoke", "--dir", str(ca.folder), *map(str, arguments)])


def revoked(folder):
    return {entry.serial_number for entry in x509.load_pem_x509_crl((folder / "ca.crl").read_bytes())}


def test_a_name_covers_the_certificates_that_renewals_have_overwritten(ca, capsys):
    first = ca.serial_of(ca.issue("app", "read") / "tls.crt")
    (ca.folder / "issued.txt").unlink()  # Earlier versions kept no record.
    second, third = (ca.serial_of(ca.issue("app", "read") / "tls.crt") for _ in range(2))
    assert revoke(ca, "app", "--keep-current", "--json") == 0
    assert [int(each["serial"], 16) for each in json.loads(capsys.readouterr().out)["revoked"]] == [first, second]
    assert run(["certificates", "show", str(ca.folder)]) == 0
    assert revoke(ca, "app") == 0
    assert revoked(ca.folder) == revoked(ca.issue("later", "read")) == {first, second, third}
    assert run(["certificates", "show", str(ca.folder)]) == 1


def test_files_and_serial_numbers_accumulate_even_if_the_list_is_lost(ca, tmp_path, capsys):
    moved = ca.issue("app", "read").rename(tmp_path / "moved")
    ca.issue("other", "read")
    assert revoke(ca, moved / "tls.crt") == 0
    written = (ca.folder / "ca.crl").read_bytes()
    assert revoke(ca, moved) == 0
    assert (ca.folder / "ca.crl").read_bytes() == written
    (ca.folder / "ca.crl").unlink()
    assert revoke(ca, "--serial", "0a:1B", "--serial", "serial=FF") == 0
    assert "no record of 0A1B" in capsys.readouterr().err
    assert revoked(ca.folder) == {ca.serial_of(moved / "tls.crt"), 0x0A1B, 0xFF}


def test_a_wrong_argument_revokes_nothing(ca, leaked, capsys):
    ca.issue("app", "read")
    for arguments, words in (
        ([], "give the NAME"),
        (["app", "nobody"], "neither a file nor"),
        (["app", "--keep-current"], "renew it first"),
        ([leaked], "was not issued by"),
        ([leaked / "tls.key"], "is not a certificate"),
        ([ca.folder / "ca.crt"], "rotate the CA"),
        (["--serial", "xyz"], "hexadecimal"),
        (["--serial", "f" * 41], "hexadecimal"),
    ):
        assert revoke(ca, *arguments) != 0
        assert words in capsys.readouterr().err
    assert not (ca.folder / "ca.crl").exists()
    (ca.folder / "ca.crl").write_bytes(b"damaged")
    assert revoke(ca, "app") != 0
    assert (ca.folder / "ca.crl").read_bytes() == b"damaged"


def test_openssl_accepts_the_list(ca):
    host = Credentials(ca.issue("host-1", "host", host=1))
    bad, good = ca.issue("bad", "read"), ca.issue("good", "read")
    host.accepting.load_verify_locations(ca.revoke([ca.current_serial("bad")]))
    host.accepting.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF | ssl.VERIFY_X509_STRICT
    assert "is refused: certificate revoked" in connect(host, bad)[0]
    assert connect(host, good) == ("", "")


def test_health_names_the_processes_with_older_lists():
    def reasons(*gauges, caller=None):
        replies = [
            attrs.evolve(reply, counters=tuple(each.items())) for reply, each in zip(cluster(), gauges, strict=True)
        ]
        findings = health_of(view_of(replies), caller=caller).findings
        return [each.reason for each in findings if each.code in ("revocation-list-outdated", "certificate")]

    old, new = version_gauges("a", 1, 100), version_gauges("a", 2, 100)
    assert reasons({}, {}, {}) == reasons(new, new, new, caller=CallerCertificate("", {}, False)) == []
    assert reasons(old, new | {"gateway_certificate_warning": 0}, {}, caller=CallerCertificate("odd", {}, True)) == [
        "this gateway: odd",
        "host 1 has an older revocation list than host 2",
        "the gateway of host 2 lacks a revocation list that host 2 has",
        "host 3 lacks a revocation list that host 2 has",
        "this gateway lacks a revocation list that host 2 has",
    ]
    assert len(reasons(old, old, old, caller=CallerCertificate("", new, False))) == 3
    huge = [version_gauges("a", 2**100 + issued, issued) for issued in (2, 2, 1)]
    assert reasons(*huge) == ["host 3 has an older revocation list than host 1"]


@pytest.mark.slow
def test_a_router_without_a_list_does_not_import_cryptography(leaked):
    script = """
import sys
from shardraft_router import blocking
from shardraft_router.endpoints import find_credentials
find_credentials(sys.argv[1]).warning()
sys.exit("cryptography" in sys.modules)
"""
    assert subprocess.run([sys.executable, "-c", script, leaked], check=False).returncode == 0
