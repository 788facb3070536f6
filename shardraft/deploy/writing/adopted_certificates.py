"""Finds in the CA's directory the rights that an adopted cluster's gateways and clients must keep."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import attrs
from cryptography import x509

from shardraft.access.grants import CLIENT_ROLES
from shardraft.access.roles import ANY_ID
from shardraft.deploy.description import OPERATOR, Client, Description, Machine, client_with
from shardraft.deploy.manifest import GATEWAY
from shardraft.deploy.writing import issuing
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
            "or issue a certificate with that name and the gateway's grants"
        )

    def with_gateway(self, machine: Machine, original: Path | None) -> Machine:
        if original is None:
            # Without a gateway, only ``deploy install`` uses this certificate, to read statuses.
            return attrs.evolve(machine, gateway_role="read")
        return machine.with_gateway_grants(self._principals[original.name].grants)

    def with_clients(self, description: Description) -> Description:
        """Describe each client with its present rights, and add an operator unless ``OPERATOR`` is one."""
        clients: list[Client] = []
        for name, principal in self._principals.items():
            with suppress(InvalidArgument):  # The role or the name is not a client's; see ``check_all_included``.
                clients += attrs.evolve(description, clients=(client_with(name, principal.grants),)).clients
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
            # ``check_all_included`` refuses a shared certificate.
            if host and host != ANY_ID and host % ID_STEP not in known:
                raise InvalidArgument(
                    f"{role} {host} has a certificate, and would miss all later revocations: give "
                    f"{role}-{host}.env too. If it has left the cluster, first run {self._revoke_command([name])}"
                )

    def check_all_included(self, description: Description, gateways: Iterable[Path]) -> None:
        """Raise ``InvalidArgument`` if the deployment would never update the holder of some valid certificate."""
        included = {each.name for each in description.machines} | {each.name for each in description.clients}
        included.update(path.name for path in gateways)
        if missing := [name for name in self._missing if name not in included]:
            raise InvalidArgument(
                f"{self._folder} has no directory for these certificates, so their rights are unknown, and their "
                f"holders would miss all later revocations: {', '.join(missing)}. Copy each holder's directory back "
                f"under that name, as in {self._folder / missing[0]}. If nothing uses them any more, "
                f"run {self._revoke_command(missing)}"
            )
        for name, principal in self._principals.items():
            if name in included:
                continue
            if principal.role in CLIENT_ROLES:
                problem = f"a deployment cannot have a client named {name}"
                remedy = f"rename {self._folder / name}, for example to client-{name}. If nothing uses it any more,"
            else:
                problem = f"the certificate {name} is shared, or belongs to none of these machines"
                remedy = f"give each holder its own from shardraft certificates {principal.role}, and then"
            raise InvalidArgument(
                f"{problem}, so a process with that certificate would miss all later revocations: {remedy} "
                f"run {self._revoke_command([name])}"
            )

    def _revoke_command(self, names: Iterable[str]) -> str:
        return shlex.join(["shardraft", "certificates", "revoke", "--dir", str(self._folder), *names])


def _has_expired(folder: Path) -> bool:
    return x509.load_pem_x509_certificate((folder / CERTIFICATE).read_bytes()).not_valid_after_utc < datetime.now(UTC)
