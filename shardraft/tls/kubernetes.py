"""Issues the certificates of one release of the Helm chart, as Kubernetes Secrets."""

from __future__ import annotations

import json
from base64 import b64encode
from pathlib import Path
from typing import Final

import attrs

from shardraft.access.grants import CLIENT_ROLES, Grant
from shardraft.access.roles import ANY_ID
from shardraft.errors import InvalidArgument
from shardraft.tls.authority import Authority
from shardraft.tls.credentials import CERTIFICATE, KEY, TRUSTED
from shardraft.tls.revocation import REVOKED
from shardraft.types import NO_HOST

_RELEASE_FILE: Final = "release.json"
_ROLES: Final = {"gateway": "write", "hosts": "host", "learners": "learner", "admin": "admin", "client": "write"}
"""The role of each Secret, by its suffix. The gateway comes first, so that an invalid DNS name renews nothing."""


@attrs.frozen
class Release:
    """The release that a CA serves. It is stored beside the CA, so that a renewal uses the same CA and names."""

    name: str
    namespace: str
    cluster_domain: str = "cluster.local"
    serves: tuple[str, ...] = ()
    """Further DNS names and addresses of the gateways."""


def read_release(folder: Path) -> Release | None:
    """Return the release that the CA in ``folder`` serves, if any. Raises ``InvalidArgument`` for a damaged file."""
    path = folder / _RELEASE_FILE
    try:
        fields = json.loads(path.read_bytes())
        return Release(fields["name"], fields["namespace"], fields["cluster_domain"], tuple(fields["serves"]))
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError):
        raise InvalidArgument(f"{path} is damaged: delete it, and repeat the first command, with --init") from None


def gateway_names(release: str, namespace: str, cluster_domain: str) -> list[str]:
    """Return the names at which callers reach a gateway: each form of its Services' names, and a forwarded port."""
    suffixes = ("", f".{namespace}", f".{namespace}.svc", f".{namespace}.svc.{cluster_domain}")
    services = (f"{release}-http", f"{release}-learner-http")
    return ["localhost", "127.0.0.1", *(service + suffix for service in services for suffix in suffixes)]


def issue_secrets(
    authority: Authority, release: Release, days: float, *, keep_former: bool = False
) -> dict[str, object]:
    """Issue or renew the certificates, store ``release`` beside the CA, and return the manifest of the Secrets.

    Unless ``keep_former`` is set, raises ``InvalidArgument`` if one of them was given further rights by hand.
    """
    name, namespace = release.name, release.namespace
    serves = list(dict.fromkeys([*gateway_names(name, namespace, release.cluster_domain), *release.serves]))
    if not keep_former:
        authority.check_reissues({f"{name}-{suffix}": [Grant(role)] for suffix, role in _ROLES.items()})
    folders = [
        authority.issue(
            f"{name}-{suffix}",
            role,
            host=NO_HOST if role in CLIENT_ROLES else ANY_ID,
            serves=serves if suffix == "gateway" else (),
            days=days,
        )
        for suffix, role in _ROLES.items()
    ]
    authority.store(_RELEASE_FILE, json.dumps(attrs.asdict(release), indent=2).encode() + b"\n")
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
