"""Writes the directories of a description's machines and clients, and keeps what the operator has changed in them."""

from __future__ import annotations

import hashlib
import os
import shutil
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import attrs

from shardraft.deploy.description import Client, Description, Machine
from shardraft.deploy.environment_file import assignment, read_environment, read_lines, variables_of, with_variables
from shardraft.deploy.files import PRIVATE, TEMPORARY_PREFIX, write_file
from shardraft.deploy.history import HISTORY, History, read_history
from shardraft.deploy.installing.takeover import ORIGINAL
from shardraft.deploy.locations import variable_warnings
from shardraft.deploy.manifest import ARCHIVER, ARCHIVER_ENVIRONMENT, MANIFEST, TOKENS, read_manifest
from shardraft.deploy.writing import issuing, rendering
from shardraft.deploy.writing.rendering import Holder
from shardraft.deploy.writing.rotation import START, Rotation
from shardraft.errors import InvalidArgument
from shardraft.gateway.access_tokens import decode_tokens, encode_tokens, read_token_file
from shardraft.tls.authority import Authority
from shardraft.tls.key_directories import GITIGNORE, create_key_directory
from shardraft_router.endpoints import ENDPOINTS_FILE

GENERATED: Final = ".generated"
"""The directory with the last generated version of each editable file. An edit is a difference from that version."""
_HEADER: Final = "# You may add and change variables here; shardraft deploy update keeps your changes."


def check_no_adopted_tokens(root: Path, description: Description) -> None:
    """Refuse to begin with an empty token file, which a rollout would install over an adopted machine's tokens."""
    if not description.access_tokens or (root / TOKENS).exists():
        return
    for machine in description.machines:
        original = root / machine.directory / ORIGINAL
        variables = read_environment(original) if original.exists() else {}
        if path := variables.get(f"SHARDRAFT_{machine.role.upper()}_HTTP_TOKENS"):
            raise InvalidArgument(
                f"{machine.role} {machine.id} has access tokens in {path}, which the deployment lacks. To keep "
                f"them, copy that file to {root / TOKENS}. To replace them, run shardraft tokens create "
                f"with --file {root / TOKENS}. Then repeat this command"
            )


