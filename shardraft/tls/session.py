"""One side of a TLS connection, in memory. The caller does the socket I/O."""

from __future__ import annotations

import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from shardraft.access.roles import Principal
from shardraft.errors import ErrorCode, InvalidArgument, ProtocolError
from shardraft.requests.error_texts import ANOTHER_CLUSTER
from shardraft.tls.chain import verified_chain
from shardraft.tls.credentials import TRUSTED, Certificate, Credentials
from shardraft.tls.self_check import HANDSHAKE_BYTES_MAX, UNTRUSTED_CODES
from shardraft.wire.hello import decode_hello_reply

NO_HOLDER: Final[tuple[str | None, str | None]] = (None, None)
_RECORD_BYTES: Final = 16 << 10
_HEADER_BYTES: Final = 5
"""The size of a record's header. Its last two bytes give the length of the rest (RFC 8446, section 5.2)."""
_PIECE_BYTES: Final = 64 << 10
"""Maximum number of bytes encrypted in one call, because OpenSSL's output buffer never shrinks."""

_UNTRUSTED: Final = f"is signed by a CA that is not in {TRUSTED} here"
_VERDICTS: Final = {
    9: "is not yet valid: compare the clocks",
    10: "has expired",
    **dict.fromkeys(UNTRUSTED_CODES, _UNTRUSTED),
}
"""Descriptions of certificate verification errors, by OpenSSL's ``X509_V_ERR`` code."""
_REASONS: Final = {
    "UNKNOWN_CA": f"this side's certificate is signed by a CA that is not in the other side's {TRUSTED}",
    "CERTIFICATE_EXPIRED": "the other side says that this side's certificate has expired",
    "BAD_CERTIFICATE": "the other side says that this side's certificate is not yet valid, or malformed",
    "UNSUPPORTED_CERTIFICATE": "this side's certificate lacks the extended key usage clientAuth or serverAuth",
    "DID_NOT_RETURN_A_CERTIFICATE": "the other side showed no certificate",
    "UNSUPPORTED_PROTOCOL": "the other side does not speak TLS 1.3",
}


def begins_tls(data: bytes) -> bool:
    """Returns whether a connection's first bytes are a TLS handshake or alert. No hello or HTTP request starts so."""
    return data.startswith((b"\x16", b"\x15"))


def _is_one_record(data: bytes) -> bool:
    """Returns whether ``data``, which starts at a record boundary, is exactly one record."""
    size = len(data)
    return size > _HEADER_BYTES and data[3] * 256 + data[4] == size - _HEADER_BYTES


