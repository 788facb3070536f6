"""A deployment never runs replicas with different leases or limits on sessions."""

import attrs
import pytest

from shardraft.deploy.changes import Changes
from shardraft.deploy.directory import update_deployment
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


@pytest.mark.parametrize("settings", [LEASE, SESSIONS])
def test_a_host_gets_other_values_only_while_it_is_stopped(deployment, member, settings):  # noqa: F811
    configure(deployment / HOST, settings)
    update_deployment(deployment)
    with pytest.raises(Conflict, match=r"would change from .* Stop all hosts first"):
        member.install(deployment / HOST, force=False)
    assert member.verbs == []
    assert not (member.config_dir / "settings.toml").exists()

    member.units[UNIT] = attrs.evolve(member.units[UNIT], state="inactive")
    member.install(deployment / HOST, force=False)
    assert member.holds(deployment / HOST, "settings.toml")
