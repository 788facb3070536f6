"""What Helm and Compose make of the chart and the Compose file. These tests need the tools, but no lab."""

import json
import runpy
import subprocess
from argparse import Namespace

import pytest

from tests.containers.lab import ENVIRONMENT, ROOT

EXAMPLES = ROOT / "examples/deploy"


def run(command):
    path = {"PATH": ENVIRONMENT["PATH"]}
    return subprocess.run(command.split(), cwd=EXAMPLES, env=path, capture_output=True, text=True, check=False)


def test_the_manifest_is_generated_from_the_chart():
    assert run("bash generate-statefulset.sh").stdout == (EXAMPLES / "statefulset.yaml").read_text()


@pytest.mark.parametrize(
    "values",
    [
        "founders=5,hosts.replicas=7,hosts.processes=3,hosts.storageClass=fast,imagePullSecrets={registry}",
        "tls.mode=none,tunnel=false,learners.kind=DaemonSet,podSecurityContext.fsGroup=null",
        "backup.claim=backups,restoring=true,hosts.env.SHARDRAFT_HOST_NO_BOOTSTRAP=true",
    ],
)
def test_valid_values_pass_the_linter(values):
    result = run(f"helm lint --strict chart --set {values}")
    assert result.returncode == 0, result.stdout


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ("store --set replicas=5", "replicas"),
        ("store --set founders=2", "founders"),
        ("store --set hosts.replicas=1", "founders=1"),
        ("store --set tls.mode=off", "mode"),
        ("store --set tls.mode=certManager", "tls.issuerRef.name"),
        ("store --set backup.keep=1", "keep"),
        ("store --set hosts.env.SHARDRAFT_HOST_PROCESSES=2", "SHARDRAFT_HOST_PROCESSES"),
        ("store --set founders=1", "only one pod"),
        ("store --set hosts.env.SHARDRAFT_HOST_VOTERS=5", "founders=5"),
        ("my.store", "DNS names"),
        ("s" * 41, "at most 40"),
    ],
)
def test_invalid_values_are_refused(arguments, cause):
    result = run(f"helm template {arguments} chart")
    assert result.returncode == 1
    assert cause in result.stderr


def test_a_variable_replaces_a_default_and_adds_an_allowed_name():
    values = "hosts.env.SHARDRAFT_HOST_HTTP_DRAIN=0,learners.env.SHARDRAFT_LEARNER_HTTP_ALLOW_HOST=kv"
    output = run(f"helm template store chart --set {values}").stdout
    assert 'SHARDRAFT_HOST_HTTP_DRAIN, value: "0"' in output
    assert '"store-learner-http,kv"' in output
    assert "--http-drain=" not in output


def test_the_backup_job_keeps_the_newest_backups_even_if_it_keeps_failing(tmp_path):
    names = [f"2001-01-0{day}T030000Z.backup" for day in range(1, 6)]
    for name in (*names, "monday.backup"):
        (tmp_path / name).touch()
    (tmp_path / "shardraft").symlink_to("/usr/bin/false")
    command, path = ["sh", EXAMPLES / "chart/files/backup.sh", "3"], {"PATH": f"{tmp_path}:/usr/bin"}
    assert [subprocess.call(command, cwd=tmp_path, env=path) for _ in range(3)] == [1] * 3
    assert sorted(each.name for each in tmp_path.glob("*.backup")) == [*names[-2:], "monday.backup"]


def test_a_repeated_upgrade_ends_the_drain_of_a_returning_host_but_not_that_of_an_operator(monkeypatch):
    hosts = [{"id": host, "state": "up" if host < 4 else "drained", "free_bytes": 1} for host in range(1, 5)]
    commands = []

    def answer(command, **_):
        commands.append(command)
        return subprocess.CompletedProcess(command, 0, json.dumps({"hosts": hosts}))

    monkeypatch.setattr(subprocess, "run", answer)
    hook = runpy.run_path(str(EXAMPLES / "chart/files/hook.py"))
    counts = {"replicas": 5, "former_replicas": 5, "processes": 1}
    release = hook["Release"](Namespace(name="store", namespace="shop", kept_volume=[], insecure=True, **counts))
    with pytest.raises(hook["NotYet"], match="drain machine:5 --undo"):
        release.after_upgrade()
    hosts.append(hosts[-1] | {"id": 5, "drained_by_removal": True})
    release.after_upgrade()
    assert commands[-1] == ["shardraft", "drain", "--undo", "5", "--json"]


def test_compose_publishes_ports_on_loopback_only():
    services = json.loads(run("docker-compose config --format=json").stdout)["services"]
    assert [port["host_ip"] for service in services.values() for port in service["ports"]] == ["127.0.0.1"] * 4
