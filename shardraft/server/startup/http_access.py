"""The options for access tokens and HTTPS, which separate gateways share with those of hosts and learners."""

from __future__ import annotations

from pathlib import Path

import attrs

from shardraft.errors import InvalidArgument
from shardraft.tls.credentials import CERTIFICATE, KEY, Credentials
from shardraft.tls.https_certificate import HttpsCertificate
from shardraft.types import Endpoint, is_loopback


@attrs.frozen(slots=True)
class HttpAccess:
    """Each field is the value of the command-line option with that name."""

    http_tokens: Path | None = None
    http_tokens_only: bool = False
    https_certificate: Path | None = None
    https_key: Path | None = None

    def check(self, http: Endpoint | None, *, has_tls: bool, has_plain_tunnel: bool) -> None:
        """Raise ``InvalidArgument`` if the options are incomplete or unsafe for a gateway that listens at ``http``.

        ``has_tls`` says whether the gateway has a certificate of the cluster.
        """
        if http is None:
            if given := self.arguments():
                raise InvalidArgument(f"{given[0].partition('=')[0]} needs --http")
            return
        if (self.https_certificate is None) != (self.https_key is None):
            raise InvalidArgument("--https-certificate and --https-key must be given together")
        if self.http_tokens is None:
            if self.http_tokens_only:
                raise InvalidArgument("--http-tokens-only needs --http-tokens")
        elif has_plain_tunnel:
            raise InvalidArgument(
                "--http-tunnel would relay plain text, and so bypass --http-tokens: "
                "use --certificates with --tls require, or leave out --http-tunnel"
            )
        elif not (has_tls or self.https_certificate or is_loopback(http.host)):
            raise InvalidArgument(
                f"access tokens need HTTPS on {http}: pass --https-certificate and --https-key, or listen on loopback"
            )

    def load_certificate(self, credentials: Credentials | None) -> HttpsCertificate | None:
        """Return the certificate for HTTPS, or None if ``credentials`` alone decide how connections are accepted."""
        if self.https_certificate is not None and self.https_key is not None:
            for_callers = None if self.http_tokens_only else credentials
            return HttpsCertificate(self.https_certificate, self.https_key, for_callers)
        if self.http_tokens_only and credentials is not None:
            return HttpsCertificate(credentials.folder / CERTIFICATE, credentials.folder / KEY, None)
        return None

    def arguments(self) -> list[str]:
        """Return the options for a child process. Symbolic links stay unresolved, because renewals replace them."""
        paths = {
            "--http-tokens": self.http_tokens,
            "--https-certificate": self.https_certificate,
            "--https-key": self.https_key,
        }
        arguments = [f"{flag}={path.absolute()}" for flag, path in paths.items() if path is not None]
        return [*arguments, "--http-tokens-only"] if self.http_tokens_only else arguments
