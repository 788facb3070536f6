"""``shardraft deploy install``: installs a machine's directory, and starts, reloads or restarts its services.

Every step compares the machine with the directory first, so a run after an interruption does only what is left.
"""

from __future__ import annotations

import fcntl
import os
import shlex
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final, NoReturn

import attrs

from shardraft.deploy.environment_file import read_environment, read_lines, variables_of, with_variables
from shardraft.deploy.files import PRIVATE, TEMPORARY_PREFIX, write_file
from shardraft.deploy.installing import installed_files as installed
from shardraft.deploy.installing import machine_directories as directories
from shardraft.deploy.installing.forwarding import forwarded_variables, is_forwarded
from shardraft.deploy.installing.install_record import InstallRecord, read_install_record
from shardraft.deploy.installing.installed_credentials import CredentialUpdate, is_credential
from shardraft.deploy.installing.interruptions import deferred_signals
from shardraft.deploy.installing.observer import Observer
from shardraft.deploy.installing.service_files import ServiceFiles
from shardraft.deploy.installing.services import Services
from shardraft.deploy.installing.shared_settings import (
    changed_session_limits,
    changed_settings,
    check_lease_unchanged,
    check_session_limits,
)
from shardraft.deploy.installing.start_check import STAGING_PREFIX, why_not_start
from shardraft.deploy.installing.supervisors import advice_without_systemd
from shardraft.deploy.installing.system import USER, Account, System
from shardraft.deploy.installing.takeover import check_rights, is_adopted
from shardraft.deploy.installing.units import ARCHIVE_UNIT, main_unit, read_overrides, settings_of
from shardraft.deploy.installing.verdicts import State, Verdict
from shardraft.deploy.locations import variable_warnings
from shardraft.deploy.manifest import ARCHIVER, ARCHIVER_ENVIRONMENT, MANIFEST, TOKENS, read_manifest
from shardraft.errors import Conflict, InvalidArgument
from shardraft.server.startup.permits import FOUND, JOIN, REJOIN, encode_permit, is_member, read_permit, was_emptied
from shardraft.storage.directory import PERMIT_NAME
from shardraft.storage.siblings import process_ids, sibling_directories, sibling_directory
from shardraft.tls.revocation import REVOKED

_ADD_USER: Final = ("useradd", "--system", "--user-group", "--no-create-home", "--home-dir=/", "--shell=/bin/false")
_STILL_AWAY: Final = "maintenance mode stays on until it expires, or until this command finds the machine up"


@attrs.frozen(slots=True, kw_only=True)
class InstallOptions:
    program: tuple[str, ...]
    """The command with which the units run shardraft."""
    found: bool = False
    rejoin: bool = False
    dry_run: bool = False
    force: bool = False
    timeout_seconds: float | None = None


