"""``deploy install`` with stand-ins for the start check and the waits. The stage ``deploy`` runs the real ones."""

import re
import shutil
import socket

import attrs
import pytest

from shardraft.cli.main import run
from shardraft.deploy.changes import Changes
from shardraft.deploy.directory import init_deployment, update_deployment
from shardraft.deploy.environment_file import read_environment
from shardraft.deploy.installing.observer import Observer
from shardraft.deploy.installing.services import _RESTART_SECONDS_MIN, PEERS_SECONDS, Services
from shardraft.deploy.installing.start_check import CHECK_SECONDS_MAX
from shardraft.deploy.installing.system import UnitState
from shardraft.deploy.installing.units import EXAMPLE_PROGRAM, STOP_SECONDS_MAX, unit_text
from shardraft.deploy.installing.verdicts import State, Verdict
from shardraft.deploy.locations import PATH_CHARS_MAX, check_locations
from shardraft.errors import Conflict, InvalidArgument
from shardraft.host.identity.record import IdentityRecord
from shardraft.server.startup.permits import consume_permit, read_permit
from shardraft.storage.identity_record import write_record
from tests.deploy.test_install import HOST, UNIT, Interrupted, Machine, prod, without_syncs  # noqa: F401

pytestmark = pytest.mark.slow
UP, STOPPED, STRANDED = Verdict(State.UP), Verdict(State.STOPPED), Verdict(State.STRANDED, "it is stranded")
FORMER_PROGRAM, NEW_PROGRAM = (EXAMPLE_PROGRAM,), ("/opt/100% new/python", "-m", "shardraft")


class ScriptedMachine(Machine):
    """Its waits return ``verdicts``, and then succeed. Its start check refuses options with the word unreadable."""

    def __init__(self, root):
        super().__init__(root)
        self.verdicts, self.safe_stops, self.safe_stops_max, self.has_leader = [], 0, 2, False
        self.deleted_program = None

    def run(self, *command):
        if self.deleted_program in command:
            raise Conflict("the program does not exist")
        if command[0] == "systemd-run":
            self.properties = [each.split("=", 2)[1:] for each in command if each.startswith("--property=")]
            settings = dict(self.properties)
            if "unreadable" in str(read_environment(self.root / settings["EnvironmentFile"])):
                (self.root / settings["StandardOutput"].removeprefix("file:")).write_text("error: a key is unreadable")
                raise Conflict("systemd-run failed")
        return super().run(*command)

    def recent_log(self, unit):
        return []

    def next_verdict(self, *_):
        verdict = self.verdicts.pop(0) if self.verdicts else UP
        if verdict in (STOPPED, None):
            self.units[UNIT] = attrs.evolve(self.units[UNIT], state="failed")
        if verdict is None:
            raise Interrupted
        return verdict

    def await_safe_stop(self, *_, **__):
        self.safe_stops += 1
        if self.safe_stops > self.safe_stops_max:
            raise Conflict("gave up")

    def holds(self, directory, name="host-1.env"):
        return (self.config_dir / name).read_bytes() == (directory / name).read_bytes()


@pytest.fixture
def machine(tmp_path, monkeypatch):
    machine = ScriptedMachine(tmp_path / "machine")
    monkeypatch.setattr(Services, "await_start", machine.next_verdict)
    monkeypatch.setattr(Services, "await_archiver", machine.next_verdict)
    monkeypatch.setattr(Services, "await_safe_stop", machine.await_safe_stop)
    monkeypatch.setattr(Observer, "knows_leader", lambda _: machine.has_leader)
    monkeypatch.setattr("shardraft.deploy.locations.HIDDEN", ())  # The tests' directories are in /tmp.
    return machine


@pytest.fixture
def deployment(prod):  # noqa: F811
    return prod


@pytest.fixture
def member(deployment, machine):
    machine.install(deployment / HOST, found=True)
    machine.enter_cluster()
    return machine


def add_variable(deployment, line):
    with open(deployment / HOST / "host-1.env", "a") as file:
        file.write(f"SHARDRAFT_{line}\n")
    return update_deployment(deployment)


def test_options_that_fail_the_start_check_replace_nothing(deployment, member):
    add_variable(deployment, "HOST_HTTPS_KEY=/unreadable")
    before = member.files()
    with pytest.raises(InvalidArgument, match=r"a key is unreadable\. Nothing was replaced"):
        member.install(deployment / HOST)
    assert (member.files(), member.verbs) == (before, [])


