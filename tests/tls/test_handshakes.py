"""In-memory TLS handshakes: which peers are admitted, the errors on both sides, and resource limits."""

from __future__ import annotations

import shutil
import subprocess
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import trio
import trio.testing

from shardraft.config import Limits, TransportConfig
from shardraft.errors import ErrorCode, ProtocolError
from shardraft.tls.authority import Authority
from shardraft.tls.credentials import Credentials
from shardraft.tls.session import HANDSHAKE_BYTES_MAX, TlsSession
from shardraft.transport.connection import Connection
from shardraft.transport.handshake import TlsAcceptor, shake_hands_as_client
from shardraft.transport.listener import Listener
from shardraft.wire.hello import Hello, HelloRefused, HelloReply, Role, encode_hello_reply

CLIENT = Hello(role=Role.CLIENT)


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return Authority.create(tmp_path / "ca", "prod")


@pytest.fixture
def host(ca: Authority) -> Credentials:
    return Credentials(ca.issue("host-1", "host", host=1))


def connect(host: Credentials | None, guest: Path | None, says: Hello | bytes = CLIENT) -> tuple[str, str]:
    """Connect ``guest`` to ``host``, and return the error that the host logs and the one that the guest receives.

    Both are "" if the guest is admitted. If ``says`` is bytes, the guest sends only those instead of a hello.
    """
    logged, told = [""], [""]
    ours, theirs = trio.testing.memory_stream_pair()

    async def handle(*_: object) -> None:
        pass

    async def greet(connection: Connection) -> None:
        if isinstance(says, bytes):
            connection.send(says)
            while await ours.receive_some():
                pass
            return
        try:
            await shake_hands_as_client(connection, says)
        except ProtocolError as error:
            told.append(str(error))

    async def main() -> None:
        tls = host and TlsAcceptor(host, takes_plain=False)
        listener = Listener(
            lambda _: HelloReply(host=1),
            handle,
            limits=Limits(),
            timing=TransportConfig(),
            record=lambda note: logged.append(note.text),
            tls=tls,
        )
        dialing = guest and Credentials(guest)
        async with trio.open_nursery() as background:
            if tls:
                background.start_soon(listener.pacer.run)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(listener.serve_stream, theirs)
                await Connection(ours, frame_bytes_max=4096, outbox_bytes_max=1 << 20, dialing=dialing).run(greet)
            background.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    return logged[-1], told[-1]


def both_say(words: str, sides: tuple[str, str]) -> None:
    assert [words in side for side in sides] == [True, True], sides


@pytest.mark.parametrize(("days", "words"), [(-400, "has expired"), (2, "not yet valid")])
def test_an_expired_or_not_yet_valid_certificate_is_rejected(
    ca: Authority, host: Credentials, days: int, words: str
) -> None:
    untimely = ca.issue("untimely", "host", host=1, begins=datetime.now(UTC) + timedelta(days))
    both_say(words, connect(host, untimely))
    both_say(words, connect(Credentials(untimely), host.folder))
    assert words in Credentials(untimely).certificate.warning()


def test_a_wrong_host_role_cluster_or_protocol_is_rejected(ca: Authority, host: Credentials) -> None:
    second, admin = ca.issue("host-2", "host", host=2), ca.issue("ops", "admin")
    assert connect(host, second, Hello(role=Role.PEER, host=2)) == ("", "")
    both_say("host/2 is not that of host 3", connect(host, second, Hello(role=Role.PEER, host=3)))
    both_say("may not speak as a voter host", connect(host, admin, Hello(role=Role.PEER, host=2)))
    both_say("requires TLS and got plain text", connect(host, None))
    both_say("speaks no TLS", connect(None, admin))
    assert "host/2 is not that of host 1" in connect(Credentials(second), admin)[1]
    assert "a client's certificate" in connect(Credentials(ca.issue("web", "read", serves=["localhost"])), admin)[1]
    ca.cluster = "staging"
    both_say("belongs to another cluster", connect(host, ca.issue("other", "admin")))


def pair(host: Credentials, guest: Path) -> tuple[TlsSession, TlsSession]:
    server, client = TlsSession(host, accepts=True), TlsSession(Credentials(guest))
    server.open(client.output())
    client.open(server.output())
    server.open(client.output())
    return server, client


