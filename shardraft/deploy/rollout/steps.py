"""``shardraft deploy rollout``: runs ``deploy install`` on the machines of a deployment, one after another.

A rollout connects twice to each machine. On a terminal, Ctrl-C also stops the current installation. Without a
terminal, that installation may run to its end, and the next rollout waits for it.

The copy of a machine's keys is in ``/tmp``, where only your login can read it, and then in ``/run``, where only root
can. It is deleted when the installation ends. If a lost connection or a killed process prevents that, the next
rollout to that machine deletes it.
"""

from __future__ import annotations

import hashlib
import re
import shlex
import shutil
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import attrs

from shardraft.admin.copies import WAIT_SECONDS_DEFAULT
from shardraft.deploy.addresses import directory_name, parse_address
from shardraft.deploy.description import AUTHORITY, read_description
from shardraft.deploy.files import locked_directory
from shardraft.deploy.installing.installed_files import read_files
from shardraft.deploy.installing.program import ENVIRONMENTS
from shardraft.deploy.installing.shared_settings import check_same_in_deployment
from shardraft.deploy.manifest import MANIFEST, Manifest, read_manifest
from shardraft.deploy.rollout.order import clear_marks, mark_unfinished, rollout_order
from shardraft.deploy.rollout.ssh import Upload
from shardraft.deploy.writing.issuing import revoked_serials
from shardraft.errors import Conflict, InvalidArgument, Unavailable

_WHEEL_NAME: Final = re.compile(r"shardraft-([0-9][\w.+]*)(?:-[\w.]+){3,4}\.whl", re.ASCII)


@attrs.frozen(slots=True, kw_only=True)
class RolloutOptions:
    wheel: Path | None = None
    found: bool = False
    rejoin: bool = False
    force: bool = False
    dry_run: bool = False
    timeout_seconds: int | None = None

    def flags(self, *, may_found: bool) -> list[str]:
        """Return the options that ``deploy rollout`` and ``deploy install`` share."""
        given = {"--found": self.found and may_found, "--rejoin": self.rejoin, "--force": self.force}
        given[f"--timeout={self.timeout_seconds}"] = self.timeout_seconds is not None
        return [flag for flag, is_given in given.items() if is_given]


@attrs.frozen(slots=True)
class Target:
    """A machine's directory, as it was when the rollout began."""

    directory: Path
    manifest: Manifest
    files: Mapping[Path, bytes] = attrs.field(repr=False)


class Rollout:
    """One run of the command, for the machines in ``names`` or else for all.

    The constructor reads and checks all files, so that ``InvalidArgument`` precedes the first connection.
    """

    def __init__(self, directory: Path, names: Sequence[str], options: RolloutOptions) -> None:
        _check_options(directory, names, options)
        self._directory, self._options = directory, options
        self._wheel_files, self._environment = _read_wheel(options.wheel) if options.wheel else ({}, "")
        with locked_directory(directory):
            paths = [_named_directory(directory, name) for name in names] or self._all_directories()
            self.remaining = [_read_target(path) for path in dict.fromkeys(paths)]
            """The machines that are not installed yet. After a failure, the first is the one that has failed."""

    def _all_directories(self) -> list[Path]:
        directory, options = self._directory, self._options
        description = read_description(directory)
        machines = rollout_order(directory, description, is_founding=options.found, has_wheel=bool(options.wheel))
        return [directory / machine.directory for machine in machines]

    def run(self, report: Callable[[str], None]) -> None:
        """Install the machines. Raises ``ShardraftError`` at the first failure."""
        count = len(self.remaining)
        for number, target in enumerate(list(self.remaining), 1):
            manifest = target.manifest
            report(f"== {manifest.address}: {manifest.role} {manifest.id} (machine {number} of {count})")
            self._install(target, report)
            del self.remaining[0]

    def command_for(self, targets: Sequence[Target]) -> str:
        """Return the command that rolls out only ``targets``, with the same options."""
        addresses = [each.manifest.address for each in targets]
        flags = self._options.flags(may_found=any(each.manifest.is_founder for each in targets))
        wheel = ["--wheel", str(self._options.wheel)] if self._options.wheel else []
        return shlex.join(["shardraft", "deploy", "rollout", str(self._directory), *addresses, *flags, *wheel])

    def _install(self, target: Target, report: Callable[[str], None]) -> None:
        manifest, options = target.manifest, self._options
        name = directory_name(manifest.address)
        arguments = [name, *options.flags(may_found=manifest.is_founder)]
        report(f"copy {target.directory}{' and the wheel' if options.wheel else ''} with ssh")
        if options.dry_run:
            if options.wheel:
                report(f"install the wheel into {self._environment}, unless it is there")
            report(f"run sudo shardraft deploy install {shlex.join(arguments)}")
            report("delete the copy")
            return
        upload = Upload(manifest.address)
        upload.send({name / path: data for path, data in target.files.items()} | self._wheel_files)
        try:
            if manifest.role == "host":
                mark_unfinished(target.directory)
            upload.install(manifest.role, self._environment, options.timeout_seconds or WAIT_SECONDS_DEFAULT, arguments)
        except (Unavailable, KeyboardInterrupt):
            upload.discard()  # The command that deletes the upload may not have started.
            raise
        clear_marks(target.directory)