def test_the_start_check_has_the_operators_groups_and_a_time_limit(deployment, machine):
    override = machine.unit_dir / "shardraft-host@.service.d" / "override.conf"
    override.parent.mkdir()
    override.write_text("[Service]\r\nSupplementaryGroups=https\r\nExecStartPre=/bin/true\r\n")
    machine.install(deployment / HOST)
    settings = dict(machine.properties)
    assert (settings["User"], settings["SupplementaryGroups"]) == ("shardraft", "https")
    assert (settings["TimeoutStartSec"], "ExecStartPre" in settings) == (str(CHECK_SECONDS_MAX), False)


@pytest.mark.parametrize("failure", ["check", "safe stop", "start"])
def test_a_failed_installation_leaves_the_former_options_and_the_new_revocations(deployment, member, failure):
    former = (member.config_dir / "host-1.env").read_bytes()
    update_deployment(deployment, forget=["ops"])
    add_variable(deployment, f"HOST_HTTPS_KEY=/{'unreadable' if failure == 'check' else 'key'}")
    (deployment / HOST / "config.toml").touch()
    member.safe_stops_max, member.verdicts = int(failure != "safe stop"), [STOPPED]
    with pytest.raises((Conflict, InvalidArgument)):
        member.install(deployment / HOST, force=False)
    assert (member.config_dir / "host-1.env").read_bytes() == former
    assert not (member.config_dir / "config.toml").exists()
    assert member.holds(deployment / HOST, "host-1/ca.crl")
    assert member.verbs == ["reload", *(["restart", "reset-failed", "restart"] if failure == "start" else [])]


def test_an_option_that_cannot_be_parsed_does_not_hold_back_revocations(deployment, member, monkeypatch, capsys):
    monkeypatch.setattr("shardraft.deploy.installing.system.System", lambda: member)
    update_deployment(deployment, forget=["ops"])
    add_variable(deployment, "HOST_LOG_LEVEL=loud")
    assert run(["deploy", "install", str(deployment / HOST)]) == 2
    assert re.search(r"'loud' is not.*Only the certificates and revocations were installed", capsys.readouterr().err)
    assert member.holds(deployment / HOST, "host-1/ca.crl")
    assert not member.holds(deployment / HOST)


def test_force_says_that_an_interrupted_installation_has_left_maintenance_mode_on(deployment, member, monkeypatch):
    monkeypatch.setattr(Services, "await_safe_stop", lambda _, observer, on_mark, **__: on_mark(True))
    add_variable(deployment, "HOST_LOG_LEVEL=info")
    member.verdicts = [None]
    with pytest.raises(Interrupted):
        member.install(deployment / HOST, force=False)
    assert "maintenance mode stays on" in member.install(deployment / HOST, force=True)


@pytest.mark.parametrize("can_stop", [False, True])
def test_a_faulty_host_that_still_runs_is_restarted_only_after_another_safe_stop(deployment, member, can_stop):
    add_variable(deployment, "HOST_LOG_LEVEL=info")
    member.safe_stops_max, member.verdicts = 1 + can_stop, [Verdict(State.FAULTY, "its gateway is silent")]
    with pytest.raises(Conflict, match="runs with them" if can_stop else "still runs with the new ones"):
        member.install(deployment / HOST, force=False)
    assert (member.holds(deployment / HOST), member.safe_stops) == (False, 2)
    assert member.verbs == ["restart"] * (1 + can_stop)


