"""Derives a lost deployment directory from copies of what its machines have installed.

The CA's key is on no machine. So the result has a new CA, and is at the first step of a rotation.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import attrs
from cryptography import x509
from cryptography.x509.oid import NameOID

from shardraft.deploy.addresses import PORT_DEFAULT, parse_address
from shardraft.deploy.description import AUTHORITY, OPERATOR, SHARDS_MAX, VOTERS_DEFAULT, Client, Description, Machine
from shardraft.deploy.environment_file import assignment, read_environment
from shardraft.deploy.files import PRIVATE, write_file
from shardraft.deploy.installing.installed_authorities import without_authorities
from shardraft.deploy.installing.installed_files import RETIRED_AUTHORITIES, directory_files
from shardraft.deploy.manifest import ARCHIVER_ENVIRONMENT, GATEWAY, MANIFEST, TOKENS, Manifest, read_manifest
from shardraft.deploy.revocation_lists import encode_lists, lists_in, merge_lists
from shardraft.deploy.writing import issuing, rendering
from shardraft.deploy.writing.rotation import Rotation
from shardraft.deploy.writing.writer import GENERATED
from shardraft.errors import InvalidArgument
from shardraft.gateway.access_tokens import AccessToken, decode_tokens, encode_tokens, read_token_file
from shardraft.tls.credentials import CERTIFICATE, TRUSTED
from shardraft.tls.revocation import REVOKED


class InstalledCopy:
    """A copy of one machine's /etc/shardraft. Raises ``InvalidArgument`` or ``OSError`` if it is incomplete."""

    def __init__(self, path: Path) -> None:
        if not (path / MANIFEST).exists():
            raise InvalidArgument(f"{path} has no {MANIFEST}: give each machine's copy of /etc/shardraft separately")
        self.path = path
        self.manifest: Manifest = read_manifest(path)
        self.files = {name: (path / name).read_bytes() for name in directory_files(path)}
        self._variables = read_environment(path / self.manifest.environment_file)
        self.trusted = self._certificates(Path(self.manifest.name, TRUSTED))
        self.retired = self._certificates(Path(RETIRED_AUTHORITIES)) if (path / RETIRED_AUTHORITIES).exists() else []
        certificate = self._certificates(Path(self.manifest.name, CERTIFICATE))[0]
        self.issuers = {certificate.issuer, self._certificates(Path(GATEWAY, CERTIFICATE))[0].issuer}
        self.certificate_days = max(1, (certificate.not_valid_after_utc - certificate.not_valid_before_utc).days)
        self.tokens: list[AccessToken] | None = None
        if self.manifest.tokens_modified:
            self.tokens = decode_tokens(read_token_file(path / TOKENS), path / TOKENS)

    def option(self, name: str) -> str:
        return self._variables.get(f"SHARDRAFT_{self.manifest.role.upper()}_{name}", "")

    def number(self, name: str, default: int) -> int:
        return int(self.option(name)) if self.option(name).isdecimal() else default

    def machine(self) -> Machine:
        manifest, domain = self.manifest, self.option("DOMAIN")
        return Machine(
            address=manifest.address,
            port=manifest.port,
            role=manifest.role,
            id=manifest.id,
            processes=manifest.processes,
            zone="" if domain.startswith("machine-") else domain,
            revision=manifest.revision,
        ).with_gateway_grants(issuing.principal_in(self.path / GATEWAY).grants)

    def _certificates(self, name: Path) -> list[x509.Certificate]:
        path = self.path / name
        try:
            return x509.load_pem_x509_certificates(path.read_bytes())
        except ValueError:
            raise InvalidArgument(f"{path} is not a certificate in PEM: copy it from the machine again") from None


def describe(copies: Sequence[InstalledCopy]) -> Description:
    """Return the description from which these machines were installed. It has no client but the operator."""
    copies = sorted(copies, key=lambda copy: copy.manifest.id)
    if not any(copy.manifest.role == "host" for copy in copies):
        raise InvalidArgument("no directory is that of a host: give a copy of /etc/shardraft from every machine")
    first = copies[0].manifest
    for copy in copies:
        if copy.manifest.cluster_id != first.cluster_id:
            raise InvalidArgument(f"{copies[0].path} and {copy.path} belong to different clusters")
    if not any(_cluster_of(each) == first.cluster for each in _trusted_authorities(copies)):
        raise InvalidArgument(
            "every CA that a machine trusts has been retired by one of them: copy /etc/shardraft from all machines "
            f"again. Only if a retired CA must be trusted again, delete {RETIRED_AUTHORITIES} from the copies"
        )
    # Only founders have the options of the founding. Once all have left, no file depends on those options.
    founder = next((copy for copy in copies if copy.manifest.is_founder), copies[0])
    unknown_peers = [f"{number}=unknown:{PORT_DEFAULT}" for number in range(1, first.founders + 1)]
    peers = founder.option("PEER").split(",") if founder.manifest.is_founder else unknown_peers
    machines = tuple(copy.machine() for copy in copies)
    description = Description(
        name=first.cluster,
        id=first.cluster_id,
        shards=founder.number("SHARDS", SHARDS_MAX),
        voters=founder.number("VOTERS", VOTERS_DEFAULT),
        peers=tuple(peers),
        http_port=first.http_port,
        certificate_days=founder.certificate_days,
        access_tokens=any(copy.tokens is not None for copy in copies),
        data_dir=first.data_dir,
        machines=machines,
        clients=(Client(OPERATOR, "admin"),),
        retired_ids=_missing_ids(machines, first.founders),
    )
    for copy in copies:
        if "archive" in copy.manifest.services:
            keep = read_environment(copy.path / ARCHIVER_ENVIRONMENT).get("ARCHIVE_KEEP", description.archive_keep)
            description = attrs.evolve(
                description, archiver=copy.manifest.address, archive_keep=keep, archive_dir=copy.manifest.archive_dir
            )
    placed = (_with_parents(description, machine, copy) for machine, copy in zip(machines, copies, strict=True))
    return attrs.evolve(description, machines=tuple(placed))


