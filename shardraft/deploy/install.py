"""``shardraft deploy install``: installs a machine's directory, and starts, reloads or restarts its services.

Every step compares the machine with the directory first, so a run after an interruption does only what is left.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shlex
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import attrs

from shardraft import __version__
from shardraft.deploy import installed_files as installed
from shardraft.deploy.environment_file import read_environment
from shardraft.deploy.files import PRIVATE, write_file
from shardraft.deploy.install_record import InstallRecord, read_install_record
from shardraft.deploy.installed_credentials import CredentialUpdate, is_credential
from shardraft.deploy.manifest import ARCHIVER, ARCHIVER_ENVIRONMENT, read_manifest
from shardraft.deploy.services import Services
from shardraft.deploy.supervisors import advice_without_systemd
from shardraft.deploy.system import USER, Account, System
from shardraft.deploy.takeover import is_adopted
from shardraft.deploy.units import ARCHIVE_UNIT, file_name, main_unit, unit_text
from shardraft.deploy.waits import local_endpoint
from shardraft.errors import Conflict, InvalidArgument
from shardraft.server.permits import FOUND, JOIN, REJOIN, encode_permit, is_member, read_permit
from shardraft.storage.directory import PERMIT_NAME
from shardraft.storage.siblings import process_ids, sibling_directory

_ADD_USER: Final = ("useradd", "--system", "--user-group", "--no-create-home", "--home-dir=/", "--shell=/bin/false")


@attrs.frozen(slots=True, kw_only=True)
class InstallOptions:
    program: tuple[str, ...]
    """The command with which the units run shardraft."""
    found: bool = False
    rejoin: bool = False
    dry_run: bool = False
    force: bool = False
    timeout_seconds: float = 600.0


class Installation:
    """One run of the command. ``report`` receives a line for each step, and for the progress of waits."""

    def __init__(self, directory: Path, options: InstallOptions, system: System, report: Callable[[str], None]) -> None:
        self._directory, self._options, self._system, self._report = directory, options, system, report
        self.manifest = manifest = read_manifest(directory)
        self._check_options()
        self._files = installed.read_files(directory, manifest)
        self._unit = main_unit(manifest)
        self._data_dir = system.data_root / str(manifest.id)
        variables = read_environment(directory / manifest.environment_file)
        listen = variables.get(f"SHARDRAFT_{manifest.role.upper()}_LISTEN", "")
        self._services = Services(manifest, local_endpoint(listen, manifest), system, options.timeout_seconds, report)

    def run(self) -> str:
        """Perform all steps, and return a sentence about the machine's state. Raises ``ShardraftError``."""
        options, system = self._options, self._system
        if not system.has_systemd():
            return self._advise()
        system.check_program(options.program)
        with ExitStack() as cleanup:
            if not options.dry_run:
                system.check_root()
                cleanup.enter_context(_locked(system.lock_path))
            return self._install()

    def _advise(self) -> str:
        options, cause = self._options, "systemd does not run on this machine"
        if options.dry_run:
            self._install()
        permit = FOUND if options.found else REJOIN if options.rejoin else JOIN
        for line in advice_without_systemd(self._directory, self.manifest, permit):
            self._report(line)
        if not options.dry_run:
            raise Conflict(f"{cause}, so nothing was installed: use the commands above")
        return f"nothing was changed (--dry-run); {cause}, so only the commands for other supervisors apply"

    def _check_options(self) -> None:
        manifest, options = self.manifest, self._options
        if options.found and options.rejoin:
            raise InvalidArgument("--found is for a new cluster, and --rejoin for an existing one: give only one")
        if options.found and not manifest.is_founder:
            kind = "a learner" if manifest.role == "learner" else "a machine that was added later"
            raise InvalidArgument(f"{manifest.address} is {kind}, so it cannot found the cluster: omit --found")

    def _install(self) -> str:
        record = read_install_record(self._system.config_dir, self.manifest, allow_older=self._options.force)
        self._record = record or self._new_record()
        credentials = CredentialUpdate(
            self._directory, self._files, self._system.config_dir, self.manifest, force=self._options.force
        )
        if self._system.account() is None:
            self._command(*_ADD_USER, USER)
        self._make_directory(self._system.config_dir)
        self._update_record(revision=self.manifest.revision)
        for parent in sorted({parent for name in self._files for parent in name.parents[:-1]}):
            self._make_directory(self._system.config_dir / parent)
        # Credentials carry the revocations. So they are installed before any wait, and are never rolled back.
        has_new_certificates = credentials.apply(self._step, self._account.group)
        has_new_certificates |= self._copy_files()
        self._prepare_data_directory()
        self._grant_permit()
        self._write_units()
        outcome = self._run_main_service(has_new_certificates)
        if "archive" in self.manifest.services:
            self._run_archiver()
        else:
            self._remove_archiver()
        return "nothing was changed (--dry-run)" if self._options.dry_run else outcome

    def _new_record(self) -> InstallRecord:
        """Return the first record. Raises ``Conflict`` if the machine is another, or in use."""
        manifest, system, config_dir = self.manifest, self._system, self._system.config_dir
        # Behind a NAT device, a machine lacks the address that it advertises.
        if system.has_systemd() and not self._options.force and not system.has_address(manifest.address):
            raise Conflict(
                f"this machine does not have the address {manifest.address}: give its own directory. "
                "If that address is forwarded to this machine, add --force"
            )
        manual = [*config_dir.glob("host-*.env"), *config_dir.glob("learner-*.env")]
        foreign = sorted(filter(Path.exists, [*manual, *(config_dir / name for name in self._files)]))
        if foreign and not is_adopted(config_dir, self._data_dir, self._files, manifest):
            raise Conflict(
                f"{foreign[0]} was not written by shardraft deploy install, and may belong to another cluster: "
                f"disable the services that use it, and move {config_dir} away. "
                "To keep a cluster that was set up by hand, use shardraft deploy adopt"
            )
        if self._options.found and self._services.has_data(self._data_dir):
            raise Conflict(
                f"{self._data_dir} has the data of an existing cluster: omit --found if it is that of "
                f"{manifest.cluster}, and otherwise move it away"
            )
        return InstallRecord(cluster=manifest.cluster, cluster_id=manifest.cluster_id, name=manifest.name)

    # Steps.

    def _step(self, text: str, action: Callable[[], object]) -> None:
        self._report(text)
        if not self._options.dry_run:
            action()

    def _command(self, *command: str) -> None:
        self._step(f"run {shlex.join(command)}", partial(self._system.run, *command))

    def _update_record(self, **changes: Any) -> None:
        self._record = attrs.evolve(self._record, **changes)
        if not self._options.dry_run:
            self._record.write(self._system.config_dir)

    @property
    def _account(self) -> Account:
        """The service's user. In a dry run it may not exist, and then owns nothing."""
        return self._system.account() or Account(-1, -1)

    # Files.

    def _make_directory(self, path: Path) -> None:
        def make() -> None:
            path.mkdir(mode=0o700, exist_ok=True)
            installed.set_access(path, installed.DIRECTORY_MODE, self._account.group)

        if not path.is_dir() or not installed.has_access(path, installed.DIRECTORY_MODE, self._account.group):
            self._step(f"create {path} (root:{USER}, mode {installed.DIRECTORY_MODE:o})", make)

    def _copy_files(self) -> bool:
        """Copy the files that differ, except the credentials. Returns whether a certificate or key is among them."""
        group, has_new_certificates = self._account.group, False
        for name, data in self._files.items():
            path = self._system.config_dir / name
            if not is_credential(name, self.manifest) and not installed.is_current(path, data, group):
                self._step(installed.writing(path), partial(installed.copy_file, path, data, group))
                has_new_certificates |= name.suffix in (".crt", ".key", ".crl")
        return has_new_certificates

    def _write_units(self) -> None:
        for unit in [self._unit, *([ARCHIVE_UNIT] if "archive" in self.manifest.services else [])]:
            path, data = self._system.unit_dir / file_name(unit), unit_text(unit, self._options.program).encode()
            if not path.is_file() or path.read_bytes() != data:
                self._step(f"write {path}", partial(write_file, path, data))

    # The data directory.

    def _prepare_data_directory(self) -> None:
        """Create the directory, and give the service what root has put there, as a mount or a restore does."""
        data_dir, account = self._data_dir, self._account

        def prepare() -> None:
            data_dir.parent.mkdir(exist_ok=True)
            data_dir.parent.chmod(data_dir.parent.stat().st_mode | 0o055)  # The service must open it, to sync it.
            data_dir.mkdir(exist_ok=True)
            data_dir.chmod(0o700)
            os.chown(data_dir, account.user, account.group)
            for _, directories, names, descriptor in os.fwalk(data_dir.resolve()):
                for name in (*directories, *names):
                    os.chown(name, account.user, account.group, dir_fd=descriptor, follow_symlinks=False)

        is_replaced = not data_dir.is_dir() or data_dir.stat().st_uid != account.user
        if is_replaced:
            self._update_record(started="")  # A running service still has its former directory open.
        if is_replaced or not self._system.unit_state(self._unit).is_running:
            self._step(f"prepare {data_dir} ({USER}:{USER}, mode 700)", prepare)

    def _grant_permit(self) -> None:
        options, manifest, data_dir = self._options, self.manifest, self._data_dir
        siblings = process_ids(manifest.id, manifest.processes)[1:]
        directories = [data_dir, *(sibling_directory(data_dir, host, manifest.role) for host in siblings)]
        empty = [path for path in directories if not is_member(path)]
        if len(empty) < len(directories):
            self._update_record(may_found=False, may_join=False)
        permit = self._record.choose_permit(found=options.found, rejoin=options.rejoin)
        if options.found and permit != FOUND and read_permit(data_dir) != FOUND:
            self._report(
                "--found is ignored: this machine has had its permit to found, or has belonged to the cluster. "
                f"Only if the cluster was never founded, stop the service, move {self._system.config_dir} away, "
                "and install again"
            )
        if options.rejoin and not empty:
            self._report(f"--rejoin is ignored: {data_dir} has its data")
        if permit and empty:
            # A process reads its permit when it starts. The permit is recorded before that start, and after it has
            # been written. So an interruption neither loses the permit nor lets it be used twice.
            self._update_record(started="")
            for path in empty if permit == REJOIN else [data_dir]:
                self._step(f"write {path / PERMIT_NAME}: may {permit} once", partial(self._write_permit, path, permit))
            self._update_record(may_join=False, may_found=self._record.may_found and permit == JOIN)

    def _write_permit(self, directory: Path, permit: str) -> None:
        with self._system.acting_as(self._account):
            directory.mkdir(mode=0o700, exist_ok=True)
            write_file(
                directory / PERMIT_NAME,
                encode_permit(permit, self.manifest.endpoints if permit == REJOIN else ()),
                PRIVATE,
            )

    # Services.

    def _run_main_service(self, has_new_certificates: bool) -> str:
        options, services, unit = self._options, self._services, self._unit
        settings = self._digest(unit, [name for name in self._files if installed.needs_restart(name, self.manifest)])
        state, is_outdated = self._system.unit_state(unit), self._record.started != settings
        was_serving = state.is_running and services.has_data(self._data_dir) and not is_outdated
        if has_new_certificates and state.state == "active":
            self._command("systemctl", "reload", unit)
        if state.is_running and is_outdated and self.manifest.role == "host" and not options.force:
            self._step(
                "wait until this machine can be stopped, and put it into maintenance mode", self._await_safe_stop
            )
        if is_outdated or not state.is_running:
            self._restart(unit)
            self._update_record(started=settings)
        if not state.is_enabled:
            self._command("systemctl", "enable", unit)
        outcome = f"{unit} was started, and --force skips the wait for it"
        if not options.force:
            self._report(f"wait until {unit} is up and has caught up")
            needs_leaders = was_serving or self._record.is_away
            outcome = "" if options.dry_run else services.await_start(unit, self._data_dir, needs_leaders=needs_leaders)
            if not options.dry_run and is_member(self._data_dir):
                self._update_record(may_found=False)
            if self._record.is_away:
                self._step("end maintenance mode", services.end_maintenance)
                self._update_record(is_away=False)
        return outcome

    def _await_safe_stop(self) -> None:
        if self._services.has_data(self._data_dir):
            self._services.await_safe_stop(
                lambda is_away: self._update_record(is_away=is_away), owns_mark=self._record.is_away
            )

    def _remove_archiver(self) -> None:
        """Stop an archiver that has moved to another machine, and delete its key, which has the role admin."""
        config_dir = self._system.config_dir
        if not (config_dir / ARCHIVER).exists() or any(name.parts[0] == ARCHIVER for name in self._files):
            return
        if (self._system.unit_dir / ARCHIVE_UNIT).exists():
            self._command("systemctl", "disable", "--now", ARCHIVE_UNIT)
        if Path(ARCHIVER_ENVIRONMENT) not in self._files:
            path = config_dir / ARCHIVER_ENVIRONMENT
            self._step(f"delete {path}", partial(path.unlink, missing_ok=True))
        self._step(f"delete {config_dir / ARCHIVER}", partial(shutil.rmtree, config_dir / ARCHIVER))

    def _run_archiver(self) -> None:
        settings = self._digest(ARCHIVE_UNIT, [Path(ARCHIVER_ENVIRONMENT)])
        state = self._system.unit_state(ARCHIVE_UNIT)
        if self._record.archiver_started != settings or not state.is_running:
            self._restart(ARCHIVE_UNIT)
            self._update_record(archiver_started=settings)
            if not self._options.force:
                self._step(f"wait until {ARCHIVE_UNIT} is up", self._services.await_archiver)
        if not state.is_enabled:
            self._command("systemctl", "enable", ARCHIVE_UNIT)

    def _restart(self, unit: str) -> None:
        self._command("systemctl", "daemon-reload")
        self._step(f"run systemctl restart --no-block {unit}", partial(self._services.restart, unit))

    def _digest(self, unit: str, names: list[Path]) -> str:
        """Return a digest of everything that ``unit`` reads only when it starts."""
        inputs = [
            __version__,
            unit_text(unit, self._options.program),
            [(str(name), self._files[name]) for name in names],
        ]
        return hashlib.sha256(repr(inputs).encode()).hexdigest()


@contextmanager
def _locked(path: Path) -> Iterator[None]:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, PRIVATE)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Conflict("another shardraft deploy install is running on this machine: wait for it") from None
        yield
    finally:
        os.close(descriptor)
