"""Ordinary HTTPS to a proxy or gateway. The cluster's mutual TLS is a separate layer inside the WebSocket."""

from __future__ import annotations

import os
import ssl
from contextlib import suppress
from functools import lru_cache
from typing import Final

from shardraft.errors import ErrorCode, ProtocolError
from shardraft.tls.chain import ChainMember, verified_chain
from shardraft.tls.credentials import Credentials
from shardraft.tls.session import reason_of
from shardraft.types import Endpoint

_RECORD_BYTES: Final = 16 << 10
_UNKNOWN_ISSUER_CODES: Final = range(18, 22)
"""OpenSSL's results for a certificate that leads to no trusted CA."""


@lru_cache(maxsize=8)
def _context(cluster_cas: frozenset[bytes], *_variables: str | None) -> ssl.SSLContext:
    """Return a client context, cached because loading the system's CAs takes tens of milliseconds.

    ``_variables`` are OpenSSL's environment variables. They only key the cache, because OpenSSL reads them itself.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.options |= ssl.OP_NO_RENEGOTIATION  # So that a write never has to wait for a read.
    context.load_default_certs()
    for certificate in cluster_cas:
        context.load_verify_locations(cadata=certificate)
    context.set_alpn_protocols(["http/1.1"])
    return context


class HttpsSession:
    """The client side of an HTTPS connection, in memory. It verifies the server's name and presents no certificate."""

    def __init__(self, server: Endpoint, credentials: Credentials | None) -> None:
        if credentials is not None:
            credentials.refresh()
        trusted = frozenset() if credentials is None else credentials.trusted
        context = _context(trusted, os.environ.get("SSL_CERT_FILE"), os.environ.get("SSL_CERT_DIR"))
        self._server = server
        self._credentials = credentials
        self._chain: tuple[ChainMember, ...] = ()
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._ssl = context.wrap_bio(self._incoming, self._outgoing, server_hostname=server.host.removesuffix("."))
        self._is_established = self._is_over = False
        self._held = b""
        with suppress(ssl.SSLWantReadError):
            self._ssl.do_handshake()

    def why_outdated(self) -> str:
        """Return why the connection must close, if the server's certificate is revoked; or ""."""
        problem = "" if self._credentials is None else self._credentials.revocations.why_revoked(self._chain)
        return problem and f"the HTTPS certificate of {self._server} {problem}"

    def seal(self, data: bytes) -> bytes:
        """Encrypt ``data`` and return the bytes to send, including any pending handshake message."""
        if not self._is_established:
            self._held += data
        elif data and not self._is_over:
            self._ssl.write(data)
        return self._outgoing.read()

    def open(self, data: bytes) -> bytes:
        """Decrypt ``data`` and return the plaintext that it completes. Raises ``ProtocolError``."""
        if self._is_over:
            return b""
        self._incoming.write(data)
        pieces = []
        try:
            if not self._is_established:
                self._ssl.do_handshake()
                if self._credentials is not None:
                    self._chain = verified_chain(self._ssl)
                if revoked := self.why_outdated():  # The held request may have secret headers.
                    self._is_over = True
                    raise ProtocolError(ErrorCode.UNAVAILABLE, revoked)
                self._is_established = True
                self._ssl.write(self._held)
            while self._incoming.pending and not self._is_over:
                pieces.append(self._ssl.read(_RECORD_BYTES))
                self._is_over = not pieces[-1]
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._is_over = True
            raise ProtocolError(ErrorCode.UNAVAILABLE, self._explain(error)) from None
        return b"".join(pieces)

    def _explain(self, error: ssl.SSLError) -> str:
        if isinstance(error, ssl.SSLCertVerificationError):
            # The cluster's own CA usually signs a gateway's certificate, and the client's directory has that CA.
            missing = "if the cluster uses TLS, connect with --certificates or SHARDRAFT_CERTIFICATES. Otherwise "
            lacks_ca = self._credentials is None and error.verify_code in _UNKNOWN_ISSUER_CODES
            return (
                f"the HTTPS certificate of {self._server} was rejected ({error.verify_message}): "
                f"{missing if lacks_ca else ''}"
                "check the name in the URL, and set SSL_CERT_FILE if it comes from a private CA. "
                "If this is a host's own port and not a gateway's, remove https://"
            )
        hint = "" if self._is_established else ": if it serves plain HTTP, use http://"
        return f"HTTPS to {self._server} failed ({reason_of(error)}){hint}"
