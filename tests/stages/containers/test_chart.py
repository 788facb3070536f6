"""What Helm and Compose make of the chart and the Compose file. These tests need the tools, but no lab."""

import json
import re
import runpy
import shutil
import socket
import subprocess
import sys
from argparse import Namespace
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import yaml

from shardraft.access.roles import CLUSTER_NAME, Principal
from tests.containers.lab import ENVIRONMENT, ROOT

EXAMPLES = ROOT / "examples/deploy"
CERT_MANAGER = "--set tls.mode=certManager,tls.issuerRef.name=ca"
ALL_KINDS = f"{CERT_MANAGER} --set backup.claim=backups,restoring=true"
HOOK_OPTIONS = {"name": "store", "namespace": "shop", "kept_volume": [], "insecure": True}
HOOK_OPTIONS |= {"settings": "", "stops_no_host": False, "refusal_if_new": ""}


def run(command):
    # Without a home directory, Helm would cache a server's answers among the examples.
    with TemporaryDirectory() as home:
        env = {"PATH": ENVIRONMENT["PATH"], "HOME": home}
        return subprocess.run(command.split(), cwd=EXAMPLES, env=env, capture_output=True, text=True, check=False)


def rendered(arguments, chart="chart"):
    """Return the objects of ``helm template``, by KIND/NAME."""
    result = run(f"helm template {arguments} {chart}")
    assert result.returncode == 0, result.stderr
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in yaml.safe_load_all(result.stdout)}


def pod_of(item):
    """Return the pod or the pod template of an object, or None."""
    for field in ("jobTemplate", "template"):
        item = item.get("spec", {}).get(field, item)
    return item if "containers" in item.get("spec", {}) else None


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
        ("store --set fullnameOverride=My.Store", "fullnameOverride"),
        ("store --set commonLabels.app=shop", "'app'"),
        ("store --set hosts.podTemplate.metadata.labels.app=shop", "'app'"),
        ("store --set hosts.podTemplate.priorityClassName=high", "priorityClassName"),
        ("store --set hosts.podTemplate.spec.affinity=none", "affinity in a podTemplate must be a map"),
        (f"store --set tls.clusterName={'s' * 41}", "clusterName"),
        ("store --set tls.gatewayGrants={read}", "need tls.mode=certManager"),
        (f"store {CERT_MANAGER},tls.clientGrants={{write:}}", "clientGrants"),
        (f"store {CERT_MANAGER},tls.clientGrants={{host/any}}", "clientGrants"),
        (f"store {CERT_MANAGER},tls.clientGrants={{write:.locks/}}", "locks of all clients"),
        (f"store {CERT_MANAGER},tls.clientGrants={{write:shop}}", "use shop/ instead"),
        ("my.store", "DNS names"),
        ("s" * 41, "at most 40"),
    ],
)
def test_invalid_values_are_refused(arguments, cause):
    result = run(f"helm template {arguments} chart")
    assert result.returncode == 1
    assert cause in result.stderr


def test_cert_manager_is_asked_for_each_grant(tmp_path):
    grants = ["read:config/", "write:a b+c&d=é:%/", "admin:id7"]
    values = {"tls": {"clientGrants": grants, "gatewayGrants": ["read"], "confirmedPrefixes": ["id7"]}}
    (tmp_path / "values.json").write_text(json.dumps(values))
    objects = rendered(f"store {CERT_MANAGER} --values {tmp_path / 'values.json'}")
    uris = {name: objects[f"Certificate/store-{name}"]["spec"]["uris"] for name in ("client", "gateway", "hosts")}
    assert [str(grant) for grant in Principal.named(uris["client"]).grants] == grants
    assert (uris["gateway"], uris["hosts"]) == (["shardraft://store/read"], ["shardraft://store/host/any"])


def test_a_variable_replaces_a_default_and_adds_an_allowed_name():
    values = "hosts.env.SHARDRAFT_HOST_HTTP_DRAIN=0,learners.env.SHARDRAFT_LEARNER_HTTP_ALLOW_HOST=kv"
    output = run(f"helm template store chart --set {values}").stdout
    assert 'SHARDRAFT_HOST_HTTP_DRAIN, value: "0"' in output
    assert '"store-learner-http,kv"' in output
    assert "--http-drain=" not in output


