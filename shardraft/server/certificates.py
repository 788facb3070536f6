"""Checks a process's own certificates at startup, and reloads and monitors them while it runs."""

from __future__ import annotations

import time
from typing import Final

from shardraft.errors import InvalidArgument
from shardraft.server.options import ServerOptions
from shardraft.server.telemetry import Telemetry
from shardraft.tls.credentials import Credentials, date_of, joined_warnings

WARNING_REPEATS_SECONDS: Final = 3600


def check_certificates(options: ServerOptions) -> None:
    """Raise ``InvalidArgument`` if the certificate is not this process's, or the gateway lacks a client certificate."""
    if options.credentials is None:
        return
    principal, role = options.credentials.certificate.principal, "learner" if options.parents else "host"
    if (principal.role, principal.host) != (role, options.host):
        raise InvalidArgument(f"--certificates: the certificate {principal} is not that of {role} {options.host}")
    if options.http is not None and options.dialing is not None:
        folder = options.http_certificates
        if folder is None or Credentials(folder).certificate.principal.host:
            raise InvalidArgument(
                "with TLS, --http needs a client's certificate in --http-certificates: "
                "shardraft certificates client gateway --role write --serves ADDRESS"
            )


class CertificateWatch:
    """Reloads changed certificate files, and logs warnings about them."""

    def __init__(self, credentials: Credentials, telemetry: Telemetry) -> None:
        self._credentials = credentials
        self._telemetry = telemetry
        self._context: object = None
        self._defect = ""
        self.warning = ""
        """The problems that the last poll found, or ""."""
        self._warned = 0.0

    def reload(self, plain_connections: int) -> None:
        """Check the files now, and log the outcome even if it is unchanged: an operator is waiting for it."""
        self._credentials.refresh()
        self.warning = ""
        if not self._credentials.fault:
            self._context = None
        self.poll(plain_connections)

    def poll(self, plain_connections: int) -> dict[str, int]:
        """Reload changed files, log any warning, and return gauges for the status. Called about once a second."""
        credentials = self._credentials
        credentials.refresh()
        certificate = credentials.certificate
        if credentials.accepting is not self._context or self._defect:  # A defect in the dates can end by itself.
            self._defect = credentials.defect()
        if credentials.accepting is not self._context:
            self._context = credentials.accepting
            name, ends = str(certificate.principal), date_of(certificate.ends)
            self._telemetry.log("certificates-loaded", name=name, ends=ends, trusted_cas=len(credentials.trusted))
        warning = joined_warnings(credentials.fault, self._defect, certificate.warning())
        if warning and (warning != self.warning or time.monotonic() > self._warned + WARNING_REPEATS_SECONDS):
            self._warned = time.monotonic()
            self._telemetry.warn("certificate-warning", reason=warning)
        self.warning = warning
        return {
            "certificate_end_timestamp_seconds": certificate.ends,
            "certificate_warning": int(bool(warning)),
            "plain_connections": plain_connections,
        }
