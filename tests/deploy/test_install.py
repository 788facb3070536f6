"""``deploy install`` on a machine whose systemd is a stand-in. The stage ``deploy`` runs it on real ones."""

import os
import shutil
import stat
import subprocess
from contextlib import nullcontext

import attrs
import pytest

from shardraft.cli.main import run
from shardraft.deploy.changes import Changes
from shardraft.deploy.directory import init_deployment, update_deployment
from shardraft.deploy.installing.install import Installation, InstallOptions, _locked
from shardraft.deploy.installing.program import _TRIAL_SECONDS_MAX, check_executable, check_visible, find_hidden
from shardraft.deploy.installing.system import Account, System, UnitState
from shardraft.deploy.installing.units import EXAMPLE_PROGRAM, unit_text
from shardraft.errors import Conflict, InvalidArgument
from shardraft.host.identity.record import IdentityRecord
from shardraft.server.startup.permits import consume_permit, read_permit
from shardraft.storage.identity_record import write_record
from tests.rules import ROOT

HOST, UNIT = "10.0.0.1", "shardraft-host@1.service"


class Interrupted(Exception):
    pass


class Machine(System):
    """Keeps its files below ``root``, and records commands instead of running them."""

    def __init__(self, root):
        self.root = root
        self.config_dir, self.data_root = root / "etc", root / "data"
        self.archive_dir = root / "archive"
        self.unit_dir, self.lock_path = root / "units", root.with_name("lock")
        self.unit_dir.mkdir(parents=True)
        self.commands, self.units, self.has_user, self.is_systemd = [], {}, False, True

    def has_systemd(self):
        return self.is_systemd

    def check_root(self):
        pass

    def check_program(self, program):
        pass

    def has_address(self, address):
        return address != "10.0.0.3"

    def account(self):
        return Account(os.geteuid(), os.getegid()) if self.has_user else None

    def acting_as(self, account):
        return nullcontext()

    def unit_state(self, unit):
        return self.units.get(unit, UnitState())

    def run(self, *command):
        self.commands.append(command[:2])
        self.has_user |= command[0] == "useradd"
        unit, state = command[-1], self.unit_state(command[-1])
        if command[1] == "restart":
            self.units[unit] = attrs.evolve(state, state="active", invocation=state.invocation + "x")
        elif command[1] == "enable":
            self.units[unit] = attrs.evolve(state, is_enabled=True)
        return ""

    def install(self, directory, steps_max=None, **options):
        """Return the reported lines. The waits need a cluster, so they are skipped except in a dry run."""
        lines, self.commands = [], []

        def report(line):
            if len(lines) == steps_max:
                raise Interrupted
            lines.append(line)

        options = InstallOptions(**{"program": (EXAMPLE_PROGRAM,), "force": not options.get("dry_run")} | options)
        Installation(directory, options, self, report).run()
        return "\n".join(lines)

    @property
    def verbs(self):
        return [verb for program, verb in self.commands if verb != "daemon-reload" and program == "systemctl"]

    @property
    def permit(self):
        return read_permit(self.data_root / "1")

    def enter_cluster(self):
        for directory in (self.data_root / "1", self.data_root / "1" / "host-1001"):
            directory.mkdir(exist_ok=True)
            (directory / "identity").touch()
            write_record(directory, IdentityRecord(founding_id=b"founded"))
            consume_permit(directory)

    def lose_disk(self):
        shutil.rmtree(self.data_root)
        self.units.clear()

    def files(self):
        return {path.relative_to(self.root): path.read_bytes() for path in self.root.rglob("*") if path.is_file()}


@pytest.fixture(autouse=True)
def without_syncs(monkeypatch):
    monkeypatch.setattr("shardraft.platform.durable.sync", lambda _: None)


@pytest.fixture
def prod(tmp_path):
    hosts = [HOST, "10.0.0.2", "10.0.0.3"]
    changes = Changes(hosts=hosts, learners=["10.0.0.4"], processes=2, access_tokens=True, archiver="10.0.0.2")
    init_deployment(tmp_path / "prod", changes)
    return tmp_path / "prod"


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path / "machine")