def test_labels_reach_all_objects_and_pods_but_no_selector_or_claim():
    objects = rendered(f"shop {ALL_KINDS} --set commonLabels.team=sales").values()
    expected = {"team": "sales", "app.kubernetes.io/name": "shardraft", "app.kubernetes.io/instance": "shop"}
    for each in (*objects, *filter(None, map(pod_of, objects))):
        assert each["metadata"]["labels"].items() >= expected.items()
        immutable = [each.get("spec", {}).get(field) for field in ("selector", "volumeClaimTemplates")]
        assert not re.search("team|app.kubernetes.io", str(immutable))


def test_the_claim_template_has_the_version_and_kind_that_the_api_server_reports():
    (claim,) = rendered("shop")["StatefulSet/shop"]["spec"]["volumeClaimTemplates"]
    assert (claim.get("apiVersion"), claim.get("kind")) == ("v1", "PersistentVolumeClaim")


@pytest.mark.parametrize("values", [ALL_KINDS, "--set tls.mode=none"])
def test_another_name_replaces_that_of_the_release_except_in_helms_records(values):
    text = json.dumps(rendered(f"shop {values} --set fullnameOverride=store"))
    assert "shop" not in re.sub('/instance": "shop|--helm-release=shop', "", text)


def test_every_pod_takes_limits_and_a_template_and_has_no_limits_by_default():
    pods = filter(None, map(pod_of, rendered(f"store {ALL_KINDS}").values()))
    assert [list(pod["spec"]["containers"][0]["resources"]) for pod in pods] == [["requests"]] * 5
    values = [
        f"{kind}.resources.limits.cpu=2,{kind}.podTemplate.spec.priorityClassName=high"
        for kind in ("hosts", "learners", "jobs")
    ]
    pods = filter(None, map(pod_of, rendered(f"store {ALL_KINDS} --set {','.join(values)}").values()))
    found = [(pod["spec"]["priorityClassName"], pod["spec"]["containers"][0]["resources"]["limits"]) for pod in pods]
    assert found == [("high", {"cpu": 2})] * 5


def test_jobs_have_the_app_label_of_their_pods():
    objects = rendered("store --set backup.claim=backups")
    jobs = objects["CronJob/store-backup"]["spec"]["jobTemplate"], objects["Job/store-pre-upgrade"]
    assert [job["metadata"]["labels"].get("app") for job in jobs] == ["store-backup", "store-hook"]


def test_the_helpers_of_a_parent_chart_with_the_same_name_change_nothing(tmp_path):
    parent = tmp_path / "shardraft"
    assert run(f"helm create {parent}").returncode == 0
    shutil.copytree(EXAMPLES / "chart", parent / "charts/shardraft")
    expected = rendered("store")
    expected["ConfigMap/store"]["data"]["chartPath"] = "shardraft/charts/shardraft/templates"
    assert rendered("store", parent).items() >= expected.items()


@pytest.mark.parametrize("values", ["shards=8", "jobs.podTemplate.spec.priorityClassName=high"])
def test_jobs_keep_their_requests_with_the_reused_values_of_an_earlier_chart(tmp_path, values):
    chart = shutil.copytree(EXAMPLES / "chart", tmp_path / "chart")
    defaults = yaml.safe_load((chart / "values.yaml").read_text())
    del defaults["jobs"], defaults["hooks"]
    (chart / "values.yaml").write_text(json.dumps(defaults))
    assert rendered(f"store --set {values}", chart) == rendered(f"store --set {values}")


