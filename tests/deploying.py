"""``make test-deploy``: validates examples/deploy and runs its command lines as an unprivileged user.

Only paths and addresses are replaced, with a temporary directory and loopback ports.
"""

import json
import os
import pwd
import re
import shlex
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
from collections import defaultdict
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPException, HTTPSConnection
from pathlib import Path

import kubernetes_validate
import pytest
import yaml

from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.ports import reserve_port
from tests.rules import ROOT

EXAMPLES = ROOT / "examples" / "deploy"
MANUAL = (ROOT / "docs" / "deployment.md").read_text()
MANY_CORES = (ROOT / "docs" / "many-cores.md").read_text()
UNIT = (EXAMPLES / "shardraft-host@.service").read_text()
DOCKERFILE = (EXAMPLES / "Dockerfile").read_text()
MANIFESTS = list(yaml.safe_load_all((EXAMPLES / "statefulset.yaml").read_text()))
ENTRYPOINT, CMD = map(json.loads, re.findall(r"^(?:ENTRYPOINT|CMD) (.*)", DOCKERFILE, re.M))
IMAGE_VARIABLES = dict(re.findall(r"^ENV (SHARDRAFT_\w+)=(.*)", DOCKERFILE.rpartition("FROM ")[2], re.M))
NOBODY = pwd.getpwnam("nobody")
UNPRIVILEGED = {"user": NOBODY.pw_uid, "group": NOBODY.pw_gid, "extra_groups": []} if os.geteuid() == 0 else {}
DATA = {b"key-%d" % number: b"value" for number in range(50)}


def settings(text):
    return dict(re.findall(r"^ *(\w+)=(.*)", text, re.M))


def environment_file(host):
    """Return the variables of host-1.env, edited for ``host`` as an operator would edit them."""
    text = re.sub(r"(host|machine)-1", rf"\1-{host}", (EXAMPLES / "host-1.env").read_text())
    return settings(re.sub(r"(LISTEN|HTTP)=10.0.0.1", rf"\1=10.0.0.{host}", text))


@pytest.fixture(scope="module")
def installation():
    with tempfile.TemporaryDirectory() as folder:
        os.chmod(folder, 0o755)
        (command,) = re.findall(r"^RUN (python3 .*)", DOCKERFILE, re.M)
        command = command.replace("/opt/shardraft", folder).replace("/src", shlex.quote(str(ROOT)))
        # Root's own Python may be in a home directory that other users cannot read.
        path = os.defpath if UNPRIVILEGED else f"{Path(sys.executable).parent}:{os.defpath}"
        subprocess.run(command, shell=True, check=True, env=os.environ | {"PATH": path, "SHARDRAFT_PLAIN": "1"})
        yield folder


class Site:
    """The machines or pods of one deployment."""

    def __init__(self, installation, folder, cleanup):
        self.installation, self.folder, self.cleanup = installation, folder, cleanup
        self.pki = self.etc = folder / "deploy-pki"
        self.ports = defaultdict(reserve_port)

    def localize(self, text, host):
        text = text.replace("/opt/shardraft", self.installation).replace("/etc/shardraft", str(self.etc))
        text = text.replace("/var/lib/shardraft", f"{self.folder}/volume-{host}").replace("%i", str(host))
        address = r"(?:10\.0\.0\.(\d)|shardraft-(\d)\.shardraft\.default\.svc|0\.0\.0\.0):(\d+)"
        text = re.sub(address, lambda at: f"127.0.0.1:{self.ports[int(at[1] or at[2] or host), int(at[3])]}", text)
        assert not re.search(r":74\d\d\b", text), f"an address was not replaced: {text}"
        return text

    def start(self, host, command, variables):
        command = [self.localize(word, host) for word in command]
        variables = {name: self.localize(value, host) for name, value in variables.items()}
        with open(self.folder / f"{host}.log", "ab") as log:
            process = subprocess.Popen(command, env=variables, cwd="/", stderr=log, **UNPRIVILEGED)
        self.cleanup.enter_context(process)
        self.cleanup.callback(process.terminate)
        return process

    def probe(self, host, path="/readyz", port=7480):
        """Returns whether an HTTPS probe of the host succeeds. Like the kubelet, it sends no client certificate."""
        context = ssl.create_default_context(cafile=self.pki / "ops" / "ca.crt")
        context.check_hostname = False
        with closing(HTTPSConnection("127.0.0.1", self.ports[host, port], context=context, timeout=5)) as connection:
            try:
                connection.request("GET", path)
                return connection.getresponse().status == 200
            except (OSError, HTTPException):
                return False

    def await_ready(self, *hosts, **probe):
        eventually(lambda: all(self.probe(host, **probe) for host in hosts), within_seconds=120)

    def router(self):
        return open_router(f"127.0.0.1:{self.ports[1, 7400]}", certificates=self.pki / "ops", timeout_seconds=60)


