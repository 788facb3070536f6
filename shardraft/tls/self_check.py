"""Tests whether a certificate works, with a TLS handshake in memory between a process's own two contexts.

OpenSSL then applies every rule that a peer with the same CAs would apply: to the key usages, the issuers and the dates.
"""

from __future__ import annotations

import ssl
from typing import Final

HANDSHAKE_BYTES_MAX: Final = 64 << 10
"""The connection is closed if its handshake is still incomplete after this many bytes."""
UNTRUSTED_CODES: Final = (2, 7, 18, 19, 20, 21)
"""OpenSSL's ``X509_V_ERR`` codes for a certificate that no trusted CA has signed."""
_WRONG_PURPOSE: Final = 26
_ROUND_TRIPS: Final = 2


def handshake_defect(dialing: ssl.SSLContext, accepting: ssl.SSLContext, *, purpose_only: bool = False) -> str:
    """Return why a connection from ``dialing`` to ``accepting`` fails, as a predicate for the certificate, or "".

    With ``purpose_only``, only a wrong key usage counts.
    """
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = dialing.wrap_bio(down, up), accepting.wrap_bio(up, down, server_side=True)
    for side in (client, server) * _ROUND_TRIPS:
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLCertVerificationError as error:
            is_ignored = purpose_only and error.verify_code != _WRONG_PURPOSE
            return "" if is_ignored else _describe(error, is_server_rejected=side is client)
        except ssl.SSLError as error:
            return "" if purpose_only else f"fails in a TLS 1.3 handshake ({error.reason or error})"
        if max(up.pending, down.pending) > HANDSHAKE_BYTES_MAX and not purpose_only:
            return f"has a chain that exceeds the handshake limit of {HANDSHAKE_BYTES_MAX} bytes"
    return ""


def _describe(error: ssl.SSLCertVerificationError, *, is_server_rejected: bool) -> str:
    if error.verify_code == _WRONG_PURPOSE:
        action, usage = ("accept", "serverAuth") if is_server_rejected else ("open", "clientAuth")
        return (
            f"cannot {action} connections: it and its issuers must allow the extended key usage {usage}, "
            "and its key usage must include digitalSignature"
        )
    if error.verify_code in UNTRUSTED_CODES:
        return "is not signed by a CA in ca.crt: add the CA there, or append the intermediate CAs to tls.crt"
    return f"or one of its issuers is invalid: {error.verify_message}"