class Writer:
    """One pass over the directories below ``root``. Each step can be repeated, so the next pass completes this one."""

    def __init__(self, root: Path, description: Description, authority: Authority, renew: Collection[str]) -> None:
        self._root = root
        self._description = description
        self._authority = authority
        self._renew = renew
        """The directories whose certificates are replaced even if they are current."""
        self._keeps_former = Rotation(authority.folder).step == START
        self._revoked_tokens: tuple[str, ...] = ()
        self.renewed: list[str] = []
        self.warnings: list[str] = []

    def write(self) -> Description:
        """Write all directories, and return the description with their new digests and revisions."""
        if self._description.access_tokens and not (self._root / TOKENS).exists():
            write_file(self._root / TOKENS, encode_tokens([]), PRIVATE)
        self._revoked_tokens = self._find_revoked_tokens()
        machines = tuple(map(self._write_machine, self._description.machines))
        clients = tuple(map(self._write_client, self._description.clients))
        return attrs.evolve(self._description, machines=machines, clients=clients)

    def _write_machine(self, machine: Machine) -> Machine:
        directory, manifest = self._root / machine.directory, rendering.manifest_of(self._description, machine)
        holders = rendering.machine_holders(self._description, machine)
        for name, holder in holders.items():
            self._write_certificates(holder, directory / name, is_forced=machine.directory in self._renew)
        variables = rendering.service_variables(self._description, machine)
        self._write_environment(Path(machine.directory, manifest.environment_file), variables)
        path = directory / manifest.environment_file
        self.warnings += [
            f"{path}: {each}" for each in variable_warnings(read_environment(path), machine.role, machine.id)
        ]
        self.warnings += _certificate_warnings(path, variables)
        if ARCHIVER in holders:
            variables = rendering.archiver_variables(self._description)
            self._write_environment(Path(machine.directory, ARCHIVER_ENVIRONMENT), variables)
        elif (directory / ARCHIVER).exists():
            (directory / ARCHIVER_ENVIRONMENT).unlink(missing_ok=True)
            shutil.rmtree(directory / ARCHIVER)
        # The history comes first, so that an interruption forgets no revoked token.
        history = attrs.evolve(self._read_history(machine), revoked_tokens=self._revoked_tokens)
        self._write_history(machine, history)
        tokens_modified = self._write_tokens(directory / TOKENS) if self._description.access_tokens else 0
        bare_manifest = attrs.evolve(manifest, revision=0).encode()
        if (digest := _digest_of(directory, bare_manifest)) != machine.digest:
            self._write_history(machine, attrs.evolve(history, changes=(*history.changes, digest)))
            digest = _digest_of(directory, bare_manifest)
        revision = machine.revision + (digest != machine.digest)
        manifest = attrs.evolve(manifest, revision=revision, tokens_modified=tokens_modified)
        write_file(directory / MANIFEST, manifest.encode())
        return attrs.evolve(machine, revision=revision, digest=digest)

    def _history_paths(self, machine: Machine) -> tuple[Path, Path]:
        """Return the path of a machine's history, and that of a copy which outlives a deleted directory."""
        return self._root / machine.directory / HISTORY, self._root / GENERATED / machine.directory / HISTORY.name

    def _read_history(self, machine: Machine) -> History:
        path, copy = self._history_paths(machine)
        return read_history(path if path.exists() else copy)

    def _write_history(self, machine: Machine, history: History) -> None:
        # An unchanged directory without a history gets no file, because that would call for an install.
        if history != History():
            for path in self._history_paths(machine):
                write_file(path, history.encode())

    def _find_revoked_tokens(self) -> tuple[str, ...]:
        """Return the hashes of all tokens that have left the token file, and remove those that have returned."""
        source, machines = self._root / TOKENS, self._description.machines
        revoked = {each for machine in machines for each in self._read_history(machine).revoked_tokens}
        if not self._description.access_tokens:
            return tuple(sorted(revoked))
        tokens = decode_tokens(read_token_file(source), source)  # A damaged file would make gateways refuse all tokens.
        for copy in (self._root / machine.directory / TOKENS for machine in machines):
            with suppress(InvalidArgument):  # The copy is missing or damaged.
                if not _is_edited(copy, source):
                    distributed = decode_tokens(read_token_file(copy), copy)
                    revoked |= {token.sha256 for token in distributed} - {token.sha256 for token in tokens}
        if returned := [token for token in tokens if token.sha256 in revoked]:
            write_file(source, encode_tokens([token for token in tokens if token not in returned]), PRIVATE)
            names = ", ".join(token.name for token in returned)
            self.warnings.append(f"{source} had access tokens that were revoked before, and they were removed: {names}")
        return tuple(sorted(revoked))

    def _write_client(self, client: Client) -> Client:
        directory = self._root / client.name
        create_key_directory(directory)  # It may be copied into its program's checkout.
        self._write_certificates(rendering.client_holder(client), directory, is_forced=client.name in self._renew)
        path, generated = directory / ENDPOINTS_FILE, self._root / GENERATED / client.name / ENDPOINTS_FILE
        # With the learners, a client can start while no host is reachable.
        machines = sorted(self._description.machines, key=lambda machine: machine.role != "host")
        data = "".join(f"{machine.endpoint}\n" for machine in machines).encode()
        if not path.exists() or not generated.exists() or path.read_bytes() == generated.read_bytes():
            write_file(path, data)
        write_file(generated, data)
        return attrs.evolve(client, digest=_digest_of(directory))

    def _write_certificates(self, holder: Holder, target: Path, *, is_forced: bool) -> None:
        if is_forced or not issuing.is_current(self._authority, holder, keeps_former=self._keeps_former):
            if any(path.name != GITIGNORE for path in target.glob("*")):
                self.renewed.append(holder.name)
            issuing.issue(self._authority, holder, self._description.certificate_days)
        if warning := issuing.copy_certificates(self._authority, holder, target):
            self.warnings.append(f"{target}: {warning}")

    def _write_environment(self, relative: Path, wanted: Mapping[str, str]) -> None:
        """Merge ``wanted`` into an environment file. A variable that the operator has changed keeps its value."""
        path, generated = self._root / relative, self._root / GENERATED / relative
        lines = read_lines(path) if path.exists() else [_HEADER]
        previous = read_environment(generated) if path.exists() and generated.exists() else {}
        current = variables_of(lines)
        updates: dict[str, str | None] = {}
        for name in {**wanted, **previous}:
            if current.get(name) == wanted.get(name):
                continue
            if current.get(name) == previous.get(name):
                updates[name] = wanted.get(name)
            # The certificates and the manifest depend on the id and the count, so these warn on every pass.
            elif wanted.get(name) != previous.get(name) or name.endswith(("_ID", "_PROCESSES")):
                self.warnings.append(
                    f"{path} keeps your setting of {name}, although the description needs {wanted.get(name, 'none')}"
                )
        mode = path.stat().st_mode & 0o777 if path.exists() else 0o644
        write_file(path, _joined(with_variables(lines, updates)), mode)
        write_file(generated, _joined([assignment(name, value) for name, value in wanted.items()]))

    def _write_tokens(self, copy: Path) -> float:
        """Copy the token file into a machine's directory, and return the time of its last change."""
        source = self._root / TOKENS
        data, modified_ns = read_token_file(source), source.stat().st_mtime_ns
        if _is_edited(copy, source):
            self.warnings.append(f"{copy} is newer than {source}, and was kept: make changes only in {source}")
        elif not copy.exists() or copy.read_bytes() != data:
            write_file(copy, data, PRIVATE)
            os.utime(copy, ns=(modified_ns, modified_ns))
        else:
            # Copying the operator's directory resets the times of its files. An old file must not look new.
            with suppress(InvalidArgument):
                return read_manifest(copy.parent).tokens_modified or copy.stat().st_mtime
        return copy.stat().st_mtime