@pytest.fixture
def site(installation):
    with tempfile.TemporaryDirectory() as folder, ExitStack() as cleanup:
        if UNPRIVILEGED:
            os.chown(folder, NOBODY.pw_uid, NOBODY.pw_gid)
        for line in re.findall(r"^shardraft certificates .*", MANUAL, re.M):
            subprocess.run(f"{installation}/bin/{line}".split(), cwd=folder, env={}, check=True, **UNPRIVILEGED)
        yield Site(installation, Path(folder), cleanup)
        for log in sorted(Path(folder).glob("*.log")):
            print(log.read_text())
            assert "unknown-variable" not in log.read_text()


def stop(*processes):
    for process in processes:
        process.terminate()
        assert process.wait(30) == 0


def test_systemd_accepts_the_units(installation, tmp_path):
    for unit in EXAMPLES.glob("shardraft-*"):
        (tmp_path / unit.name.replace("@", "@1")).write_text(unit.read_text().replace("/opt/shardraft", installation))
    units = list(tmp_path.iterdir())
    verified = subprocess.run(["systemd-analyze", "verify", *units], capture_output=True, text=True, check=False)
    assert verified.returncode == 0, verified.stderr
    assert "shardraft" not in verified.stderr  # Unknown settings are only warnings.


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_manifests_match_the_kubernetes_schemas():
    for manifest in MANIFESTS:
        kubernetes_validate.validate(manifest, kubernetes_validate.latest_version(), strict=True)


def test_only_evictions_within_the_disruption_budget_replace_pods():
    specs = {manifest["kind"]: manifest["spec"] for manifest in MANIFESTS}
    assert specs["StatefulSet"]["updateStrategy"] == {"type": "OnDelete"}
    assert specs["StatefulSet"]["podManagementPolicy"] == "Parallel"
    assert specs["PodDisruptionBudget"]["maxUnavailable"] == 1
    assert specs["PodDisruptionBudget"]["selector"] == specs["StatefulSet"]["selector"]


def test_the_unit_starts_reloads_and_stops(site):
    unit = settings(UNIT)
    files = {host: environment_file(host) for host in (1, 2, 3)}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(site.folder / "notify"))
        os.chmod(manager.getsockname(), 0o666)
        manager.settimeout(120)
        notify = {"NOTIFY_SOCKET": manager.getsockname()}
        hosts = [site.start(host, unit["ExecStart"].split(), variables | notify) for host, variables in files.items()]
        assert [manager.recv(100) for _ in hosts] == [b"READY=1"] * 3
        site.await_ready(1, 2, 3)
        subprocess.run(unit["ExecReload"].replace("$MAINPID", str(hosts[0].pid)).split(), check=True, **UNPRIVILEGED)
        eventually(lambda: (site.folder / "1.log").read_text().count("certificates-loaded") == 2)
        with site.router() as router:
            router.put_many(DATA)
        stop(*hosts)


def test_the_unit_of_a_separate_gateway_serves_and_stops(site):
    for host in (1, 2, 3):
        site.start(host, settings(UNIT)["ExecStart"].split(), environment_file(host))
    (create,) = re.findall(r"^    (/opt/shardraft/bin/shardraft tokens .*)", MANUAL, re.M)
    assert site.start(4, create.split(), {}).wait(60) == 0
    variables = settings((EXAMPLES / "gateway.env").read_text())
    command = settings((EXAMPLES / "shardraft-gateway.service").read_text())["ExecStart"]
    gateway = site.start(4, command.replace("$OPTIONS", variables["OPTIONS"]).split(), variables)
    site.await_ready(4)
    assert not site.probe(4, "/metrics")
    stop(gateway)
    assert "token-file-unusable" not in (site.folder / "4.log").read_text()


def test_the_backup_service_writes_the_file_of_the_weekday(site):
    for host in (1, 2, 3):
        site.start(host, settings(UNIT)["ExecStart"].split(), environment_file(host))
    site.await_ready(1, 2, 3)
    service = settings((EXAMPLES / "shardraft-backup.service").read_text())
    folder = site.localize(f"/var/lib/{service['StateDirectory']}", 1)
    subprocess.run(["mkdir", folder], check=True, **UNPRIVILEGED)
    command = shlex.split(service["ExecStart"].replace("$$", "$").replace("%%", "%"))
    assert site.start(1, command, settings((EXAMPLES / "backup.env").read_text())).wait(120) == 0
    assert len(list(Path(folder).glob("???.backup"))) == 1


