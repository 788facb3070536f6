"""``make test-deploy``: validates examples/deploy and runs its command lines as an unprivileged user.

Only paths and addresses are replaced, with a temporary directory and loopback ports. ``test_systemd``
runs the units under real systemd.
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
import threading
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from string import Template

import kubernetes_validate
import pytest
import yaml

from shardraft.archive.segments import HOUR_US
from shardraft.archiving.dates import wall_us
from shardraft.archiving.directory import LOCK_NAME, ArchiveDirectory
from shardraft.local.layout import port_is_free
from shardraft_router.blocking import open_router
from tests.deploy.manual import blocks, fenced_lines
from tests.eventually import eventually
from tests.ports import reserve_ports
from tests.process.archiving import contents_at
from tests.process.test_backup import run
from tests.rules import ROOT

EXAMPLES = ROOT / "examples" / "deploy"
MANUAL = (ROOT / "docs/deploy/deployment.md").read_text().replace("\\\n", "")
UNIT = (EXAMPLES / "shardraft-host@.service").read_text()
DOCKERFILE = (EXAMPLES / "Dockerfile").read_text()
MANIFESTS = list(yaml.safe_load_all((EXAMPLES / "statefulset.yaml").read_text()))
ENTRYPOINT, CMD = map(json.loads, re.findall(r"^(?:ENTRYPOINT|CMD) (.*)", DOCKERFILE, re.M))
IMAGE_VARIABLES = dict(re.findall(r"^ENV (SHARDRAFT_HOST_\w+)=(.*)", DOCKERFILE.rpartition("FROM ")[2], re.M))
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
        (command,) = re.findall(r"^ +(python3 -m venv .*)", DOCKERFILE, re.M)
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
        self.ports = defaultdict(lambda: reserve_ports(3)[0])  # Further processes take the next ports.

    def localize(self, text, host):
        text = text.replace("/opt/shardraft", self.installation).replace("/etc/shardraft", str(self.etc))
        text = text.replace("/var/lib/shardraft", f"{self.folder}/volume-{host}").replace("%i", str(host))
        address = r"(?:10\.0\.0\.(\d)|shardraft-(\d)\.default\.svc|0\.0\.0\.0):(\d+)"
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
        for line in fenced_lines("deploy/deployment.md", "shardraft certificates", "Certificates"):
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


def test_the_revocation_secret_overrides_only_the_list_in_each_certificate_volume():
    volumes = MANIFESTS[-1]["spec"]["template"]["spec"]["volumes"]
    last = [volume["projected"]["sources"][-1]["secret"] for volume in volumes if "projected" in volume]
    items = [{"key": "ca.crl", "path": "ca.crl"}]
    assert last == [{"name": "shardraft-revocations", "optional": True, "items": items}] * 4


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


def test_the_unit_of_a_learner_catches_up_and_stops(site):
    for host in (1, 2, 3):
        site.start(host, settings(UNIT)["ExecStart"].split(), environment_file(host))
    command = settings((EXAMPLES / "shardraft-learner@.service").read_text())["ExecStart"].replace("%i", "101")
    learner = site.start(4, command.split(), settings((EXAMPLES / "learner-101.env").read_text()))
    site.await_ready(4)
    stop(learner)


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


def test_the_archive_service_runs_and_rclone_copies_its_archive(site):
    for host in (1, 2, 3):
        site.start(host, settings(UNIT)["ExecStart"].split(), environment_file(host))
    site.await_ready(1, 2, 3)
    service = settings((EXAMPLES / "shardraft-archive.service").read_text())
    folder = Path(site.localize(f"/var/lib/{service['StateDirectory']}", 1))
    command = Template(service["ExecStart"]).substitute(settings(service["Environment"]))
    archiver = site.start(1, command.split(), settings((EXAMPLES / "backup.env").read_text()))
    eventually(lambda: list(folder.glob("*.base")))
    uploading, download = blocks("operate/backup.md", "Object storage")
    upload, prune = uploading.replace("\\\n", "").splitlines()
    remote = {"RCLONE_CONFIG": os.devnull, "RCLONE_CONFIG_REMOTE_TYPE": "local"}

    def shell(*lines):
        path = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        for line in lines:
            command = ["bash", "-o", "pipefail", "-c", site.localize(line, 1)]
            subprocess.run(command, check=True, cwd=site.folder, env=os.environ | remote | path)

    def names_in(directory):
        return {path.name for path in directory.iterdir()} - {LOCK_NAME}

    bucket, copy = site.folder / "bucket" / "archive", site.folder / "archive-copy"
    shell(upload, prune)
    with site.router() as router:
        router.put_many(DATA)
    stop(archiver)
    shell(upload, prune)
    unmerged = names_in(bucket)
    with closing(ArchiveDirectory(folder, print)) as directory:
        directory.tidy(wall_us() + HOUR_US, 24 * HOUR_US)
    shell(prune)
    assert names_in(bucket) == unmerged, "segments stay until the merged one is uploaded"
    shell(upload, prune)
    assert names_in(bucket) == names_in(folder)
    assert len(names_in(bucket)) < len(unmerged)
    periods = run("archive", folder, "--check")["periods"]
    for path in folder.iterdir():
        path.unlink()
    shell(upload, prune, download)
    assert run("archive", copy, "--check")["periods"] == periods
    assert contents_at(copy, "latest") == DATA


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
export SHARDRAFT_CERTIFICATES=deploy-pki/ops SHARDRAFT_ENDPOINT=10.0.0.1:7400,10.0.0.2:7400
"""
"""The start of each script. The test reads each ``systemctl`` line and carries it out."""


