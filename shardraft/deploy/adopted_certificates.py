"""Finds in the CA's directory the rights that an adopted cluster's gateways and clients must keep."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from shlex import quote

import attrs
from cryptography import x509

from shardraft.deploy import issuing
from shardraft.deploy.description import CLIENT_ROLES, OPERATOR, Client, Description, Machine
from shardraft.deploy.manifest import GATEWAY
from shardraft.deploy.rendering import holder_names
from shardraft.errors import InvalidArgument
from shardraft.shards.parts import ID_STEP
from shardraft.tls.authority import Authority
from shardraft.tls.credentials import CERTIFICATE


class IssuedCertificates:
    """The certificates of a CA. Revoked and expired ones grant no right, so they are ignored, and never renewed."""

    def __init__(self, authority: Authority) -> None:
        self._folder, revoked = authority.folder, issuing.revoked_serials(authority.folder)
        self._names = sorted({name for serial, name in authority.issued().items() if serial not in revoked})
        serials = {name: authority.current_serial(name) for name in self._names}
        self._missing = [name for name in self._names if serials[name] is None]
        """The names that are on record, but whose directories have left the CA's directory."""
        self._principals = {
            name: issuing.principal_in(self._folder / name)
            for name, serial in serials.items()
            if serial is not None and serial not in revoked and not _has_expired(self._folder / name)
        }

    def gateway_directory(self, machine_id: int, installed: str) -> Path:
        """Return the probable original of the directory ``installed``. ``deploy install`` compares their rights."""
        own, named = f"{GATEWAY}-{machine_id}", Path(installed).name
        for name in (own, named) if named == GATEWAY else (named, own):
            if name in self._principals and self._principals[name].role in CLIENT_ROLES:
                return self._folder / name
        raise InvalidArgument(
            f"the rights of the gateway of machine {machine_id} are unknown, because {self._folder} has no valid "
            f"certificate named {named} or {own}: copy that machine's {installed} to {self._folder / own}, "
            "or issue a certificate with that name and the gateway's role and prefix"
        )

    def with_gateway(self, machine: Machine, original: Path | None) -> Machine:
        if original is None:
            # Without a gateway, only ``deploy install`` uses this certificate, to read statuses.
            return attrs.evolve(machine, gateway_role="read")
        return machine.with_gateway_rights(self._principals[original.name])

    def with_clients(self, description: Description) -> Description:
        """Describe each client with its present rights, and add an operator unless ``OPERATOR`` is one."""
        clients: list[Client] = []
        for name, principal in self._principals.items():
            with suppress(InvalidArgument):  # The role or the name is not a client's; see ``warnings``.
                client = Client(name, principal.role, principal.prefix.decode(errors="surrogateescape"))
                clients += attrs.evolve(description, clients=(client,)).clients
        operator = Client(OPERATOR, "admin")
        # The present holder of that name will be given its directory again, and must not become an administrator.
        while operator not in clients and operator.name in self._names:
            operator = Client(f"{operator.name}-admin", "admin")
        return attrs.evolve(description, clients=tuple(dict.fromkeys([operator, *clients])))

    def check_machines(self, description: Description) -> None:
        """Raise ``InvalidArgument`` if a host or learner has a certificate, and the description does not know it."""
        known = {machine.id for machine in description.machines}
        holders = {name: (each.role, each.host) for name, each in self._principals.items()}
        for name in self._missing:
            if match := re.fullmatch(r"(host|learner)-([0-9]+)", name):
                holders[name] = (match[1], int(match[2]))
        for name, (role, host) in holders.items():
            if host and host % ID_STEP not in known:
                raise InvalidArgument(
                    f"{role} {host} has a certificate, and would miss all later revocations: give "
                    f"{role}-{host}.env too. If it has left the cluster, first run "
                    f"shardraft certificates revoke --dir {quote(str(self._folder))} {name}"
                )

    def warnings(self, description: Description) -> Iterator[str]:
        for name in sorted({*self._principals, *self._missing} - holder_names(description)):
            yield (
                f"the certificate {name} is not part of the deployment, so its holder gets no renewal, revocation list "
                "or new CA: revoke it, or give its holder a directory from shardraft deploy update --client"
            )


def _has_expired(folder: Path) -> bool:
    return x509.load_pem_x509_certificate((folder / CERTIFICATE).read_bytes()).not_valid_after_utc < datetime.now(UTC)
