"""Issues the certificates of one release of the Helm chart, as Kubernetes Secrets."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Sequence
from pathlib import Path

from shardraft.tls.authority import Authority
from shardraft.tls.credentials import CERTIFICATE, KEY, TRUSTED
from shardraft.tls.revocation import REVOKED
from shardraft.tls.roles import ANY_ID


def gateway_names(release: str, namespace: str, cluster_domain: str) -> list[str]:
    """Return the names at which callers reach a gateway: each form of its Services' names, and a forwarded port."""
    suffixes = ("", f".{namespace}", f".{namespace}.svc", f".{namespace}.svc.{cluster_domain}")
    services = (f"{release}-http", f"{release}-learner-http")
    return ["localhost", "127.0.0.1", *(service + suffix for service in services for suffix in suffixes)]


def issue_secrets(
    authority: Authority, release: str, namespace: str, serves: Sequence[str], days: float
) -> dict[str, object]:
    """Issue or renew the certificates, and return the manifest of their Secrets. ``serves`` is for the gateways."""
    folders = [
        # The gateway comes first, so that an invalid name in ``serves`` renews nothing.
        authority.issue(f"{release}-gateway", "write", serves=serves, days=days),
        authority.issue(f"{release}-hosts", "host", host=ANY_ID, days=days),
        authority.issue(f"{release}-learners", "learner", host=ANY_ID, days=days),
        authority.issue(f"{release}-admin", "admin", days=days),
        authority.issue(f"{release}-client", "write", days=days),
    ]
    return {"apiVersion": "v1", "kind": "List", "items": [_secret_of(folder, namespace) for folder in folders]}


def _secret_of(folder: Path, namespace: str) -> dict[str, object]:
    files = [folder / name for name in (TRUSTED, CERTIFICATE, KEY, REVOKED)]
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": folder.name, "namespace": namespace},
        "type": "kubernetes.io/tls",
        "data": {path.name: b64encode(path.read_bytes()).decode() for path in files if path.exists()},
    }