def delete_directory(root: Path, name: str) -> None:
    """Delete the directory of a forgotten machine or client."""
    for path in (root / name, root / GENERATED / name):
        if path.exists():
            shutil.rmtree(path)


def _certificate_warnings(path: Path, generated: Mapping[str, str]) -> list[str]:
    """Return a warning for each variable in ``path`` that names certificates which no installation updates."""
    return [
        f"{path}: the certificates in {value} get no renewal, revocation list or new CA: set {name}={generated[name]}"
        for name, value in read_environment(path).items()
        if name.endswith("_CERTIFICATES") and value and Path(value) != Path(generated.get(name, value))
    ]


def _is_edited(copy: Path, source: Path) -> bool:
    """Returns whether a machine's copy of the token file was changed after the deployment's file."""
    is_newer = copy.exists() and copy.stat().st_mtime_ns > source.stat().st_mtime_ns
    return is_newer and copy.read_bytes() != source.read_bytes()


def _joined(lines: list[str]) -> bytes:
    return "".join(f"{line}\n" for line in lines).encode()


def _digest_of(directory: Path, manifest: bytes = b"") -> str:
    """Return a digest of all files, including the operator's own. ``manifest`` stands in for the stored manifest."""
    digest = hashlib.sha256(manifest)
    for path in sorted(directory.rglob("*")):
        if path.name.startswith(TEMPORARY_PREFIX):
            path.unlink()  # An interrupted write left it, and it may hold a key.
        elif path.is_file() and path != directory / MANIFEST:
            digest.update(os.fsencode(path.relative_to(directory)) + b"\0" + hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:16]