@pytest.mark.heavy
def test_a_change_of_ca_needs_no_restart(ca: Authority, host: Credentials, tmp_path: Path) -> None:
    second = Authority.create(tmp_path / "second", "prod")
    old, new, renewed = ca.issue("app", "read"), second.issue("app", "read"), second.issue("host-1", "host", host=1)
    standing, _ = pair(host, old)
    both_say("signed by a CA that is not in", connect(host, new))
    both = (old / "ca.crt").read_bytes() + (new / "ca.crt").read_bytes()
    for folder in (old, new, host.folder):
        (folder / "ca.crt").write_bytes(both)
    for name, fault in (("tls.key", "tls.key is not the key of tls.crt"), ("tls.crt", "")):
        assert connect(host, old) == connect(host, new) == ("", "")
        shutil.copy(renewed / name, host.folder)
        host.refresh()
        assert host.fault.rpartition(": ")[2] == fault
    assert not standing.why_outdated()
    shutil.copy(renewed / "ca.crt", host.folder)
    assert connect(host, new) == ("", "")
    both_say("signed by a CA that is not in", connect(host, old))
    assert "taken out" in standing.why_outdated()


def test_an_expiring_certificate_causes_a_warning_and_expiry_outdates_its_connections(
    ca: Authority, host: Credentials, monkeypatch: pytest.MonkeyPatch
) -> None:
    guest = ca.issue("app", "read", begins=datetime.now(UTC) - timedelta(340))
    assert "renew it" in connect(host, guest)[0]
    server, _ = pair(host, guest)
    assert not server.why_outdated()
    later = time.time() + 26 * 86_400
    monkeypatch.setattr(time, "time", lambda: later)
    assert "has expired" in server.why_outdated()


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("openssl"), reason="needs the openssl program")
def test_a_shared_ca_grants_only_what_a_uri_names(tmp_path: Path) -> None:
    def make(name: str, issuer: str, extension: str, key: str = "ed25519") -> Path:
        folder = tmp_path / name
        folder.mkdir()
        command = (
            f"openssl req -x509 -newkey {key} -nodes -keyout tls.key -out tls.crt -subj /CN={name} -addext {extension}"
        )
        signed = f" -CA ../{issuer}/tls.crt -CAkey ../{issuer}/tls.key" if issuer else ""
        subprocess.run((command + signed).split(), cwd=folder, check=True, capture_output=True)
        shutil.copy(tmp_path / "root" / "tls.crt", folder / "ca.crt")
        if issuer == "middle":
            (folder / "tls.crt").write_text(
                (folder / "tls.crt").read_text() + (tmp_path / "middle/tls.crt").read_text()
            )
        return folder

    make("root", "", "keyUsage=keyCertSign")
    make("middle", "root", "keyUsage=keyCertSign")
    host = Credentials(make("one", "middle", "subjectAltName=URI:shardraft://prod/host/1", "rsa:2048"))
    guest = make("app", "middle", "subjectAltName=DNS:app,URI:shardraft://prod/read")
    assert connect(host, guest) == ("", "")
    other = make("admin", "middle", "subjectAltName=DNS:admin", "rsa:2048")
    host.accepting.load_cert_chain(other / "tls.crt", other / "tls.key")
    assert "names no role" in connect(host, guest)[1]


def test_a_handshake_that_never_ends_is_bounded(host: Credentials) -> None:
    assert "within 5 s" in connect(host, None, TlsSession(host).output())[0]
    endless = b"\x16\x03\x01\x00\x04\x01\x01\xff\xff" + (b"\x16\x03\x01\x40\x00" + bytes(1 << 14)) * 5
    assert f"not over after {HANDSHAKE_BYTES_MAX} bytes" in connect(host, None, endless)[0]


@pytest.mark.trio
async def test_a_connection_that_is_abandoned_while_it_waits_skips_the_handshake(host: Credentials) -> None:
    async def until_it_left(_: bytes) -> None:
        await trio.lowlevel.wait_readable(stream.socket)

    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener:
        async with await trio.testing.open_stream_to_socket_listener(listener) as guest:
            await guest.send_all(TlsSession(host).output())
        async with await listener.accept() as stream:
            with pytest.raises(ProtocolError, match="closed while its TLS handshake waited"):
                await Connection(stream, frame_bytes_max=4096, outbox_bytes_max=4096).accept_tls(host, until_it_left)


@pytest.mark.parametrize("code", [ErrorCode.OVERLOADED, ErrorCode.DEADLINE_EXCEEDED, ErrorCode.STALE_DISK])
def test_only_overload_is_trusted_in_a_plaintext_rejection(host: Credentials, code: ErrorCode) -> None:
    with pytest.raises(ProtocolError) as refused:
        TlsSession(host).open(encode_hello_reply(HelloReply(error=HelloRefused(code, "no"))))
    assert refused.value.code is (ErrorCode.PERMISSION_DENIED if code is ErrorCode.STALE_DISK else ErrorCode.OVERLOADED)