def test_no_deployment_kills_a_host_whose_start_takes_long(site):
    assert settings(UNIT)["TimeoutStartSec"] == "infinity"
    assert "HEALTHCHECK" not in DOCKERFILE
    (container,) = MANIFESTS[-1]["spec"]["template"]["spec"]["containers"]
    assert "startupProbe" not in container
    start = partial(site.start, 1, settings(UNIT)["ExecStart"].split(), environment_file(1))
    host, book = start(), site.folder / "volume-1" / "1" / "peers.json"
    eventually(book.exists, within_seconds=120)
    stop(host)
    book.unlink()
    os.mkfifo(book, 0o644)  # Reading from the FIFO blocks the start, as the check of a large state does.
    site.cleanup.callback(start().kill)
    site.await_ready(1, path=container["livenessProbe"]["httpGet"]["path"])
    assert not site.probe(1)


STAND_INS = """
systemctl() { echo "systemctl $*"; read done; }
chown() { test -d "$3"; }
"""
"""Shell functions for the commands that need root. The test reads each ``systemctl`` line and carries it out."""


def run_on_machine(site, machine, script, units):
    """Run lines of the manual in a shell. ``units`` has the process of each host that runs on that machine."""
    script = site.localize(f"{STAND_INS}machine=1\n{script}".replace("machine=1", f"machine={machine}"), machine)
    shell = subprocess.Popen(
        ["sh", "-ec", script], cwd=site.folder, env={"PATH": f"{site.installation}/bin:{os.defpath}"},
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, **UNPRIVILEGED,
    )  # fmt: skip
    site.cleanup.callback(site.cleanup.enter_context(shell).kill)
    for line in shell.stdout:
        print(line, end="")
        if line == "systemctl restart shardraft-host@*\n":
            hosts = list(units)
            stop(*units.values())
        elif line.startswith("systemctl "):
            hosts = [int(line.removeprefix("systemctl enable --now --no-block shardraft-host@"))]
        else:
            continue
        for host in hosts:
            variables = settings((site.etc / f"host-{host}.env").read_text())
            units[host] = site.start(host, settings(UNIT)["ExecStart"].split(), variables)
        print(file=shell.stdin, flush=True)
    assert shell.wait() == 0


def test_three_machines_with_two_hosts_each_start_and_restart_in_turn(site):
    certify, start, check, restart = re.findall(r"(?:^    .*\n)+", MANY_CORES.replace("36", "6"), re.M)
    exports = "".join(re.findall(r" *export .*\n", check))
    machines = {1: {}, 2: {}, 3: {}}
    shutil.rmtree(site.pki)
    shutil.copytree(EXAMPLES, site.folder / "examples" / "deploy")
    site.etc = site.folder / "etc"
    run_on_machine(site, 1, f"mkdir /etc/shardraft\n{certify}", {})
    for script in (start, check):
        for machine, units in machines.items():
            run_on_machine(site, machine, script, units)
    with site.router() as router:
        router.put_many(DATA)
        view = router.admin.view()
        assert {host for shard in view.shards for host in shard.voters} == {1, 2, 3, 4, 5, 6}
        assert [len({view.domains[host] for host in shard.voters}) for shard in view.shards] == [3] * 6
        assert not router.admin.health(can_stop=["machine-1", "machine-2"]).can_stop.safe
        for machine, units in machines.items():
            before = list(units.values())
            run_on_machine(site, machine, exports + restart, units)
            assert [process.poll() for process in before] == [0, 0]
            assert {key: router.get(key) for key in DATA} == DATA
            router.put_many(DATA)


def test_the_image_runs_with_the_environment_file(site):
    hosts = [
        site.start(host, ENTRYPOINT + CMD, IMAGE_VARIABLES | environment_file(host) | {"SHARDRAFT_HOST_ID": str(host)})
        for host in (1, 2)
    ]
    with site.router() as router:
        router.put_many(DATA)
    stop(*hosts)


def test_a_pod_returns_from_an_emptied_volume(site):
    (container,) = MANIFESTS[-1]["spec"]["template"]["spec"]["containers"]
    variables = IMAGE_VARIABLES | {each["name"]: each["value"] for each in container["env"] if "value" in each}

    def start(host):
        words = [word.replace("$(ORDINAL)", str(host)).replace("$(NAMESPACE)", "default") for word in container["args"]]
        return site.start(host, ENTRYPOINT + words, variables)

    pods = {host: start(host) for host in (1, 2, 3)}
    for probe in (container["livenessProbe"]["httpGet"], container["readinessProbe"]["httpGet"]):
        site.await_ready(*pods, path=probe["path"], port=probe["port"])
    with site.router() as router:
        router.put_many(DATA)
        variables["SHARDRAFT_HOST_NO_BOOTSTRAP"] = "true"
        stop(pods[3])
        shutil.rmtree(site.folder / "volume-3")
        pods[3] = start(3)
        site.await_ready(3)
        stop(pods[2])  # From here on, every majority needs the pod that came back.
        assert {key: router.get(key) for key in DATA} == DATA
        router.put_many(DATA)
    stop(pods[1], pods[3])