class TlsSession:
    """Encrypts and decrypts one connection. Send all that ``seal`` returns, in order, and pass received bytes to
    ``open``.

    During the handshake, also send ``output()`` after each ``open``, even if it raised: the output then has the alert
    for the other side. Data sealed during the handshake is held back until the other side is authenticated.

    A gateway may pass ``https_context``, which returns the context to accept the connection with. If that context asks
    for no client certificate, ``credentials`` may be None.
    """

    def __init__(
        self,
        credentials: Credentials | None,
        *,
        accepts: bool = False,
        https_context: Callable[[], ssl.SSLContext] | None = None,
    ) -> None:
        if credentials is not None:
            credentials.refresh()
        self.is_established = False
        self.is_over = False
        self.peer: Certificate | None = None
        self.holder: tuple[str | None, str | None] = NO_HOLDER
        """The common name and serial number in the other side's verified certificate, even if it was then refused."""
        self._passed_lists: object = None
        """The revocation lists against which ``peer`` was last found valid."""
        self._credentials = credentials
        self._trusted: frozenset[bytes] = frozenset() if credentials is None else credentials.trusted
        self._presented = None if accepts or credentials is None else credentials.certificate.principal
        """Who has opened this connection. The other side applies these grants for as long as it lasts."""
        self._accepts = accepts
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        if https_context is not None:
            context = https_context()
        else:
            assert credentials is not None
            context = credentials.accepting if accepts else credentials.dialing
        self._ssl = context.wrap_bio(self._incoming, self._outgoing, server_side=accepts)
        # The methods of ``SSLObject`` only call those of this private object, and cost an interpreted frame each.
        records: Any = getattr(self._ssl, "_sslobj", self._ssl)
        self._encrypt: Callable[[bytes], int] = records.write
        self._decrypt: Callable[[int], bytes] = records.read
        self._put_input: Callable[[bytes], int] = self._incoming.write
        self._is_within_record = False
        """Whether OpenSSL may hold the beginning of a record."""
        self._take_output: Callable[[], bytes] = self._outgoing.read
        self._held = b""
        self._handshake_bytes = 0
        if not accepts:
            with suppress(ssl.SSLWantReadError):
                self._ssl.do_handshake()

    @property
    def principal(self) -> Principal:
        """The authenticated identity of the other side. Raises ``ProtocolError`` if it has presented no certificate."""
        if self.peer is None:
            raise _denied("the other side showed no certificate")
        return self.peer.principal

    def why_outdated(self) -> str:
        """Return why the connection must close (an invalid certificate, other grants, or a removed CA), or ""."""
        if self._credentials is None:
            return ""
        if self.peer is not None and time.time() > self.peer.ends:
            return self.peer.warning()
        if self.peer is not None and (revoked := self._why_revoked(self.peer)):
            return revoked
        if self._presented is not None and self._presented != self._credentials.certificate.principal:
            return "this side's certificate was renewed with other grants"
        return "" if self._trusted <= self._credentials.trusted else f"a CA was taken out of {TRUSTED}"

    def _why_revoked(self, peer: Certificate) -> str:
        assert self._credentials is not None
        revocations = self._credentials.revocations
        lists = revocations.lists
        if lists is not self._passed_lists and (problem := revocations.why_revoked(peer.chain)):
            return f"the certificate {peer.principal} {problem}"
        self._passed_lists = lists
        return ""

    def output(self) -> bytes:
        return self.seal(b"")

    def seal(self, data: Any) -> bytes:
        """Encrypt ``data``, which may be any bytes-like object, as an asyncio protocol may write one.

        If OpenSSL cannot encrypt, as in the middle of the other side's key update, the session ends and drops ``data``.
        """
        size = len(data)
        if size > _PIECE_BYTES:
            return b"".join([self.seal(data[at : at + _PIECE_BYTES]) for at in range(0, size, _PIECE_BYTES)])
        if not self.is_established:
            self._held += data
        elif size > 0 and not self.is_over:
            try:
                self._encrypt(data)
            except ssl.SSLError:
                self.is_over = True
        return self._take_output()

    def open(self, data: bytes) -> bytes:
        """Return the plaintext that ``data`` completes, possibly none. Raises ``ProtocolError`` with the cause."""
        if self.is_over:
            return b""
        self._put_input(data)
        pieces: list[bytes] | None = None  # The usual case allocates no list.
        try:
            if not self.is_established:
                self._shake_hands(data)
            elif not self._is_within_record and _is_one_record(data):
                # The usual case: one read consumes all input, so there is no need to ask what is left.
                plaintext = self._decrypt(len(data))
                self.is_over = len(plaintext) == 0
                return plaintext
            # Each read allocates this size. A record that begins in ``data`` has fewer bytes of plaintext than that.
            size = _RECORD_BYTES if self._is_within_record else min(len(data), _RECORD_BYTES)
            pieces = []
            while self._incoming.pending and not self.is_over:
                pieces.append(self._decrypt(size))
                self.is_over, self._is_within_record = not pieces[-1], False
        except ssl.SSLWantReadError:
            self._is_within_record = True
            if not self.is_established and self._handshake_bytes > HANDSHAKE_BYTES_MAX:
                self.is_over = True
                raise _denied(f"the TLS handshake is not over after {HANDSHAKE_BYTES_MAX} bytes") from None
        except ssl.SSLError as error:
            self.is_over = True
            raise _denied(_cause_of(error)) from None
        return b"" if pieces is None else b"".join(pieces)

    def close(self) -> bytes:
        """End the session, and return the close_notify alert to send.

        Framed connections do not need the alert, but an HTTP response that is delimited by the connection's end does.
        """
        self.is_over = True
        with suppress(ssl.SSLError):
            self._ssl.unwrap()
        return self.output()

    def _shake_hands(self, data: bytes) -> None:
        if not self._handshake_bytes and not begins_tls(data):
            raise _plain_answer(data)
        self._handshake_bytes += len(data)
        self._ssl.do_handshake()
        # A server counts as established already, so that it can send an encrypted rejection if the checks below fail. A
        # client sends nothing until they pass.
        self.is_established = self._accepts
        if decoded := self._ssl.getpeercert():
            chain = verified_chain(self._ssl)
            self.holder = chain[0].common_name, chain[0].serial
            try:
                peer = Certificate.of(decoded, chain)
            except InvalidArgument as error:
                raise _denied(str(error)) from None
            if revoked := self._why_revoked(peer):
                raise _denied(revoked)
            assert self._credentials is not None
            cluster = self._credentials.certificate.principal.cluster
            if peer.principal.cluster != cluster:
                raise _denied(f"the certificate {peer.principal} belongs to {ANOTHER_CLUSTER} than {cluster}")
            if not self._accepts and not peer.principal.host:
                raise _denied(f"what answers has a client's certificate, {peer.principal}: is it an HTTP gateway?")
            self.peer = peer
        self.is_established = True
        if self._held:
            self._ssl.write(self._held)
            self._held = b""


def _denied(text: str) -> ProtocolError:
    return ProtocolError(ErrorCode.PERMISSION_DENIED, text)


def _plain_answer(data: bytes) -> ProtocolError:
    """Return the error for a plaintext reply to a TLS handshake.

    An overloaded host rejects connections without a handshake. Such a reply is unauthenticated, so its text is not
    passed on.
    """
    with suppress(ProtocolError):
        refusal = decode_hello_reply(data).error
        if refusal is not None and refusal.code in (ErrorCode.OVERLOADED, ErrorCode.DEADLINE_EXCEEDED):
            return ProtocolError(ErrorCode.OVERLOADED, "the host has too many connections or handshakes")
    return _denied("that port speaks no TLS, and this side was given certificates")


def _cause_of(error: ssl.SSLError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the other side's certificate {_VERDICTS.get(error.verify_code, f'is refused: {error.verify_message}')}"
    reason = reason_of(error)
    known = (text for name, text in _REASONS.items() if reason.endswith(name.casefold().replace("_", " ")))
    return next(known, f"TLS failed: {reason}")


def reason_of(error: ssl.SSLError) -> str:
    """Return OpenSSL's reason for ``error`` in lowercase words, without its library and Python's source position."""
    # ``reason`` is None for an error code that is newer than Python. Its stub says ``str``, which compiled code checks.
    reason: str = getattr(error, "reason", None) or str(error).removeprefix("[SSL] ").partition(" (_ssl.c:")[0]
    return reason.casefold().replace("_", " ")
