"""Lets an established session call libssl directly, in a compiled build (docs/architecture.md, "TLS records").

The ``ssl`` module still does the handshake and verifies the certificates, and OpenSSL still does all cryptography and
parses every record. Where ``is_available`` is false, a session keeps using the ``ssl`` module.
"""

from __future__ import annotations

import os
import ssl
import sys
from functools import cache
from typing import Any, Final, Protocol

PYTHON_VERSION_MAX: Final = (3, 14)
"""The C code reads a private field of the ``ssl`` module. Raise this only after the tests pass on the next version."""


class RecordLayer(Protocol):
    """Encrypts and decrypts for one session. ``ConnectionError`` has OpenSSL's reason.

    After any exception, the caller must neither open nor seal further bytes.
    """

    def seal(self, data: Any, /) -> bytes:
        """Return the records that are waiting to be sent, such as alerts, followed by those of ``data``."""

    def open(self, data: bytes, /) -> bytes:
        """Return the plaintext that ``data`` completes. At a close_notify alert, raise it in ``EOFError`` instead."""

    def close(self) -> bytes:
        """Return the records that are waiting to be sent, followed by a close_notify alert."""


@cache
def is_available() -> bool:
    """Returns whether this is a compiled build whose Python uses OpenSSL 3 as a shared library."""
    if sys.version_info[:2] > PYTHON_VERSION_MAX or not ssl.OPENSSL_VERSION.startswith("OpenSSL 3."):
        return False
    try:
        from shardraft.tls.record_layer import load
    except ModuleNotFoundError:  # A source checkout has no extension module. Any other import failure is an error.
        return False
    path = getattr(sys.modules["_ssl"], "__file__", None)
    return path is not None and load(os.fsencode(path), ssl.OPENSSL_VERSION_NUMBER)


def attach_record_layer(connection: ssl.SSLObject, outgoing: ssl.MemoryBIO) -> RecordLayer | None:
    """Take over the records of ``connection`` and those in ``outgoing``, or return None and change nothing.

    This requires ``is_available()`` and an empty incoming BIO. Afterwards ``connection`` must not read or write.
    """
    from shardraft.tls.record_layer import attach

    output = outgoing.read()
    layer = attach(getattr(connection, "_sslobj", None), connection.context, output)
    if layer is None:
        outgoing.write(output)
    return layer
