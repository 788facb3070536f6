"""A deployment never runs replicas with different leases, or with limits on sessions that are not replicated."""

import attrs
import pytest

from shardraft.deploy.changes import Changes
from shardraft.deploy.directory import init_deployment, update_deployment
from shardraft.deploy.installing.observer import Observer
from shardraft.deploy.manifest import read_manifest
from shardraft.deploy.rollout.steps import Rollout, RolloutOptions
from shardraft.errors import Conflict, InvalidArgument
from tests.deploy.test_install import HOST, UNIT, prod, without_syncs  # noqa: F401
from tests.deploy.test_install_outcomes import deployment, machine, member  # noqa: F401

pytestmark = pytest.mark.slow

LEASE, SESSIONS = "[raft]\nlease_ms = 400\n", "[limits]\nsessions_max = 20000\n"


def configure(directory, settings):
    manifest = read_manifest(directory)
    (directory / "settings.toml").write_text(settings)
    with open(directory / manifest.environment_file, "a") as file:
        file.write(f"SHARDRAFT_{manifest.role.upper()}_CONFIG=/etc/shardraft/settings.toml\n")


@pytest.mark.parametrize(
    ("settings", "role", "refusal"),
    [
        (LEASE, "hosts", "lease_ms is 0 in .*10.0.0.9, but 400 in"),
        (SESSIONS, "hosts", "sessions_max is 10000 in .*10.0.0.9, but 20000 in"),
        (SESSIONS, "learners", "sessions_max is 10000"),
        (LEASE, "learners", None),
        ("[limits]\nlog_bytes_max = 16_000_000\n", "hosts", None),
    ],
)
def test_an_added_machine_is_rolled_out_only_with_the_values_of_the_hosts(prod, settings, role, refusal):  # noqa: F811
    for path in prod.glob("*/host-*.env"):
        configure(path.parent, settings)
    update_deployment(prod, Changes(**{role: ["10.0.0.9"]}))
    if refusal:
        with pytest.raises(InvalidArgument, match=refusal):
            Rollout(prod, ["10.0.0.9"], RolloutOptions(dry_run=True))
        configure(prod / "10.0.0.9", settings)
    assert len(Rollout(prod, ["10.0.0.9"], RolloutOptions(dry_run=True)).remaining) == 1


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("state", ["active", "inactive"])
def test_a_limit_on_sessions_rolls_only_once_it_is_flushed(deployment, member, monkeypatch, state, force):  # noqa: F811
    unflushed = [2]
    monkeypatch.setattr(Observer, "without_flushed_session_limits", lambda _, counts_silent: unflushed)
    member.units[UNIT] = attrs.evolve(member.units[UNIT], state=state)
    configure(deployment / HOST, SESSIONS)
    update_deployment(deployment)
    with pytest.raises(Conflict, match=r"sessions_max would change from 10000 to 20000, but process 2 has not"):
        member.install(deployment / HOST, force=force)
    assert member.verbs == []
    assert not (member.config_dir / "settings.toml").exists()

    unflushed.clear()
    member.install(deployment / HOST, force=force)
    assert member.verbs == ["restart"]
    assert member.holds(deployment / HOST, "settings.toml")


def test_a_dry_run_announces_the_check_of_a_changed_limit_on_sessions(deployment, member):  # noqa: F811
    configure(deployment / HOST, SESSIONS)
    update_deployment(deployment)
    assert "sessions_max would change from 10000 to 20000: refuse" in member.install(deployment / HOST, dry_run=True)


def test_stating_the_defaults_is_no_change(deployment, member, monkeypatch):  # noqa: F811
    monkeypatch.setattr(Observer, "without_flushed_session_limits", lambda _, counts_silent: [2])
    configure(deployment / HOST, "[raft]\nlease_ms = 0\n[limits]\nsessions_max = 10000\n")
    update_deployment(deployment)
    member.install(deployment / HOST, force=False)
    assert member.verbs == ["restart"]


def test_the_only_host_machine_gets_another_lease_in_one_restart(tmp_path, machine):  # noqa: F811
    init_deployment(tmp_path / "single", Changes(hosts=[HOST]))
    machine.install(tmp_path / "single" / HOST, found=True)
    configure(tmp_path / "single" / HOST, LEASE)
    update_deployment(tmp_path / "single")
    machine.install(tmp_path / "single" / HOST, force=True)
    assert machine.verbs == ["restart"]


@pytest.mark.parametrize("force", [False, True])
def test_a_host_gets_another_lease_only_while_it_is_stopped(deployment, member, force):  # noqa: F811
    configure(deployment / HOST, LEASE)
    update_deployment(deployment)
    with pytest.raises(Conflict, match=r"would change from .* Stop all hosts first"):
        member.install(deployment / HOST, force=force)
    assert member.verbs == []
    assert not (member.config_dir / "settings.toml").exists()

    member.units[UNIT] = attrs.evolve(member.units[UNIT], state="inactive")
    member.install(deployment / HOST, force=False)
    assert member.holds(deployment / HOST, "settings.toml")