@pytest.mark.heavy
def test_an_installation_starts_the_service_and_a_repeat_does_nothing(prod, machine):
    machine.install(prod / HOST, found=True)
    assert (machine.commands[0][0], machine.verbs, machine.permit) == ("useradd", ["restart", "enable"], "found")
    key = machine.config_dir / "host-1" / "tls.key"
    assert key.read_bytes() == (prod / HOST / "host-1" / "tls.key").read_bytes()
    modes = [stat.S_IMODE(path.stat().st_mode) & 0o777 for path in (key, key.parent, machine.data_root / "1")]
    assert modes == [0o640, 0o750, 0o700]
    assert machine.install(prod / HOST, found=True) == ""
    assert (machine.commands, machine.permit) == ([], "found")


@pytest.mark.slow
def test_a_dry_run_prints_the_steps_and_changes_nothing(prod, machine):
    steps = machine.install(prod / HOST, found=True, dry_run=True, force=True)
    assert (machine.files(), machine.commands) == ({}, [])
    assert steps == machine.install(prod / HOST, found=True)
    update_deployment(prod, Changes(processes=3))
    before = machine.files()
    assert "wait until this machine can be stopped" in machine.install(prod / HOST, dry_run=True)
    assert machine.files() == before


@pytest.mark.slow
def test_an_installation_continues_after_an_interruption_at_any_step(prod, machine, tmp_path):
    steps = machine.install(prod / HOST, found=True).splitlines()
    for count in range(len(steps)):
        other = Machine(tmp_path / str(count))
        with pytest.raises(Interrupted):
            other.install(prod / HOST, count, found=True)
        other.install(prod / HOST, found=True)
        assert (other.files(), other.units) == (machine.files(), machine.units)


@pytest.mark.slow
@pytest.mark.parametrize("first", [{"found": True}, {}])
def test_a_replaced_disk_never_founds_and_rejoins_only_on_request(prod, machine, first):
    machine.install(prod / HOST, **first)
    machine.enter_cluster()
    assert "--rejoin is ignored" in machine.install(prod / HOST, rejoin=True)
    assert (machine.permit, machine.verbs) == ("", [])
    machine.lose_disk()
    assert "--found is ignored" in machine.install(prod / HOST, found=True)
    assert machine.permit == ""
    machine.install(prod / HOST, rejoin=True)
    assert (machine.permit, read_permit(machine.data_root / "1" / "host-1001")) == ("rejoin", "rejoin")
    machine.lose_disk()
    machine.install(prod / HOST)
    assert machine.permit == ""


@pytest.mark.slow
def test_a_permit_to_found_counts_as_used_even_if_no_run_saw_the_cluster(prod, machine):
    machine.install(prod / HOST, found=True)
    machine.lose_disk()
    assert "--found is ignored" in machine.install(prod / HOST, found=True)
    assert machine.permit == ""


@pytest.mark.slow
def test_a_permit_that_a_killed_installation_has_partly_written_is_removed(prod, machine):
    data_dir = machine.data_root / "1"
    data_dir.mkdir(parents=True)
    (data_dir / ".partial-abc").write_text("fou")
    machine.install(prod / HOST, found=True)
    assert [path.name for path in data_dir.iterdir()] == ["permit"]


@pytest.mark.slow
def test_a_forgotten_found_can_be_added(prod, machine):
    machine.install(prod / HOST)
    assert machine.permit == "join"
    machine.install(prod / HOST, found=True)
    assert (machine.permit, machine.verbs) == ("found", ["restart"])


@pytest.mark.slow
def test_only_original_machines_accept_found(prod, machine):
    update_deployment(prod, Changes(hosts=["10.0.0.6"]))
    for address in ("10.0.0.4", "10.0.0.6"):
        with pytest.raises(InvalidArgument, match="omit --found"):
            machine.install(prod / address, found=True)
    with pytest.raises(InvalidArgument, match="give only one"):
        machine.install(prod / HOST, found=True, rejoin=True)
    assert machine.files() == {}


@pytest.mark.slow
def test_certificates_are_reloaded_and_options_need_a_restart(prod, machine):
    machine.install(prod / HOST)
    update_deployment(prod, renew_all=True)
    machine.install(prod / HOST)
    assert machine.verbs == ["reload"]
    (prod / HOST / "config.toml").write_text("[limits]\n")
    with pytest.raises(Interrupted):
        machine.install(prod / HOST, 1)
    assert (machine.config_dir / "config.toml").exists()
    machine.install(prod / HOST)
    assert machine.verbs == ["restart"]
    machine.install(prod / HOST, program=("/usr/local/bin/shardraft",))
    assert machine.verbs == ["restart"]