class Machines:
    """Runs the manual's commands on machines that were set up by hand, and acts as their service manager."""

    def __init__(self, site):
        self.site, self.units = site, {}
        # Without the planner's usual pauses, the test takes minutes less.
        (site.etc / "quick.toml").write_text("[planner]\nsettle_ms = 1000\nmanual_ms = 1000\n")
        for machine in (1, 2, 3, 4):
            variables = environment_file(machine) | {"SHARDRAFT_HOST_CONFIG": "/etc/shardraft/quick.toml"}
            lines = "".join(f"{name}={value}\n" for name, value in variables.items())
            self.run(f"printf %s {shlex.quote(lines)} > /etc/shardraft/host-$id.env", machine)

    def run(self, script, *machines):
        """Run ``script`` on one machine after the other, and return the output."""
        return "".join(line for machine in machines for line in self._output_of(script, machine))

    def _output_of(self, script, machine):
        site = self.site
        shell = subprocess.Popen(
            ["sh", "-ec", site.localize(f"{STAND_INS}id={machine}\n{script}", machine)],
            cwd=site.folder, env={"PATH": f"{site.installation}/bin:{os.defpath}"},
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, **UNPRIVILEGED,
        )  # fmt: skip
        site.cleanup.callback(site.cleanup.enter_context(shell).kill)
        for line in shell.stdout:
            print(line, end="")
            yield line
            if line.startswith("systemctl "):
                assert line.endswith(f" shardraft-host@{machine}\n")
                if line.startswith("systemctl restart") and machine in self.units:
                    stop(self.units[machine])
                variables = settings((site.etc / f"host-{machine}.env").read_text())
                self.units[machine] = site.start(machine, settings(UNIT)["ExecStart"].split(), variables)
                print(file=shell.stdin, flush=True)
        assert shell.wait() == 0

    def kill(self, machine):
        self.units.pop(machine).kill()
        first = self.site.ports[machine, 7400]
        eventually(lambda: all(port_is_free(first + index) for index in range(3)), within_seconds=60)

    def await_spread(self, router, processes):
        """Wait until every process of every machine votes, and each shard is on three machines."""
        hosts = {machine + 1000 * index for machine in self.units for index in range(processes)}

        def is_spread():
            voters = [shard.voters for shard in router.admin.view().shards]
            is_apart = all(len(each) == len({host % 1000 for host in each}) == 3 for each in voters)
            return is_apart and set().union(*voters) == hosts

        self.site.await_ready(*self.units)
        eventually(is_spread, within_seconds=300)


@contextmanager
def checked_load(router):
    """Increment counters during the block. Every call must succeed, and count exactly once."""
    counts, done = Counter(), threading.Event()

    def increment():
        while not done.wait(0.1):
            key = b"counter-%d" % (counts.total() % 30)
            counts[key] += 1
            assert router.add(key, 1) == counts[key]

    with ThreadPoolExecutor(1) as pool:
        load = pool.submit(increment)
        try:
            yield counts
        finally:
            done.set()
        load.result()
    assert len(counts) == 30


def appending(*lines):
    """Return the commands that add ``lines`` to a machine's environment file."""
    return "".join(f"echo {line} >> /etc/shardraft/host-$id.env\n" for line in lines)


def findings_of(router):
    return [(each.code, each.domain) for each in router.admin.health().findings]


def steps_with_processes(count):
    """Return the manual's command that issues certificates, and the commands that set the number of processes."""
    (certify,) = blocks("deploy/deployment.md", "More processes")
    (variable,) = re.findall(r"`(SHARDRAFT_HOST_PROCESSES=12)`", MANUAL)
    return certify.replace("12", str(count)), appending(variable.replace("12", str(count)))