def _missing_ids(machines: Sequence[Machine], founders: int) -> tuple[int, ...]:
    """Return the ids that were given out before those of ``machines``, and that no machine has now."""
    hosts = range(1, max(founders, *(each.id for each in machines if each.role == "host")) + 1)
    learners = range(101, max((each.id for each in machines if each.role == "learner"), default=0))
    return tuple(sorted({*hosts, *learners} - {each.id for each in machines}))


def _with_parents(description: Description, machine: Machine, copy: InstalledCopy) -> Machine:
    """Give a learner its installed parents, unless those are the default or include an unknown machine."""
    if machine.role == "host":
        return machine
    parents = [parse_address(each).host for each in copy.option("PARENT").split(",") if each]
    is_default = parents == [each.address for each in rendering.parents_of(description, machine)]
    is_known = {each.address for each in description.machines}.issuperset(parents)
    return machine if is_default or not is_known else attrs.evolve(machine, parents=tuple(parents))


def _trusted_authorities(copies: Sequence[InstalledCopy]) -> list[x509.Certificate]:
    """Return the CAs that a machine trusts and none has retired. A machine may have missed the end of a rotation."""
    retired = [each for copy in copies for each in copy.retired]
    return without_authorities([each for copy in copies for each in copy.trusted], retired)


def _retired_names(copies: Sequence[InstalledCopy]) -> set[x509.Name]:
    return {each.subject for copy in copies for each in copy.retired}


def directories_to_renew(description: Description, copies: Sequence[InstalledCopy]) -> set[str]:
    """Return the directories of the machines whose certificates are from a retired CA."""
    retired = _retired_names(copies)
    return {description.machine(copy.manifest.address).directory for copy in copies if copy.issuers & retired}


def _usable_files(copy: InstalledCopy, retired: set[x509.Name]) -> Iterator[tuple[Path, bytes]]:
    """Yield a machine's files without the revocation lists of retired CAs, with which no process would start."""
    for name, data in copy.files.items():
        if name.name != REVOKED:
            yield name, data
        elif lists := encode_lists(crl for crl in lists_in(data) if crl.issuer not in retired):
            yield name, lists


def restore_files(directory: Path, description: Description, copies: Sequence[InstalledCopy]) -> None:
    """Write the machines' files into ``directory``, whose CA is new, and start to replace the machines' CA."""
    folder, lists = directory / AUTHORITY, b""
    trusted, retired = _trusted_authorities(copies), _retired_names(copies)
    for copy in copies:
        machine = description.machine(copy.manifest.address)
        holders = rendering.machine_holders(description, machine)
        for name, data in _usable_files(copy, retired):
            write_file(directory / machine.directory / name, data, PRIVATE)
            if holder := holders.get(str(name.parent)):
                write_file(folder / holder.name / name.name, data, PRIVATE)
                lists = merge_lists(lists, data, trusted).data if name.name == REVOKED else lists
        _record_removed_variables(directory, description, machine, copy.manifest)
    if lists:
        write_file(folder / REVOKED, lists)
    if description.access_tokens:
        write_file(directory / TOKENS, encode_tokens(_common_tokens(copies)), PRIVATE)
    Rotation(folder).start_without_key(trusted, [each for each in trusted if _cluster_of(each) == description.name])


def _record_removed_variables(directory: Path, description: Description, machine: Machine, manifest: Manifest) -> None:
    """Record each generated variable that the machine lacks, so that the ``Writer`` keeps its removal as an edit.

    The other variables are left out, so that the ``Writer`` warns of a value that differs from the description.
    """
    files = {manifest.environment_file: rendering.service_variables(description, machine)}
    if description.archiver == machine.address:
        files[ARCHIVER_ENVIRONMENT] = rendering.archiver_variables(description)
    for file_name, generated in files.items():
        installed = read_environment(directory / machine.directory / file_name)
        removed = [f"{assignment(name, value)}\n" for name, value in generated.items() if name not in installed]
        write_file(directory / GENERATED / machine.directory / file_name, "".join(removed).encode())


def _cluster_of(authority: x509.Certificate) -> str:
    units = authority.subject.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)
    return str(units[0].value) if units else ""


def _common_tokens(copies: Sequence[InstalledCopy]) -> list[AccessToken]:
    """Return the access tokens that every machine has. Any other may have been revoked on the machine that lacks it."""
    files = [copy.tokens for copy in copies if copy.tokens is not None]
    return [token for token in files[0] if all(token in others for others in files)] if files else []


def rebuilding_warnings(description: Description, copies: Sequence[InstalledCopy]) -> Iterator[str]:
    known = {str(machine.endpoint) for machine in description.machines}
    for endpoint in sorted({each for copy in copies for each in copy.manifest.endpoints} - known):
        yield f"no copy is from the host {endpoint}: if it still runs, rebuild again with its copy, before any install"
    trusted = _trusted_authorities(copies)
    for copy in copies:
        if without_authorities(copy.trusted, trusted):
            yield f"{copy.manifest.address} still trusts a CA that was retired: the next rollout removes that CA"
    common = _common_tokens(copies)
    for name in sorted({token.name for copy in copies for token in copy.tokens or () if token not in common}):
        yield f"the access token {name} differs between the machines, and was left out: create it again if you need it"