@pytest.mark.slow
def test_other_clusters_other_machines_and_older_copies_are_refused(prod, machine, tmp_path):
    with pytest.raises(Conflict, match=r"does not have the address 10\.0\.0\.3"):
        machine.install(prod / "10.0.0.3", force=False)
    old = shutil.copytree(prod / HOST, tmp_path / "old")
    update_deployment(prod, renew_all=True)
    machine.install(prod / HOST)
    init_deployment(tmp_path / "other" / "prod", Changes(hosts=[HOST]))
    before = machine.files()
    refused = {tmp_path / "other" / "prod" / HOST: "its own cluster", prod / "10.0.0.2": "is host-1", old: "older"}
    for directory, cause in refused.items():
        with pytest.raises(Conflict, match=cause):
            machine.install(directory, force=False)
    assert machine.files() == before
    (machine.config_dir / "installed.json").unlink()
    with pytest.raises(Conflict, match="was not written by"):
        machine.install(prod / HOST)


@pytest.mark.slow
def test_a_first_installation_does_not_spend_its_permit_on_foreign_data(prod, machine):
    machine.data_root.joinpath("1").mkdir(parents=True)
    machine.enter_cluster()
    with pytest.raises(Conflict, match="has the data of an existing cluster"):
        machine.install(prod / HOST, found=True)
    machine.lose_disk()
    machine.install(prod / HOST, found=True)
    assert machine.permit == "found"


@pytest.mark.slow
def test_a_running_service_is_restarted_if_its_directory_was_moved(prod, machine):
    machine.install(prod / HOST)
    (machine.data_root / "1").rename(machine.data_root / "1.old")
    machine.install(prod / HOST)
    assert (machine.verbs, machine.permit) == (["restart"], "")


@pytest.mark.slow
def test_an_archiver_that_has_moved_is_stopped_and_loses_its_key(prod, machine):
    machine.install(prod / "10.0.0.2")
    update_deployment(prod, Changes(archiver=HOST))
    machine.install(prod / "10.0.0.2")
    assert machine.verbs == ["reload", "disable"]  # The former key is on the new revocation list.
    assert not {"archiver", "backup.env"} & {path.name for path in machine.config_dir.iterdir()}


@pytest.mark.parametrize("name", ["host-1.env", "host-1/tls-1001.crt", "gateway/tls.key", "tokens.json"])
def test_an_incomplete_directory_is_refused(prod, machine, monkeypatch, name):
    monkeypatch.setattr("shardraft.tls.credentials.RENEWAL_SECONDS_MAX", 0)
    (prod / HOST / name).unlink()
    with pytest.raises(InvalidArgument, match=os.path.basename(name)):
        machine.install(prod / HOST)
    assert machine.files() == {}


@pytest.mark.parametrize(
    ("option", "cause"), [("LOG_LEVEL=bogus", "'bogus' is not"), ("CONFIG=/etc/shardraft/a.toml", "typo")]
)
def test_invalid_options_are_refused_before_any_step(prod, machine, monkeypatch, capsys, option, cause):
    monkeypatch.setattr("shardraft.deploy.installing.system.System", lambda: machine)
    (prod / HOST / "a.toml").write_text("[limits]\ntypo = 1\n")
    with open(prod / HOST / "host-1.env", "a") as file:
        file.write(f"SHARDRAFT_HOST_{option}\n")
    assert run(["deploy", "install", str(prod / HOST), "--force"]) == 2
    assert cause in capsys.readouterr().err
    assert machine.files() == {}


@pytest.mark.heavy
def test_an_environment_file_from_windows_is_installed_as_plain_text(prod, machine):
    path = prod / HOST / "host-1.env"
    clean = path.read_text()
    path.write_bytes(clean.replace("\n", "\r\n").encode("utf-8-sig"))
    machine.install(prod / HOST)
    assert (machine.config_dir / "host-1.env").read_bytes() == clean.encode()