@pytest.mark.parametrize(
    ("verdict", "deleted", "program", "message"),
    [
        (Verdict(State.FAULTY, "its gateway is silent"), None, NEW_PROGRAM, "The former options are back"),
        (STOPPED, None, FORMER_PROGRAM, "The former version and options are back"),
        (STOPPED, EXAMPLE_PROGRAM, NEW_PROGRAM, "The new version stays.*The former options are back"),
    ],
)
def test_a_failed_upgrade_restores_the_options_and_only_a_version_that_can_run(
    deployment, member, verdict, deleted, program, message
):
    add_variable(deployment, "HOST_LOG_LEVEL=info")
    member.verdicts, member.deleted_program = [verdict], deleted
    with pytest.raises(Conflict, match=message):
        member.install(deployment / HOST, force=False, program=NEW_PROGRAM)
    assert (member.holds(deployment / HOST), member.verbs.count("restart")) == (False, 2)
    assert [path.read_text() for path in member.unit_dir.iterdir()] == [unit_text(UNIT, program)]


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize(("state", "program"), [("active", NEW_PROGRAM), ("inactive", FORMER_PROGRAM)])
def test_nothing_stops_or_starts_in_a_cluster_that_is_too_old(deployment, member, monkeypatch, force, state, program):
    monkeypatch.setattr(Observer, "why_too_old", lambda _: "the cluster uses feature level 6")
    member.units[UNIT] = attrs.evolve(member.units[UNIT], state=state)
    before = member.files()
    with pytest.raises(Conflict, match=r"uses feature level 6.*nothing was stopped"):
        member.install(deployment / HOST, force=force, program=program)
    assert (member.files(), member.verbs, member.safe_stops) == (before, [], 0)

    monkeypatch.setattr(Observer, "why_too_old", lambda _: "")
    member.install(deployment / HOST, force=force, program=program)
    assert member.verbs == ["restart"]


def test_a_later_failure_does_not_undo_a_forced_upgrade(deployment, member):
    member.install(deployment / HOST, force=True, program=NEW_PROGRAM)
    member.units[UNIT], member.verdicts = UnitState("failed"), [STOPPED]
    with pytest.raises(Conflict):
        member.install(deployment / HOST, force=False, program=NEW_PROGRAM)
    assert [path.read_text() for path in member.unit_dir.iterdir()] == [unit_text(UNIT, NEW_PROGRAM)]


def test_a_rollback_survives_an_interruption(deployment, member):
    former, units = (member.config_dir / "host-1.env").read_bytes(), list(member.unit_dir.iterdir())
    add_variable(deployment, "HOST_LOG_LEVEL=info")
    member.verdicts = [None, STOPPED]
    with pytest.raises(Interrupted):
        member.install(deployment / HOST, force=False)
    with pytest.raises(Conflict, match="former options are back"):
        member.install(deployment / HOST, force=False)
    assert (member.config_dir / "host-1.env").read_bytes() == former
    member.install(deployment / HOST, force=False)
    assert list(member.unit_dir.iterdir()) == units


def test_the_operators_backup_options_are_installed_without_an_archiver(deployment, member):
    (deployment / HOST / "backup.env").write_text("SHARDRAFT_ENDPOINT=10.0.0.1:7400\n")
    member.install(deployment / HOST)
    assert (member.holds(deployment / HOST, "backup.env"), member.verbs) == (True, [])


def test_a_restart_may_take_longer_than_the_units_stop():
    (seconds,) = re.findall(r"TimeoutStopSec=(\d+)", unit_text(UNIT, ["shardraft"]))
    assert int(seconds) <= STOP_SECONDS_MAX < _RESTART_SECONDS_MIN


def test_a_host_that_is_still_catching_up_keeps_its_new_options(deployment, member):
    add_variable(deployment, "HOST_LOG_LEVEL=info")
    member.verdicts = [Verdict(State.STARTING, "gave up")]
    with pytest.raises(Conflict, match="keeps running"):
        member.install(deployment / HOST, force=False)
    assert (member.holds(deployment / HOST), member.verbs) == (True, ["restart"])


def test_a_failed_first_start_keeps_the_permit_to_found(deployment, machine):
    machine.verdicts = [STOPPED]
    with pytest.raises(Conflict, match="permit is unused") as failure:
        machine.install(deployment / HOST, found=True, force=False)
    assert "--rejoin" not in str(failure.value)
    assert "--rejoin is ignored" in machine.install(deployment / HOST, rejoin=True)
    assert machine.permit == "found"


def test_a_rebuilt_environment_restarts_the_service(deployment, member, monkeypatch, tmp_path):
    record = tmp_path / "packages" / "trio-1.dist-info" / "RECORD"
    record.parent.mkdir(parents=True)
    record.write_text("the same")
    monkeypatch.setattr("site.getsitepackages", lambda: [str(tmp_path / "packages")])
    member.install(deployment / HOST)
    shutil.copy(record, tmp_path / "new").replace(record)
    member.install(deployment / HOST, force=False)
    assert (member.safe_stops, member.verbs) == (1, ["restart"])


