"""Checks a process's own certificates at startup, and reloads and monitors them while it runs."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from shardraft.errors import InvalidArgument
from shardraft.requests.revocation_gauges import OF_GATEWAY
from shardraft.server.network.saved_lists import GATEWAY_LISTS, OWN_LISTS, SavedLists
from shardraft.server.options import ServerOptions
from shardraft.server.telemetry import Telemetry
from shardraft.shards.parts import is_drawn_id
from shardraft.tls.credentials import WARNING_REPEATS_SECONDS, Credentials, date_of, joined_warnings


def check_certificates(options: ServerOptions) -> Credentials | None:
    """Raise ``InvalidArgument`` if the certificate is not this process's, or the gateway lacks a client certificate.

    Returns the gateway's credentials, if it uses any.
    """
    if options.credentials is None:
        return None
    principal, role = options.credentials.certificate.principal, "learner" if options.parents else "host"
    if not principal.serves(role, options.host):
        problem = f"--certificates: the certificate {principal} is not that of {role} {options.host}"
        if is_drawn_id(options.host):
            problem += f": give --id, or use a certificate from shardraft certificates {role} --shared"
        raise InvalidArgument(problem)
    if options.http is None or options.dialing is None:
        return None
    folder = options.http_certificates
    gateway = None if folder is None else Credentials(folder, saved_lists=options.data_dir / GATEWAY_LISTS)
    if gateway is None or gateway.certificate.principal.host:
        raise InvalidArgument(
            "with TLS, --http needs a client's certificate in --http-certificates: "
            "shardraft certificates client gateway --role write --serves ADDRESS"
        )
    return gateway


class CertificateWatch:
    """Reloads changed certificate files, and logs warnings about them.

    The files of ``gateway`` are watched too, because the process's HTTP gateway sends no status of its own.
    """

    def __init__(
        self,
        credentials: Credentials,
        telemetry: Telemetry,
        gateway: Credentials | None,
        on_new_lists: Callable[[], None],
        data_dir: Path,
    ) -> None:
        self._saved = [SavedLists(credentials.revocations, data_dir / OWN_LISTS)]
        if gateway is not None:
            self._saved.append(SavedLists(gateway.revocations, data_dir / GATEWAY_LISTS))
        self._on_new_lists = on_new_lists
        self._gateway = gateway
        self._lists: object = None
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
            self._context = self._lists = None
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
        self._apply_new_lists()
        own = credentials.warning(self._defect)
        gauges = credentials.gauges() | {"certificate_warning": int(bool(own)), "plain_connections": plain_connections}
        of_gateway = ""
        if self._gateway is not None:
            self._gateway.refresh()
            of_gateway = self._gateway.warning()
            gauges |= {OF_GATEWAY + name: value for name, value in self._gateway.gauges().items()}
        warning = joined_warnings(own, of_gateway and f"its gateway: {of_gateway}")
        if warning and (warning != self.warning or time.monotonic() > self._warned + WARNING_REPEATS_SECONDS):
            self._warned = time.monotonic()
            self._telemetry.warn("certificate-warning", reason=warning)
        self.warning = warning
        return gauges

    def save_lists(self) -> None:
        for each in self._saved:
            each.poll()

    def _apply_new_lists(self) -> None:
        revocations = self._credentials.revocations
        if revocations.lists != self._lists:
            self._on_new_lists()
            for each in revocations.current():
                ca, issued, revoked = each.authority.common_name, date_of(each.issued), len(each.serials)
                self._telemetry.log("revocation-list-loaded", ca=ca, number=each.number, issued=issued, revoked=revoked)
        self._lists = revocations.lists
