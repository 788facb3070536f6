"""The records of established sessions."""

import shutil
import socket
import ssl
import subprocess
import tracemalloc
from random import Random

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA384
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

from shardraft.errors import ProtocolError
from shardraft.tls.authority import Authority
from shardraft.tls.credentials import Credentials
from shardraft.tls.session import TlsSession, reason_of
from tests.tls.test_handshakes import pair


@pytest.fixture
def host(tmp_path):
    return Credentials(Authority.create(tmp_path, "prod").issue("host-1", "host", host=1))


@pytest.fixture
def sessions(host):
    """A server and a client that have exchanged their first plaintext."""
    server, client = pair(host, host.folder)
    assert server.open(client.seal(b"hello")) == client.open(server.seal(b"hello")) == b"hello"
    return server, client


def test_records_decrypt_however_they_are_split(sessions):
    server, client = sessions
    plain = bytes(range(256)) * 1000
    for size in (7, 16_406, 1 << 20):
        sealed = client.seal(plain) + client.seal(b"!")
        assert b"".join(server.open(sealed[at : at + size]) for at in range(0, len(sealed), size)) == plain + b"!"


def test_records_are_decrypted_wherever_the_stream_is_cut(sessions):
    server, client = sessions
    messages = [bytes([size]) * size for size in (90, 1, 40)]
    for cut in range(190):
        stream = b"".join(map(client.seal, messages))
        pieces = (stream[:cut], stream[cut : cut + 3], b"", stream[cut + 3 :])
        assert b"".join(map(server.open, pieces)) == b"".join(messages)


def test_a_record_is_returned_by_the_call_that_completes_it(sessions):
    random = Random(1)
    for size in (1, 2, 31, 32, 33, 511, 16_383, 16_384, 16_385, 65_536, 65_537, 300_000):
        sender, receiver = random.sample(sessions, 2)
        plain = random.randbytes(size)
        sealed = sender.seal(random.choice([bytes, bytearray, memoryview])(plain))
        opened = receiver.open(sealed[:-1]) + receiver.open(sealed[-1:])
        assert (opened, hash(receiver.open(sender.seal(plain)))) == (plain, hash(plain))


def test_the_end_of_a_record_is_not_mistaken_for_a_whole_record(sessions):
    server, client = sessions
    plain, cuts = bytes(16_000), []
    while not cuts:  # About one record in five has ciphertext that reads as the header of its own remainder.
        record = client.seal(plain)
        cuts = [at for at in range(30, 16_000) if int.from_bytes(record[at + 3 : at + 5]) == len(record) - at - 5]
        cut = cuts[0] if cuts else 30
        assert server.open(record[:cut]) + server.open(record[cut:]) == plain


def test_the_first_plaintext_may_arrive_with_the_handshake_and_part_of_a_record(host):
    server, client = TlsSession(host, accepts=True), TlsSession(host)
    server.open(client.seal(b"first"))
    client.open(server.output())
    stream = client.seal(bytes(16_000))
    assert (server.open(stream[:-1]), server.open(stream[-1:])) == (b"first", bytes(16_000))
    assert client.open(server.seal(b"reply")) == b"reply"


def test_corruption_ends_the_session_and_alerts_the_other_side(sessions):
    server, client = sessions
    with pytest.raises(ProtocolError, match=r"TLS failed: (decryption failed or bad record mac|record layer failure)"):
        server.open(client.seal(bytes(40_000))[:-8] + bytes(8))
    assert (server.is_over, server.open(client.seal(b"ignored"))) == (True, b"")
    with pytest.raises(ProtocolError, match="alert bad record mac"):
        client.open(server.seal(b"last words are dropped, and raise nothing"))
    assert server.close() == b""


def test_an_error_that_is_newer_than_python_is_described_by_its_text():
    error = ssl.SSLError(1, "[SSL] record layer failure (_ssl.c:2580)")
    error.reason = None
    assert reason_of(error) == "record layer failure"