def test_machines_are_founded_enlarged_repaired_restarted_and_restored(site, monkeypatch):
    monkeypatch.setattr("tests.eventually.POLL_SECONDS", 0.5)  # Each poll queries up to twelve hosts.
    (certify, two_processes), (recertify, enlarge) = steps_with_processes(2), steps_with_processes(3)
    restart = re.sub(r"(?<=[:@])2\b", "$id", "".join(blocks("operate/maintenance.md", "Rolling restarts")))
    (rejoin,) = blocks("deploy/deployment.md", "Rejoining")
    (fewer,) = blocks("deploy/deployment.md", "Fewer processes")
    _, _, _, restore, _, _ = blocks("operate/backup.md", "Restoring a cluster")
    restore = restore[restore.index("shardraft restore") :]  # This test replaces the volumes itself.
    _, recover, _, _, _, _ = blocks("troubleshooting/recovery.md", "A majority is lost")
    start = "systemctl enable --now --no-block shardraft-host@$id\n"
    found = two_processes + appending("SHARDRAFT_HOST_SHARDS=6") + start
    rejoin, restore = appending("SHARDRAFT_HOST_REJOIN_IF_EMPTY=true") + rejoin, f"processes=3\n{restore}"
    joining = appending("SHARDRAFT_HOST_JOIN=10.0.0.1:7400,10.0.0.2:7400")
    join = "sed -i /_PEER=/d /etc/shardraft/host-$id.env\n" + joining + enlarge + start
    remove = "shardraft hosts\nshardraft member remove --host machine:$id"
    machines = Machines(site)
    machines.run(certify, 1)
    machines.run(found, 1, 2, 3)
    site.await_ready(1, 2, 3)
    with site.router() as router, checked_load(router) as counts:
        machines.await_spread(router, 2)
        assert not router.admin.health(can_stop=["machine-1", "machine-2"]).can_stop.safe
        machines.run(recertify, 1)
        machines.run(enlarge + restart, 1, 2, 3)
        machines.await_spread(router, 3)
        machines.run(recertify.replace("1 2 3", "4") + join, 4)
        machines.await_spread(router, 3)
        machines.kill(3)
        (site.folder / "volume-3").rename(site.folder / "dead-disk")
        eventually(lambda: findings_of(router) == [("host-unreachable", "machine-3")], within_seconds=60)
        machines.run(rejoin, 3)
        machines.await_spread(router, 3)
        machines.run(restart, 1, 2, 3, 4)
        machines.kill(4)
        listed = re.findall(r"machine-(\d)", machines.run(remove, 4))
        assert "".join(listed) == "111222333444"
        machines.await_spread(router, 3)
        eventually(lambda: not findings_of(router), within_seconds=60)
    machines.run("shardraft backup monday.backup", 1)
    stop(*machines.units.values())
    machines.run("mv /var/lib/shardraft/$id old-$id", 1, 2, 3)
    (ticket,) = re.findall(r"--ticket (\w+)", machines.run(restore, 1))
    machines.run(f"ticket={ticket}\n{restore}", 2)
    with site.router() as router:  # Machine 3 is still absent, and no shard may depend on it.
        assert {key: router.add(key, 1) - 1 for key in counts} == counts
        eventually(lambda: findings_of(router) == [("host-unreachable", "machine-3")], within_seconds=60)
        machines.run(f"ticket={ticket}\n{restore}", 3)
        machines.await_spread(router, 3)
        eventually(lambda: not any(lag for shard in router.admin.view().shards for _, lag in shard.behind))
    machines.run(fewer, 2)
    machines.kill(2)
    machines.kill(3)
    machines.run(recover, 1)
    with site.router() as router:
        assert {key: router.add(key, 1) - 2 for key in counts} == counts
    stop(*machines.units.values())


def test_the_image_runs_with_the_environment_file(site):
    hosts = [
        site.start(host, ENTRYPOINT + CMD, IMAGE_VARIABLES | environment_file(host) | {"SHARDRAFT_HOST_ID": str(host)})
        for host in (1, 2, 3)
    ]
    with site.router() as router:
        router.put_many(DATA)
    stop(*hosts)


@pytest.mark.parametrize("processes", ["1", "2"])
def test_a_pod_returns_from_an_emptied_volume(site, processes):
    (container,) = MANIFESTS[-1]["spec"]["template"]["spec"]["containers"]
    variables = IMAGE_VARIABLES | {each["name"]: each["value"] for each in container["env"] if "value" in each}
    variables["SHARDRAFT_HOST_PROCESSES"] = processes
    certify = f"certificates host 1 2 3 --dir /etc/shardraft --processes {processes}"
    assert site.start(1, ENTRYPOINT + certify.split(), {}).wait() == 0

    def start(host):
        words = [word.replace("$(ORDINAL)", str(host)).replace("$(NAMESPACE)", "default") for word in container["args"]]
        # A real pod takes its failure domain from the name of its node.
        return site.start(host, [*ENTRYPOINT, *words, f"--domain=pod-{host}"], variables)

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
