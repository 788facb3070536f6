"""Installs a machine's credentials: its certificates, revocation lists and token file, and the directory's history.

The services reload these files. So ``deploy install`` writes them before any wait, and never rolls them back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext
from pathlib import Path

from cryptography import x509

from shardraft.deploy.files import locked_directory
from shardraft.deploy.history import HISTORY, read_history
from shardraft.deploy.installing import installed_files as installed
from shardraft.deploy.installing.installed_authorities import AuthorityChange
from shardraft.deploy.installing.installed_files import Step
from shardraft.deploy.installing.installed_tokens import token_steps
from shardraft.deploy.installing.interruptions import changed_atomically
from shardraft.deploy.manifest import ARCHIVER, GATEWAY, TOKENS, Manifest
from shardraft.deploy.revocation_lists import MergedLists, lists_in, merge_lists, serials_of
from shardraft.errors import Conflict
from shardraft.tls.credentials import CERTIFICATE, TRUSTED
from shardraft.tls.revocation import REVOKED


def is_credential(name: Path, manifest: Manifest) -> bool:
    """Returns whether ``CredentialUpdate`` installs the file with this relative path."""
    return name.parts[0] in (manifest.name, GATEWAY, ARCHIVER, TOKENS)


class CredentialUpdate:
    """Compares the credentials among ``files`` with the installed ones, and changes nothing until ``apply``.

    Raises ``Conflict`` if the directory does not descend from the installed one, unless ``force`` is set.
    Even then, such a directory must not add a CA that this machine has retired.
    """

    def __init__(
        self, directory: Path, files: Mapping[Path, bytes], config_dir: Path, manifest: Manifest, *, force: bool
    ) -> None:
        self._directory, self._config_dir, self._manifest = directory, config_dir, manifest
        self._files = {name: data for name, data in files.items() if is_credential(name, manifest)}
        self._history = read_history(directory / HISTORY)
        holders = [Path(manifest.name), Path(GATEWAY), *([Path(ARCHIVER)] if "archive" in manifest.services else [])]
        self._lists = {holder / REVOKED: self._merge_lists(holder) for holder in holders}
        self._authorities = AuthorityChange(self._files, config_dir, holders)
        self._is_descendant = self._history.descends_from(read_history(config_dir / HISTORY))
        if not self._is_descendant:
            self._authorities.check_none_returns(directory)
        if not force:
            self._check_descent()
        for name in self._lists:
            self._check_not_revoked(name)

    def apply(self, step: Callable[[str, Callable[[], object]], None], group: int) -> bool:
        """Pass the text and the action of each step to ``step``. The subdirectories must exist.

        Returns whether a certificate, key or revocation list changes.
        """
        if (tokens := self._files.get(Path(TOKENS))) is not None:
            # ``shardraft tokens`` takes the same lock, so no concurrent revocation is overwritten.
            with locked_directory(self._config_dir) if self._config_dir.is_dir() else nullcontext():
                for each in token_steps(tokens, self._history, self._config_dir, self._manifest, group):
                    step(each.text, each.action)
        for each in self._authorities.steps(is_descendant=self._is_descendant):
            step(each.text, each.action)
        changes = dict(self._changed_files(group))
        for holder in sorted({name.parts[0] for name in changes}):
            own = {name.relative_to(holder): data for name, data in changes.items() if name.parts[0] == holder}
            for each in _holder_steps(self._config_dir / holder, own, group):
                step(each.text, each.action)
        if warning := self._kept_list_warning():
            step(f"warning: {warning}", lambda: None)
        return any(name.suffix in (".crt", ".key", ".crl") for name in changes)

    def _merge_lists(self, holder: Path) -> MergedLists:
        path = self._config_dir / holder / REVOKED
        authorities = [each for name in (TRUSTED, CERTIFICATE) for each in self._certificates(holder / name)]
        held = path.read_bytes() if path.is_file() else b""
        return merge_lists(held, self._files.get(holder / REVOKED, b""), authorities)

    def _certificates(self, name: Path) -> list[x509.Certificate]:
        return x509.load_pem_x509_certificates(self._files[name])

    def _check_descent(self) -> None:
        if not self._is_descendant:
            raise Conflict(
                f"{self._directory} does not descend from the installed directory, so the deployment has two copies "
                "with different changes: repeat your change in the copy that was installed last, and install that. "
                "If that copy is lost, add --force, which keeps the installed revocations"
            )
        # The lists also reveal a second copy that has no history, or that --force has installed.
        for name, merged in self._lists.items():
            if merged.omits_revocations:
                raise Conflict(
                    f"the revocation list of {self._directory} does not descend from the installed one: "
                    f"{self._merge_advice(name)}"
                )

    def _check_not_revoked(self, name: Path) -> None:
        """Refuse a certificate that an installed list revokes, because it would cut the machine off."""
        path = name.with_name(CERTIFICATE)
        certificate = self._certificates(path)[0]
        for crl in lists_in(self._lists[name].data) if self._lists[name].keeps_installed else ():
            if crl.issuer == certificate.issuer and certificate.serial_number in serials_of(crl):
                raise Conflict(f"{self._directory / path} is revoked on this machine: {self._merge_advice(name)}")

    def _changed_files(self, group: int) -> Iterator[tuple[Path, bytes | None]]:
        """Yield each file that must change, with its new content, or with None to delete it."""
        # A list follows ca.crt, so that it is neither missing while its CA is trusted, nor present before that.
        contents = {name: data for name, data in self._files.items() if name not in (*self._lists, Path(TOKENS))}
        contents |= {name: merged.data for name, merged in self._lists.items()}
        contents.setdefault(HISTORY, b"")
        for name, data in contents.items():
            path = self._config_dir / name
            if not data and name not in self._files:
                if path.exists():
                    yield name, None
            elif not installed.is_current(path, data, group):
                yield name, data

    def _kept_list_warning(self) -> str:
        kept = [name for name, merged in self._lists.items() if merged.keeps_installed]
        if not kept:
            return ""
        paths = ", ".join(f"keep {self._config_dir / name}" for name in kept)
        effect = "the directory's list is older or missing"
        if any(merged.omits_revocations for merged in self._lists.values()):
            effect = "the directory's own revocations do NOT apply yet"
        return f"{paths}; {effect}: {self._merge_advice(kept[0])}"

    def _merge_advice(self, name: Path) -> str:
        return (
            f"append {self._config_dir / name} to ca/{REVOKED} in the deployment, run shardraft deploy update, "
            "and install again"
        )


def _holder_steps(directory: Path, changes: Mapping[Path, bytes | None], group: int) -> list[Step]:
    """Return a step for each file. The last changes them all, because no service starts with half of a renewal."""

    def change_all() -> None:
        with changed_atomically(directory) as target:
            for name, data in changes.items():
                if data is None:
                    (target / name).unlink()
                else:
                    installed.copy_file(target / name, data, group)

    paths = {directory / name: data for name, data in changes.items()}
    *earlier, last = (f"delete {path}" if data is None else installed.writing(path) for path, data in paths.items())
    return [*map(Step, earlier), Step(last, change_all)]