def test_a_failed_session_leaves_no_error_for_the_next_one(sessions, host):
    server, client = pair(host, host.folder)
    with pytest.raises(ProtocolError):
        sessions[0].open(b"GET / HTTP/1.1\r\n\r\n")
    assert (server.open(client.seal(b"last")), server.open(client.close()), server.is_over) == (b"last", b"", True)


def test_a_close_notify_alert_that_arrives_alone_ends_the_session(sessions):
    server, client = sessions
    assert (server.open(client.seal(b"last")), server.is_over) == (b"last", False)
    assert (server.open(client.close()), server.is_over) == (b"", True)


def test_plaintext_before_a_close_notify_alert_is_returned_and_bytes_after_it_are_not(sessions):
    server, client = sessions
    assert (server.open(client.seal(b"last") + client.close() + bytes(100)), server.is_over) == (b"last", True)
    assert server.close() != b""
    assert server.close() == server.seal(b"dropped") == b""


def test_sealing_within_a_key_update_ends_the_session_instead_of_raising(host, tmp_path):
    host.dialing.keylog_filename = tmp_path / "secrets"
    server, client = TlsSession(host, accepts=True), TlsSession(host)
    server.open(client.seal(b"first"))
    client.open(server.output())
    assert server.open(client.output()) == b"first"
    server.output()
    secrets = {line.split()[0]: line.split()[-1] for line in (tmp_path / "secrets").read_text().splitlines()}

    def derived(label, size):  # RFC 8446, section 7.3. OpenSSL's first choice is TLS_AES_256_GCM_SHA384.
        info = bytes([0, size, len(label)]) + label + b"\0"
        return HKDFExpand(SHA384(), size, info).derive(bytes.fromhex(secrets["CLIENT_TRAFFIC_SECRET_0"]))

    header, second_nonce = b"\x17\x03\x03\x00\x15", (int.from_bytes(derived(b"tls13 iv", 12)) ^ 1).to_bytes(12)
    without_its_last_byte = AESGCM(derived(b"tls13 key", 32)).encrypt(second_nonce, b"\x18\x00\x00\x01\x16", header)
    assert (server.open(header + without_its_last_byte), server.is_over) == (b"", False)
    assert (server.seal(b"reply"), server.is_over) == (b"", True)


@pytest.mark.heavy
def test_records_and_sessions_leak_no_memory(sessions, host):
    def exchange(count):
        for _ in range(count):
            sealed = sessions[0].seal(bytes(40_000))
            sessions[1].open(sealed[:100])
            sessions[1].open(sealed[100:])
            server, client = pair(host, host.folder)
            server.open(client.seal(b"first"))
            server.open(client.seal(bytes(40_000)) + client.close())

    exchange(1)
    tracemalloc.start()
    try:
        exchange(30)
        assert tracemalloc.get_traced_memory()[0] < 100_000
    finally:
        tracemalloc.stop()


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs the openssl program")
def test_the_other_side_may_pad_its_records_and_update_the_keys(host):
    server = TlsSession(host, accepts=True)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = f"openssl s_client -brief -connect 127.0.0.1:{listener.getsockname()[1]} -record_padding 512"
        arguments = [*command.split(), "-cert", "tls.crt", "-key", "tls.key", "-CAfile", "ca.crt"]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        listener.settimeout(60)
        with subprocess.Popen(arguments, cwd=host.folder, bufsize=0, **pipes) as client, listener.accept()[0] as line:
            line.settimeout(60)
            for text in (b"one\n", b"two\n", b"three\n"):
                client.stdin.write(text)
                plain = b""
                while not plain:
                    received = line.recv(1 << 16)
                    assert received
                    plain = server.open(received)
                    line.sendall(server.seal(plain))
                assert client.stdout.readline() == plain == text
                client.stdin.write(b"K\n")  # Updates the client's keys, and asks the server to update its own.
                assert any(b"KEYUPDATE" in each for each in client.stderr)