def test_a_pod_template_changes_only_what_it_names(tmp_path):
    required, rule = "requiredDuringSchedulingIgnoredDuringExecution", {"topologyKey": "rack"}
    variable, mount = {"name": "SHARDRAFT_HOST_DOMAIN", "value": "rack-1"}, {"name": "tmp", "mountPath": "/var/tmp"}
    sidecar = {"name": "proxy", "image": "proxy"}
    spec = {
        "affinity": {"podAntiAffinity": {required: [rule]}},
        "securityContext": {"runAsUser": 1000680000, "runAsNonRoot": False},
        "volumes": None,
        "containers": [
            sidecar,
            {"name": "host", "args": ["--no-bootstrap"], "env": [variable], "volumeMounts": [mount]},
        ],
    }
    (tmp_path / "values").write_text(json.dumps({"hosts": {"podTemplate": {"spec": spec}}}))
    expected = pod_of(rendered("store")["StatefulSet/store"])["spec"]
    expected["affinity"]["podAntiAffinity"][required].append(rule)
    expected["securityContext"] |= spec["securityContext"]
    (host,) = expected["containers"]
    host["args"].append("--no-bootstrap")
    host["env"] = [variable if each["name"] == variable["name"] else each for each in host["env"]]
    host["volumeMounts"].append(mount)
    expected["containers"].append(sidecar)
    assert pod_of(rendered(f"store --values {tmp_path}/values")["StatefulSet/store"])["spec"] == expected


def test_stores_that_share_an_issuer_have_different_cluster_names():
    def cluster_name(namespace, values="tls.issuerRef.kind=ClusterIssuer"):
        objects = rendered(f"store --namespace {namespace} {CERT_MANAGER} --set {values}")
        (name,) = set(re.findall(f"shardraft://({CLUSTER_NAME})/", str(objects)))
        return name

    assert len({cluster_name("n" * length) for length in (1, 34, 35, 63)}) == 4
    assert cluster_name("staging", "tls.issuerRef.kind=Issuer") == "store"
    assert cluster_name("staging", "tls.issuerRef.kind=ClusterIssuer,tls.clusterName=pinned") == "pinned"


def test_one_value_turns_the_hooks_off():
    assert "helm.sh/hook" in str(rendered("store"))
    assert "helm.sh/hook" not in str(rendered("store --set hooks=false"))


@pytest.mark.parametrize("processes", [1, 3])
def test_the_hook_checks_the_settings_without_certificates(monkeypatch, processes):
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent))
    monkeypatch.setenv("SHARDRAFT_CERTIFICATES", "missing")
    check = runpy.run_path(str(EXAMPLES / "chart/files/hook.py"))["check_settings"]
    check("[limits]\nstate_bytes_max = 100_000_000_000", processes)
    with pytest.raises(SystemExit, match="state_byte_max"):
        check("[limits]\nstate_byte_max = 100_000_000_000", processes)


@pytest.mark.parametrize("last_error", [None, socket.EAI_AGAIN])
def test_the_health_check_is_skipped_only_if_no_founder_has_a_name(monkeypatch, last_error):
    errors = {"store-1": socket.EAI_NONAME, "store-2": socket.EAI_NODATA, "store-3": socket.EAI_NONAME}

    def resolve(name, _):
        if errors[name]:
            raise socket.gaierror(errors[name], "no address")

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(subprocess, "run", lambda command, **_: subprocess.CompletedProcess(command, 1, "", "outage"))
    monkeypatch.setenv("SHARDRAFT_ENDPOINT", ",".join(f"{name}:7400" for name in errors))
    hook = runpy.run_path(str(EXAMPLES / "chart/files/hook.py"))
    counts = {"replicas": 3, "former_replicas": 3, "processes": 1}
    release = hook["Release"](Namespace(**HOOK_OPTIONS, **counts))
    release.before_upgrade()
    errors["store-3"] = last_error
    with pytest.raises(hook["NotYet"], match="outage"):
        release.before_upgrade()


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
    release = hook["Release"](Namespace(**HOOK_OPTIONS, **counts))
    with pytest.raises(hook["NotYet"], match="drain machine:5 --undo"):
        release.after_upgrade()
    hosts.append(hosts[-1] | {"id": 5, "drained_by_removal": True})
    release.after_upgrade()
    assert commands[-1] == ["shardraft", "drain", "--undo", "5", "--json"]


def test_compose_publishes_ports_on_loopback_only():
    services = json.loads(run("docker-compose config --format=json").stdout)["services"]
    assert [port["host_ip"] for service in services.values() for port in service["ports"]] == ["127.0.0.1"] * 4