@pytest.mark.parametrize("has_leader", [False, True])
def test_only_a_host_outside_any_cluster_stops_at_once(deployment, machine, has_leader):
    machine.install(deployment / HOST, found=True)
    add_variable(deployment, "HOST_LOG_LEVEL=info")
    machine.has_leader = has_leader
    steps = machine.install(deployment / HOST, force=False)
    assert machine.safe_stops == steps.count("maintenance mode") == has_leader


def test_a_data_directory_in_an_override_is_respected(deployment, member, tmp_path):
    (member.data_root / "1").rename(tmp_path / "elsewhere")
    override = member.unit_dir / f"{UNIT}.d" / "override.conf"
    override.parent.mkdir()
    override.write_text(f"[Service]\nExecStart=\nExecStart=/shardraft host \\\n --data-dir {tmp_path}/elsewhere\n")
    add_variable(deployment, "HOST_LOG_LEVEL=info")
    member.install(deployment / HOST, force=False)
    assert (member.safe_stops, (member.data_root / "1").exists()) == (1, False)


def test_an_installed_machine_changes_its_directory_only_after_the_data_has_moved(deployment, member, tmp_path):
    update_deployment(deployment, Changes(data_dir=str(tmp_path / "new")))
    assert f"the data stays in {member.data_root / '1'}" in member.install(deployment / HOST)
    (member.data_root / "1").rename(tmp_path / "unmounted")
    assert "the data stays" in member.install(deployment / HOST)
    (tmp_path / "new").mkdir()
    (tmp_path / "unmounted").rename(tmp_path / "new" / "1")
    assert "warning" not in member.install(deployment / HOST)
    unit = (member.unit_dir / "shardraft-host@.service").read_text()
    assert (f"--data-dir {tmp_path}/new/%i\n" in unit, "/var/lib" in unit, member.verbs) == (True, False, ["restart"])
    update_deployment(deployment, Changes(data_dir=""))
    assert f"the data stays in {tmp_path}/new/1" in member.install(deployment / HOST)


def test_an_archive_stays_where_it_is_and_never_takes_over_other_files(deployment, machine, tmp_path):
    first, second = tmp_path / "first", tmp_path / "second"
    update_deployment(deployment, Changes(archive_dir=str(first)))
    first.mkdir()
    (first / "photo").touch()
    with pytest.raises(Conflict, match="has other files than an archive"):
        machine.install(deployment / "10.0.0.2")
    (first / "photo").rename(first / "archiver.lock")
    machine.install(deployment / "10.0.0.2")
    update_deployment(deployment, Changes(archive_dir=str(second)))
    assert f"the archive stays in {first}" in machine.install(deployment / "10.0.0.2")
    assert f" archive {first} " in (machine.unit_dir / "shardraft-archive.service").read_text()


@pytest.mark.parametrize(
    ("data_dir", "archive_dir"),
    [
        *((path, "") for path in ("data", "/", "/a b", "/a/../b", "/home/a", "/etc", "/" + "a" * PATH_CHARS_MAX)),
        ("/data", "/data"),
        ("/data", "/data/1"),
        ("", "/var"),
    ],
)
def test_directories_that_a_service_cannot_use_are_refused(data_dir, archive_dir):
    check_locations("/" + "a" * (PATH_CHARS_MAX - 1), "")
    check_locations("/data", "/data/archive")
    with pytest.raises(InvalidArgument):
        check_locations(data_dir, archive_dir)


def test_variables_without_effect_cause_warnings(deployment, machine, monkeypatch, capsys):
    monkeypatch.setattr("shardraft.deploy.installing.system.System", lambda: machine)
    (warning,) = add_variable(deployment, "HOST_DATA_DIR=/data").warnings
    assert "deploy update --data-dir" in warning
    add_variable(deployment, "HOST_LOGLEVEL=info\nSHARDRAFT_LEARNER_LOG_LEVEL=info")
    assert run(["deploy", "install", str(deployment / HOST), "--force"]) == 0
    errors = capsys.readouterr().err
    assert (warning in errors, errors.count("has no effect")) == (True, 3)


