"""The standard library's ``SSLContext``, even if a library has replaced ``ssl.SSLContext``.

truststore and pip-system-certs replace it with a subclass that also trusts the system's CAs. Mutual TLS must trust only
the cluster's own.
"""

from __future__ import annotations

import ssl
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    StandardContext = ssl.SSLContext
else:
    _Standard = next(kind for kind in reversed(ssl.SSLContext.__mro__) if kind.__module__ == "ssl")

    class StandardContext(_Standard):
        """Bypasses the setters that find their base through ``ssl.SSLContext``, and recurse if that was replaced."""

        minimum_version = _Standard.__base__.minimum_version
        verify_flags = _Standard.__base__.verify_flags
        verify_mode = _Standard.__base__.verify_mode