@pytest.mark.slow
def test_a_newer_token_file_is_kept_and_an_older_one_replaced(prod, machine):
    def create(name, path, modified):
        assert run(["tokens", "create", name, "--file", str(path), "--grant", "read"]) == 0
        os.utime(path, (modified, modified))

    source, target = prod / "tokens.json", machine.config_dir / "tokens.json"
    now = source.stat().st_mtime
    machine.install(prod / HOST)
    create("first", source, now + 10)
    update_deployment(prod)
    machine.install(prod / HOST)
    assert (target.read_bytes(), machine.verbs) == (source.read_bytes(), [])
    create("local", target, now + 20)
    assert f"keep {target}" in machine.install(prod / HOST)
    assert b"local" in target.read_bytes()


@pytest.mark.slow
def test_a_newer_revocation_list_is_kept_and_an_older_one_replaced(prod, machine):
    def revoke(serial):
        assert run(["certificates", "revoke", "--dir", str(prod / "ca"), "--serial", serial]) == 0
        return (prod / "ca" / "ca.crl").read_bytes()

    target = machine.config_dir / "host-1" / "ca.crl"
    for serial in ("0A", "0B"):
        current = revoke(serial)
        update_deployment(prod)
        machine.install(prod / HOST)
        assert target.read_bytes() == current
    target.write_bytes(newer := revoke("0C"))
    assert f"keep {target}" in machine.install(prod / HOST)
    assert target.read_bytes() == newer


@pytest.mark.heavy
def test_two_installations_do_not_run_on_one_machine(prod, machine):
    with _locked(machine.lock_path), pytest.raises(Conflict, match="is running on this machine"):
        machine.install(prod / HOST)


@pytest.mark.heavy
def test_without_systemd_only_advice_is_printed(prod, machine):
    machine.is_systemd, lines = False, []
    with pytest.raises(Conflict, match="nothing was installed"):
        Installation(prod / "10.0.0.2", InstallOptions(program=(), found=True), machine, lines.append).run()
    assert "  echo found > /var/lib/shardraft/2/permit" in lines
    commands = [line.partition("shardraft:local ")[2] for line in lines if "docker run" in line]
    assert commands == ["host --id 2 --data-dir /var/lib/shardraft/2", "archive /var/lib/shardraft-archive --keep 7d"]
    assert (machine.files(), machine.commands) == ({}, [])


@pytest.mark.slow
def test_the_installed_units_are_the_examples(prod, tmp_path):
    for address, count in (("10.0.0.2", 2), ("10.0.0.4", 1)):
        machine = Machine(tmp_path / address)
        machine.install(prod / address)
        units = {path.name: path.read_text() for path in machine.unit_dir.iterdir()}
        assert len(units) == len(machine.units) == count
        assert units == {name: (ROOT / "examples" / "deploy" / name).read_text() for name in units}


def test_the_units_of_hosts_and_learners_have_the_same_settings():
    def settings(unit):
        return [line for line in unit_text(unit, [EXAMPLE_PROGRAM]).splitlines() if not line.startswith("#")]

    assert [line.replace("host", "learner") for line in settings(UNIT)] == settings("shardraft-learner@101.service")


def test_the_path_of_the_program_stays_text():
    assert 'ExecStart="/opt/my 100%%/python" -m shardraft host ' in unit_text(
        UNIT, ["/opt/my 100%/python", "-m", "shardraft"]
    )
    with pytest.raises(InvalidArgument, match="special characters"):
        check_visible(["/opt/a\nUser=root/shardraft"])


def test_a_program_that_the_sandbox_hides_is_found():
    assert str(find_hidden(["/usr/bin/python3", "/home/ann/bin/shardraft"])) == "/home/ann/bin/shardraft"
    assert find_hidden(["/opt/shardraft/bin/shardraft", "/homework/shardraft"]) is None


def test_a_program_that_cannot_be_executed_is_refused(tmp_path):
    with pytest.raises(InvalidArgument, match="cannot run"):
        check_executable([str(tmp_path)], os.geteuid(), os.getegid())


def test_a_program_that_hangs_is_refused(monkeypatch):
    def hang(command, *, timeout, **_):
        raise subprocess.TimeoutExpired(command, timeout)

    monkeypatch.setattr(subprocess, "run", hang)
    with pytest.raises(InvalidArgument, match=f"cannot run shardraft .*timed out after {_TRIAL_SECONDS_MAX} seconds"):
        check_executable(["shardraft"], os.geteuid(), os.getegid())
