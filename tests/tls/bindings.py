"""Chooses how established TLS sessions reach OpenSSL."""

from contextlib import contextmanager

import pytest

from shardraft.tls import direct

SSL_MODULE, DIRECT = "ssl module", "direct"


@contextmanager
def binding(name):
    """Make the sessions that are created in this block use the binding ``name``."""
    with pytest.MonkeyPatch.context() as patch:
        if name == SSL_MODULE:
            patch.setattr(direct, "PYTHON_VERSION_MAX", (3, 10))
        direct.is_available.cache_clear()
        try:
            if name == DIRECT and not direct.is_available():
                pytest.skip("needs a compiled build, and OpenSSL 3 as a shared library")
            yield
        finally:
            direct.is_available.cache_clear()