def test_a_forwarded_address_is_advertised_and_needs_force_only_once(deployment, machine):
    machine.install(deployment / "10.0.0.3")
    variables = read_environment(machine.config_dir / "host-3.env")
    values = [variables[f"SHARDRAFT_HOST_{name}"] for name in ("LISTEN", "HTTP", "ADVERTISE")]
    assert values == ["0.0.0.0:7400", "0.0.0.0:7480", "10.0.0.3:7400"]
    machine.install(deployment / "10.0.0.3", force=False)
    assert machine.verbs == []


def test_only_rejoin_moves_a_stranded_learner_aside(deployment, machine):
    directory, data_dir = deployment / "10.0.0.4", machine.data_root / "101"
    machine.install(directory)
    for path in (data_dir, data_dir / "learner-1101"):
        path.mkdir(exist_ok=True)
        (path / "identity").touch()
        write_record(path, IdentityRecord(founding_id=b"former"))
        consume_permit(path)
    assert "--rejoin is ignored" in machine.install(directory, force=False, rejoin=True)
    assert f"move {data_dir} aside, if" in machine.install(directory, dry_run=True, rejoin=True)
    machine.verdicts = [STRANDED, STRANDED]
    with pytest.raises(Conflict, match="again with --rejoin"):
        machine.install(directory, force=False)
    aside = machine.data_root / "101.stranded-1"
    assert f"move {data_dir} to {aside}" in machine.install(directory, force=False, rejoin=True)
    assert ((aside / "identity").exists(), read_permit(data_dir), machine.verbs) == (
        True,
        "rejoin",
        ["stop", "restart"],
    )


@pytest.mark.parametrize("is_mount", [False, True])
def test_only_rejoin_moves_a_stranded_archive_aside(deployment, machine, monkeypatch, is_mount):
    directory = deployment / "10.0.0.2"
    monkeypatch.setattr("pathlib.Path.is_mount", lambda _: is_mount)
    machine.verdicts = [UP, STRANDED, UP, STRANDED, UP, UP, STRANDED]
    with pytest.raises(Conflict, match="again with --rejoin"):
        machine.install(directory, force=False)
    machine.archive_dir.mkdir()
    for number in (1, 2):
        (machine.archive_dir / "a.base").touch()
        aside = machine.root / f"archive{'/' if is_mount else '.'}stranded-{number}"
        assert f" to {aside}" in machine.install(directory, force=False, rejoin=True)
        assert (list(aside.iterdir()), list(machine.archive_dir.glob("*.base"))) == ([aside / "a.base"], [])


def test_peers_are_awaited_for_a_limited_time(machine, monkeypatch):
    monkeypatch.undo()
    seconds = [1.0]

    class Alone:
        def judge(self, *, is_active):
            seconds[0] += 1
            return Verdict(State.AWAITS_PEERS)

    monkeypatch.setattr(
        "shardraft.deploy.installing.services.time", type("Clock", (), {"monotonic": lambda: seconds[0]})
    )
    monkeypatch.setattr("shardraft.deploy.installing.waits.POLL_SECONDS", 0)
    machine.units[UNIT] = UnitState("active")
    assert Services(machine, 600, print).await_start(UNIT, "host 1", Alone()).state is State.AWAITS_PEERS
    assert seconds[0] == 2 + PEERS_SECONDS


@pytest.mark.parametrize(("option", "exit_code"), [("--log-level=info", 0), ("--http-tokens=missing.json", 2)])
def test_the_start_check_tolerates_the_running_service_and_creates_nothing(tmp_path, option, exit_code):
    init_deployment(tmp_path / "one", Changes(hosts=["127.0.0.1"]))
    directory = tmp_path / "one" / "127.0.0.1"
    with socket.create_server(("127.0.0.1", 0)) as held, socket.create_server(("127.0.0.1", 0)) as http:
        listen = f"127.0.0.1:{held.getsockname()[1]}"
        arguments = ["host", "--check-start", "--id=1", f"--listen={listen}", f"--peer=1={listen}", option]
        arguments += [f"--certificates={directory}/host-1", f"--http-certificates={directory}/gateway"]
        arguments += [f"--http=127.0.0.1:{http.getsockname()[1]}", f"--data-dir={tmp_path}/data"]
        assert run(arguments) == exit_code
    assert not (tmp_path / "data").exists()