class Installation:
    """One run of the command. ``report`` receives a line for each step, and for the progress of waits."""

    def __init__(self, directory: Path, options: InstallOptions, system: System, report: Callable[[str], None]) -> None:
        self._directory, self._options, self._system, self._report = directory, options, system, report
        self.manifest = manifest = read_manifest(directory)
        self._check_options()
        self._files = installed.read_files(directory, manifest)
        self._unit = main_unit(manifest)
        self._name = f"{manifest.role} {manifest.id}"
        self._variables = read_environment(directory / manifest.environment_file)
        self._services = Services(system, options.timeout_seconds, report)

    def run(self, options_error: str = "") -> str:
        """Perform all steps, and return a sentence about the machine's state. Raises ``ShardraftError``.

        With an ``options_error``, the caller could not parse the service's options. At most revocations are installed.
        """
        options, system, manifest = self._options, self._system, self.manifest
        if options_error and (options.dry_run or not system.has_systemd() or not system.config_dir.exists()):
            raise InvalidArgument(options_error)
        for warning in variable_warnings(self._variables, manifest.role, manifest.id):
            self._warn(f"{self._directory / manifest.environment_file}: {warning}")
        if not system.has_systemd():
            return self._advise()
        system.check_program(options.program)
        with ExitStack() as cleanup:
            if not options.dry_run:
                system.check_root()
                cleanup.enter_context(_locked(system.lock_path))
                _delete_leftovers(system)
            return self._install(options_error)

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

    def _install(self, options_error: str = "") -> str:
        manifest, options, system = self.manifest, self._options, self._system
        record = read_install_record(system.config_dir, manifest, allow_older=options.force)
        self._former_variables = self._installed_variables()
        self._place = directories.data_place(manifest, self._variables, system, self._warn, rejoin=options.rejoin)
        self._data_dir = self._place.path
        self._adapt_to_address(is_first=record is None)
        self._record = record or self._new_record()
        archive = directories.archive_place(manifest, system, self._warn) if "archive" in manifest.services else None
        credentials = CredentialUpdate(self._directory, self._files, system.config_dir, manifest, force=options.force)
        if system.account() is None:
            with deferred_signals():
                self._command(*_ADD_USER, USER)
        self._make_directory(system.config_dir)
        read_at_start = {name: data for name, data in self._files.items() if installed.needs_restart(name, manifest)}
        files = self._service_files(self._unit, self._place, read_at_start, self._record.started)
        if options_error:
            self._refuse(options_error, files, credentials)
        if self._needs_start(files, self._record.started) and (cause := self._why_not_start(self._files, files)):
            self._refuse(cause, files, credentials)
        self._install_credentials(credentials)
        if self._needs_start(files, self._record.started):
            self._check_cluster()
        self._prepare_data_directory()
        self._grant_permit()
        outcome = self._run_main_service(files)
        if archive is None:
            self._remove_archiver()
        else:
            outcome += f"; {self._run_archiver(archive)}"
        return "nothing was changed (--dry-run)" if options.dry_run else outcome

    def _installed_variables(self) -> dict[str, str]:
        path = self._system.config_dir / self.manifest.environment_file
        return variables_of(path.read_text(errors="replace").splitlines()) if path.is_file() else {}

    def _adapt_to_address(self, *, is_first: bool) -> None:
        """Listen on all interfaces if the machine's address is forwarded. Raises ``Conflict`` for another machine."""
        manifest, name = self.manifest, Path(self.manifest.environment_file)
        changes = forwarded_variables(self._variables, manifest)
        if not (is_first or changes) or not self._system.has_systemd() or self._system.has_address(manifest.address):
            return
        if not (self._options.force or is_forwarded(self._former_variables, manifest)):
            raise Conflict(
                f"this machine does not have the address {manifest.address}: give its own directory. "
                "If that address is forwarded to this machine, add --force"
            )
        if changes:
            self._report(f"listen on all interfaces, because {manifest.address} is on none of them")
            self._variables |= changes
            lines = with_variables(read_lines(self._directory / name), changes)
            self._files[name] = "".join(f"{line}\n" for line in lines).encode()

    def _new_record(self) -> InstallRecord:
        """Return the first record. Raises ``Conflict`` if the machine is in use."""
        manifest, config_dir = self.manifest, self._system.config_dir
        manual = [*config_dir.glob("host-*.env"), *config_dir.glob("learner-*.env")]
        foreign = sorted(filter(Path.exists, [*manual, *(config_dir / name for name in self._files)]))
        if foreign and not is_adopted(config_dir, self._data_dir, self._files, manifest):
            raise Conflict(
                f"{foreign[0]} was not written by shardraft deploy install, and may belong to another cluster: "
                f"disable the services that use it, and move {config_dir} away. "
                "To keep a cluster that was set up by hand, use shardraft deploy adopt"
            )
        if foreign:
            check_rights(self._directory, config_dir, self._system.unit_dir, manifest)
        if self._options.found and self._has_data():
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

    def _warn(self, text: str) -> None:
        self._report(f"warning: {text}")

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

    def _service_files(
        self, unit: str, place: directories.Place, options: Mapping[Path, bytes], started: str
    ) -> ServiceFiles:
        has_started = bool(started) and self._system.unit_state(unit).state == "active"
        return ServiceFiles(self._system, unit, self._options.program, place, options, has_started=has_started)

    def _replace(self, files: ServiceFiles) -> None:
        if not self._options.dry_run:
            files.save_former()
        with deferred_signals():
            files.write(self._step, self._account.group)
            if files.changes_program:  # The former version may refuse the new options.
                self._command("systemctl", "daemon-reload")

    def _confirm(self, files: ServiceFiles, verdict: Verdict) -> None:
        if self._options.dry_run:
            return
        if verdict.state in (State.UP, State.AWAITS_PEERS):
            files.discard_former()
        elif verdict.state is not State.STOPPED:
            # A new version that runs may raise the feature level, and the former version would then refuse the data.
            files.keep_new_program()

    def _needs_start(self, files: ServiceFiles, started: str) -> bool:
        return files.are_changed or started != files.digest or not self._system.unit_state(files.unit).is_running

    def _why_not_start(self, contents: Mapping[Path, bytes], files: ServiceFiles, program: Sequence[str] = ()) -> str:
        """Return why the host or learner would not start once ``contents`` are installed, or ""."""
        if self._options.dry_run:
            return ""
        manifest, system, account = self.manifest, self._system, self._account
        # The service could not read a directory that has not been prepared yet.
        data_dir = self._data_dir if directories.is_owned(self._data_dir, account) else "/nonexistent"
        command = [*(program or self._options.program), manifest.role, f"--id={manifest.id}", f"--data-dir={data_dir}"]
        settings = settings_of([files.unit_text, *read_overrides(system.unit_dir, self._unit)], manifest.id)
        return why_not_start(system, command, settings, contents, account.group)

    def _refuse(self, cause: str, files: ServiceFiles, credentials: CredentialUpdate) -> NoReturn:
        """Refuse the options. Revocations must not wait for their correction, if the service can start with them."""
        contents = {name: data for name, data in self._files.items() if is_credential(name, self.manifest)}
        paths = {self._system.config_dir / name: contents[name] for name in contents if name.name in (REVOKED, TOKENS)}
        differs = any(not path.is_file() or path.read_bytes() != data for path, data in paths.items())
        effect, has_revocations = "Nothing was replaced", differs and bool(self._former_variables)
        if has_revocations and not self._why_not_start(contents, files):
            self._install_credentials(credentials)
            effect = "Only the certificates and revocations were installed"
        elif has_revocations:
            effect += ", so new revocations do not apply yet"
        raise InvalidArgument(
            f"{self._name} would not start (checked as the user {USER}): {cause}{'' if cause.endswith('?') else '.'} "
            f"{effect}. Correct the cause, and run this command again. If a file is wrong, correct it in the "
            f"deployment: in the directory of {self.manifest.address}, and of each other machine that has a copy"
        )

    def _install_credentials(self, credentials: CredentialUpdate) -> None:
        """Install the files that carry the revocations. This precedes every wait, and is never rolled back."""
        config_dir, group = self._system.config_dir, self._account.group
        self._update_record(revision=self.manifest.revision)
        for parent in sorted({parent for name in self._files for parent in name.parents[:-1]}):
            self._make_directory(config_dir / parent)
        has_new_certificates = credentials.apply(self._step, group)
        # Without an archiver, its environment file is the operator's own, as for the backup timer.
        names = [MANIFEST, *([] if "archive" in self.manifest.services else [ARCHIVER_ENVIRONMENT])]
        for name in filter(self._files.__contains__, map(Path, names)):
            if not installed.is_current(path := config_dir / name, data := self._files[name], group):
                self._step(installed.writing(path), partial(installed.copy_file, path, data, group))
        if has_new_certificates and self._system.unit_state(self._unit).state == "active":
            self._command("systemctl", "reload", self._unit)

    # The data directory.

    def _has_data(self) -> bool:
        return any(map(is_member, [self._data_dir, *sibling_directories(self._data_dir, self.manifest.id).values()]))

    def _prepare_data_directory(self) -> None:
        is_replaced = not directories.is_owned(self._data_dir, self._account)
        if is_replaced:
            self._update_record(started="")  # A running service still has its former directory open.
        if is_replaced or not self._system.unit_state(self._unit).is_running:
            self._prepare(self._data_dir)

    def _prepare(self, path: Path) -> None:
        self._step(f"prepare {path} ({USER}:{USER}, mode 700)", partial(directories.prepare, path, self._account))

    def _move_aside(self, unit: str, path: Path) -> Path:
        target = directories.aside_path(path)
        self._command("systemctl", "stop", unit)
        self._step(f"move {path} to {target}", partial(directories.move_aside, path, target, self._account))
        return target

    def _grant_permit(self) -> None:
        options, manifest, data_dir = self._options, self.manifest, self._data_dir
        siblings = process_ids(manifest.id, manifest.processes)[1:]
        paths = [data_dir, *(sibling_directory(data_dir, host, manifest.role) for host in siblings)]
        empty = [path for path in paths if not is_member(path)]
        if len(empty) < len(paths):
            self._update_record(may_found=False, may_join=False)
        permit = self._record.choose_permit(found=options.found, rejoin=options.rejoin)
        if options.found and permit != FOUND and read_permit(data_dir) != FOUND:
            self._report(
                "--found is ignored: this machine has had its permit to found, or has belonged to the cluster. "
                f"Only if the cluster was never founded, stop the service, move {self._system.config_dir} away, "
                "and install again"
            )
        if options.rejoin and not empty and manifest.role == "host":
            self._report(f"--rejoin is ignored for {self._name}: {data_dir} has its data")
        if options.rejoin and empty == paths and read_permit(data_dir) == FOUND and not was_emptied(data_dir):
            self._report(
                f"--rejoin is ignored: {self._name} has not used its permit to found, and would never get another. "
                f"If the cluster exists, delete {data_dir / PERMIT_NAME}, and run this command again"
            )
            return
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
            # A killed installation may have left a part of a permit, and a process refuses a directory that has one.
            for partial_permit in directory.glob(f"{TEMPORARY_PREFIX}*"):
                partial_permit.unlink()
            write_file(
                directory / PERMIT_NAME,
                encode_permit(permit, self.manifest.endpoints if permit == REJOIN else ()),
                PRIVATE,
            )

    # Services.

    def _observer(self, variables: Mapping[str, str]) -> Observer:
        return Observer(self.manifest, variables, self._system.config_dir, self._data_dir)

    def _run_main_service(self, files: ServiceFiles) -> str:
        options, unit, former_start = self._options, self._unit, self._record.started
        state, needs_start = self._system.unit_state(unit), self._needs_start(files, former_start)
        if needs_start and state.is_running and self.manifest.role == "host" and not options.force:
            self._await_safe_stop(self._former_variables or self._variables)
        if needs_start:
            self._update_record(started="")
        self._replace(files)
        if needs_start:
            self._restart(unit)
            self._update_record(started=files.digest)
        if not state.is_enabled:
            self._command("systemctl", "enable", unit)
        if options.force:
            if options.rejoin and self.manifest.role == "learner" and self._has_data():
                self._report(f"--rejoin is ignored: --force skips the wait that shows whether {self._name} is stranded")
            if self._record.is_away:
                self._report(_STILL_AWAY)
            self._confirm(files, Verdict(State.STARTING))
            return _unchecked(unit, was_started=needs_start)
        verdict, note = self._await_main_service(self._variables), ""
        if options.rejoin and verdict.state is State.STRANDED:
            note = f"; its former data is in {self._empty_stranded_learner(files)}"
            verdict = self._await_main_service(self._variables)
        elif options.rejoin and self.manifest.role == "learner" and options.dry_run:
            self._report(f"move {self._data_dir} aside, if {self._name} reports that it is stranded")
        elif options.rejoin and self.manifest.role == "learner" and not needs_start:
            self._report(f"--rejoin is ignored for {self._name}: it does not report that it is stranded")
        self._confirm(files, verdict)
        if verdict.state is State.UP:
            return f"{self._name} is up, and has caught up{note}"
        if verdict.state is State.AWAITS_PEERS:
            return f"{self._name} is running, and awaits its peers: {verdict.reason}{note}"
        if verdict.state is State.STRANDED:
            raise Conflict(f"{verdict.reason}: run this command again with --rejoin, which moves its data aside")
        failure = self._services.explain_failure(unit, verdict)
        if files.changes_program and (cause := self._why_not_start(files.former_options, files, files.former_program)):
            failure += f". The new version stays, because the former one would not start ({cause})"
            files.keep_new_program()
        may_go_back = verdict.state in (State.STOPPED, State.FAULTY)
        if may_go_back and files.can_restore and (state.is_running or self._has_data()):
            raise Conflict(f"{failure}. {self._roll_back(files, former_start)}")
        raise Conflict(
            failure + (self._empty_disk_advice() if verdict.state is State.STOPPED else ". It keeps running")
        )

    def _check_cluster(self) -> None:
        """Raise ``Conflict`` if the cluster cannot have a process with this version and these settings."""
        options, manifest = self._options, self.manifest
        changes = changed_settings(self._directory, self._system.config_dir, manifest)
        # The restart of the only host machine stops all hosts.
        if len(manifest.endpoints) > 1 and self._system.unit_state(self._unit).is_running:
            check_lease_unchanged(changes)
        if options.dry_run:  # It may lack the right to read the certificates, and so cannot ask the cluster.
            if changed := changed_session_limits(changes):
                self._report(f"{changed}: refuse that, unless all hosts have flushed the replicated limits on sessions")
            return
        observer = self._observer(self._former_variables or self._variables)
        # A stopped or new machine is checked too, because the start of one host would override a hold on the level.
        if reason := observer.why_too_old():
            raise Conflict(f"{reason}. Then repeat this command; nothing was stopped (docs/operate/upgrading.md)")
        check_session_limits(changes, partial(observer.without_flushed_session_limits, counts_silent=not options.force))

    def _await_safe_stop(self, variables: Mapping[str, str]) -> None:
        observer = self._observer(variables)
        # Only a host that has never entered its cluster may stop at once. Missing files alone do not prove that.
        is_new = not self._has_data() and (self._data_dir / PERMIT_NAME).exists()
        if self._options.dry_run or not is_new or observer.knows_leader():
            self._step(
                "wait until this machine can be stopped, and put it into maintenance mode",
                lambda: self._services.await_safe_stop(
                    observer, lambda is_away: self._update_record(is_away=is_away), owns_mark=self._record.is_away
                ),
            )

    def _await_main_service(self, variables: Mapping[str, str]) -> Verdict:
        self._report(f"wait for {self._unit}")
        observer = self._observer(variables)
        verdict = Verdict(State.UP)
        if not self._options.dry_run:
            verdict = self._services.await_start(self._unit, self._name, observer)
            if is_member(self._data_dir):
                self._update_record(may_found=False)
        if self._record.is_away and verdict.state is State.UP:
            self._step("end maintenance mode", partial(self._services.end_maintenance, observer))
            self._update_record(is_away=False)
        elif self._record.is_away and verdict.state is State.AWAITS_PEERS:
            self._report(_STILL_AWAY)
        return verdict

    def _empty_stranded_learner(self, files: ServiceFiles) -> Path:
        """Start the learner on an empty directory, and return where its former data is."""
        if self._data_dir.resolve().is_mount():
            raise Conflict(
                f"a restore has stranded {self._name}, and {self._data_dir} is a mount point, which cannot be moved: "
                f"stop {self._unit}, move the files in it to another volume, and run this command again"
            )
        target = self._move_aside(self._unit, self._data_dir)
        self._grant_permit()
        self._restart(self._unit)
        self._update_record(started=files.digest)
        return target

    def _roll_back(self, files: ServiceFiles, former_start: str) -> str:
        """Restart the host or learner with its former options, and return a sentence about the result."""
        if cause := self._why_not_start(files.former_options, files, files.former_program):
            return f"The new options stay, because the former ones would not start either ({cause})"
        self._update_record(started="")
        files.restore(self._step, self._account.group)
        # A faulty host may still vote. The safe stop also renews its maintenance mode for the second start.
        if self.manifest.role == "host" and self._system.unit_state(self._unit).is_running:
            try:
                self._await_safe_stop(self._variables)
            except Conflict:
                return (
                    f"The former options are back, but {self._name} still runs with the new ones, because the cluster "
                    "cannot spare it now: correct the options, and run this command again"
                )
        self._restart(self._unit)
        self._update_record(started=former_start)
        verdict = self._await_main_service(self._installed_variables())
        restored = "version and options" if files.changes_program else "options"
        if verdict.state in (State.UP, State.AWAITS_PEERS):
            return f"The former {restored} are back, and {self._name} runs with them"
        failure = verdict.reason or f"it has stopped again{self._empty_disk_advice()}"
        return f"The former {restored} are back, but {failure}"

    def _empty_disk_advice(self) -> str:
        data_dir = self._data_dir
        if is_member(data_dir):
            return ""
        if (data_dir / PERMIT_NAME).exists() and not was_emptied(data_dir):
            return ". Its permit is unused: correct the cause, and run the same command again"
        return (
            f". {data_dir} has no data. If this machine has run before, check that its volume is mounted. "
            "If its data is lost, run this command again with --rejoin"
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

    def _run_archiver(self, place: directories.Place) -> str:
        options, system, name = self._options, self._system, Path(ARCHIVER_ENVIRONMENT)
        files = self._service_files(ARCHIVE_UNIT, place, {name: self._files[name]}, self._record.archiver_started)
        state = system.unit_state(ARCHIVE_UNIT)
        needs_start = self._needs_start(files, self._record.archiver_started)
        if place.location is not None and not directories.is_owned(place.path, self._account):
            self._prepare(place.path)  # systemd prepares only the default directory.
            needs_start = True
        if needs_start:
            self._update_record(archiver_started="")
        self._replace(files)
        if needs_start:
            self._restart(ARCHIVE_UNIT)
            self._update_record(archiver_started=files.digest)
        if not state.is_enabled:
            self._command("systemctl", "enable", ARCHIVE_UNIT)
        if options.force:
            return _unchecked(ARCHIVE_UNIT, was_started=needs_start)
        verdict, note = self._await_archiver(), ""
        if options.rejoin and verdict.state is State.STRANDED:
            note = f"; the former archive is in {self._move_aside(ARCHIVE_UNIT, place.path)}"
            self._restart(ARCHIVE_UNIT)
            verdict = self._await_archiver()
        elif options.rejoin and options.dry_run:
            self._report(f"move {place.path} aside, if the archiver reports that it is stranded")
        self._confirm(files, verdict)
        if verdict.state is State.UP:
            return f"the archiver is up, and is archiving{note}"
        if verdict.state is State.AWAITS_PEERS:
            return f"the archiver awaits its peers: {verdict.reason}{note}"
        raise Conflict(self._archiver_failure(files, verdict))

    def _await_archiver(self) -> Verdict:
        self._report(f"wait for {ARCHIVE_UNIT}")
        if self._options.dry_run:
            return Verdict(State.UP)
        return self._services.await_archiver(self._observer(self._variables))

    def _archiver_failure(self, files: ServiceFiles, verdict: Verdict) -> str:
        """Put back options with which the archiver may run, and return the text of the error."""
        if verdict.state is State.STRANDED:
            return (
                f"the archiver cannot run, because {verdict.reason}: after a restore, run this command again with "
                "--rejoin, which moves that archive aside"
            )
        failure = self._services.explain_failure(ARCHIVE_UNIT, verdict)
        files.keep_new_program()  # The machine's host or learner already runs it.
        if verdict.state is not State.STARTING and files.can_restore:
            self._update_record(archiver_started="")
            files.restore(self._step, self._account.group)
            self._restart(ARCHIVE_UNIT)
            is_running = self._await_archiver().state in (State.UP, State.AWAITS_PEERS)
            failure += f". The former options are back, {'and it runs' if is_running else 'but it fails'} with them"
        return failure

    def _restart(self, unit: str) -> None:
        self._command("systemctl", "daemon-reload")
        self._step(f"run systemctl restart --no-block {unit}", partial(self._services.restart, unit))


def _delete_leftovers(system: System) -> None:
    """Delete the temporary files of a killed installation, which may hold keys."""
    staged = system.lock_path.parent.glob(f"{STAGING_PREFIX}*")
    for path in [*staged, *system.config_dir.rglob(f"{TEMPORARY_PREFIX}*")]:
        if path.is_dir():
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink(missing_ok=True)


def _unchecked(unit: str, *, was_started: bool) -> str:
    return f"{unit} {'was started' if was_started else 'needs no restart'}, and --force skips the wait for it"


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