def _check_options(directory: Path, names: Sequence[str], options: RolloutOptions) -> None:
    if options.found and options.rejoin:
        raise InvalidArgument("--found is for a new cluster, and --rejoin for an existing one: give only one")
    if (options.rejoin or options.force) and not names:
        flag = "--rejoin" if options.rejoin else "--force"
        raise InvalidArgument(
            f"{flag} turns off a safety check, so name the machines that need it: "
            f"shardraft deploy rollout {shlex.quote(str(directory))} ADDRESS {flag}"
        )
    if not options.dry_run and shutil.which("ssh") is None:
        raise Conflict("ssh was not found: install OpenSSH's client, or run shardraft deploy install on each machine")


def _read_wheel(path: Path) -> tuple[dict[Path, bytes], str]:
    """Return the wheel as a file to upload, and the path of its environment on the machines."""
    name = _WHEEL_NAME.fullmatch(path.name)
    if name is None:
        raise InvalidArgument(f"{path} is not a wheel of shardraft: give the file from make wheel, under its own name")
    data = path.read_bytes()
    return {Path(path.name): data}, f"{ENVIRONMENTS}/{name[1]}-{hashlib.sha256(data).hexdigest()[:8]}"


def _named_directory(directory: Path, name: str) -> Path:
    """Return the directory of the machine that ``name`` stands for, as an address or as that directory's path."""
    path = Path(name)
    candidates = [path.name] if "/" not in name or path.parent.resolve() == directory.resolve() else []
    with suppress(InvalidArgument):
        candidates.append(directory_name(parse_address(name).host))
    for candidate in candidates:
        if (directory / candidate / MANIFEST).is_file():
            return directory / candidate
    if path.suffix == ".whl":
        raise InvalidArgument(f"{name} is not a machine: give exactly one wheel, after --wheel")
    addresses = ", ".join(machine.address for machine in read_description(directory).machines)
    raise InvalidArgument(f"{name!r} is not a machine of {directory}: give one of {addresses}")


def _read_target(directory: Path) -> Target:
    manifest = read_manifest(directory)
    files, deployment = read_files(directory, manifest), directory.parent
    # All processes would agree on the former list, so health could not report the missing revocation.
    if revoked_serials(deployment / AUTHORITY) - revoked_serials(directory / manifest.name):
        raise InvalidArgument(
            f"{directory} lacks the CA's latest revocations: "
            f"first run shardraft deploy update {shlex.quote(str(deployment))}"
        )
    check_same_in_deployment(directory, manifest)
    return Target(directory, manifest, files)
