"""Part of ``make test-deploy``: runs ``deploy install`` and its failures on machines with real systemd. Needs root.

INSTALLATION may name a virtual environment of /usr/bin/python3 with shardraft, which saves building one.

``make test-deploy`` runs the procedures of this manual under Debian 12's systemd 252, with the units' sandbox
settings. Each machine is a container of namespaces, with its own address. Rollouts use OpenSSH and sudo, with a
login that is not root. Not run: a real kill for lack of memory (a process is killed with SIGKILL instead), a
reboot of a real machine, other distributions, SELinux, and Docker.
"""

import json
import os
import re
import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from tests.deploy.containers import Network
from tests.deploy.load import COUNTERS
from tests.deploy.manual import fenced_lines
from tests.eventually import eventually
from tests.rules import ROOT

CAUGHT_UP = "is up, and has caught up"
QUICK_PLANNER = "[planner]\nsettle_ms = 1000\nmanual_ms = 1000\n"


@pytest.fixture(scope="module")
def installation():
    with tempfile.TemporaryDirectory() as folder:
        venv = Path(folder, "venv")
        if given := os.environ.get("INSTALLATION"):
            shutil.copytree(given, venv, symlinks=True)
        else:
            subprocess.run(["/usr/bin/python3", "-m", "venv", venv], check=True)
            subprocess.run([venv / "bin/pip", "install", ROOT], check=True, env=os.environ | {"SHARDRAFT_PLAIN": "1"})
        script = venv / "bin" / "shardraft"
        script.write_text("#!/opt/shardraft/bin/python3\n" + script.read_text().partition("\n")[2])
        yield venv


class Site:
    """The operator's machine, with the deployment prod, and the machines of its cluster."""

    def __init__(self, network):
        self.network, self.operator = network, network.operator
        self.prod = self.operator.root / "root" / "prod"
        shutil.copy(Path(__file__).parents[2] / "deploy/load.py", self.prod.parent)

    def ops(self, arguments):
        return self.operator.attempt(f"SHARDRAFT_CERTIFICATES=prod/ops shardraft {arguments}")

    def start_install(self, number, options=""):
        self.network.copy(f"prod/10.0.0.{number}", number)
        return self.network[number].start(f"umask 077; shardraft deploy install 10.0.0.{number} {options}")

    def install(self, *numbers, options="", expected=0):
        """Install the machines at the same time, and return their outputs."""
        shells, outputs = [self.start_install(number, options) for number in numbers], []
        for number, shell in zip(numbers, shells, strict=True):
            outputs.append(shell.communicate()[0])
            print(f"[10.0.0.{number}] $ install {options}\n{outputs[-1]}", end="", flush=True)
        assert [shell.returncode for shell in shells] == [expected] * len(shells)
        return outputs if len(outputs) > 1 else outputs[0]

    def unit_of(self, number):
        manifest = json.loads((self.prod / f"10.0.0.{number}" / "machine.json").read_text())
        return f"shardraft-{manifest['role']}@{manifest['id']}"

    def id_of(self, number):
        return self.unit_of(number).partition("@")[2]

    def invocations(self, *numbers):
        return [self.network[number].unit(self.unit_of(number), "InvocationID") for number in numbers]

    def add_settings(self, number, text):
        """Give a host a configuration file, as an operator would."""
        directory = self.prod / f"10.0.0.{number}"
        (directory / "config.toml").write_text(text)
        with open(directory / f"host-{self.id_of(number)}.env", "a") as file:
            file.write("SHARDRAFT_HOST_CONFIG=/etc/shardraft/config.toml\n")

    def add_variable(self, number, line):
        with open(self.prod / f"10.0.0.{number}" / f"host-{self.id_of(number)}.env", "a") as file:
            file.write(f"SHARDRAFT_HOST_{line}\n")

    def await_health(self):
        eventually(lambda: self.ops("health").returncode == 0, within_seconds=300)

    def lose_disk(self, number):
        unit = self.unit_of(number)
        self.network[number].run(f"systemctl stop {unit}; rm -r /var/lib/shardraft/{self.id_of(number)}")

    @contextmanager
    def checked_load(self):
        """Yield a list that receives the sum of all counters after the block."""
        total = []
        with self.operator.start("exec python3 load.py prod/ops") as load:
            first = load.stdout.readline()
            assert first == "started\n", first + load.communicate()[0]
            yield total
            output, _ = load.communicate()
            assert load.returncode == 0, output
            total.append(int(output))


@pytest.fixture
def site(installation, monkeypatch):
    monkeypatch.setattr("tests.eventually.POLL_SECONDS", 0.5)  # Each poll runs a program.
    with tempfile.TemporaryDirectory() as folder, Network(Path(folder), installation) as network:
        yield Site(network)
        for machine in network.machines.values():
            log = machine.attempt("journalctl --output=short-precise").stdout
            print(log)
            assert not re.search("unknown-variable|Unknown key|Unknown section|Failed to parse|Traceback", log)


def found(site):
    (init,) = fenced_lines("operate/change-cluster.md", "shardraft deploy init prod")
    site.operator.run(f"{init} --archiver 10.0.0.2 --tokens")
    for number in (1, 2, 3):
        site.add_settings(number, QUICK_PLANNER)
    steps = site.install(1, options="--found --dry-run")
    assert "useradd" in steps
    site.network[1].run("! id shardraft && test ! -e /etc/shardraft && test ! -e /var/lib/shardraft")
    assert "awaits its peers" in site.network[1].run("shardraft deploy install 10.0.0.1 --found")
    site.install(2, options="--found")
    site.install(3, options="--found")
    assert all(CAUGHT_UP in output for output in site.install(4, 5))
    site.await_health()
    eventually(lambda: re.search(r"└─ 101 .*\n.*└─ 102 ", site.ops("tree").stdout), within_seconds=120)
    for machine in site.network.machines.values():
        assert not list(machine.root.glob("var/lib/shardraft/*/permit"))
    eventually(lambda: list(site.network[2].root.glob("var/lib/shardraft-archive/*.base")), within_seconds=120)


def check_sandbox(site):
    machine, unit = site.network[1], site.unit_of(1)
    assert machine.unit(unit, "OOMPolicy") == "continue"
    pid = machine.unit(unit, "MainPID")
    assert "NoNewPrivs:\t1" in machine.run(f"grep NoNewPrivs /proc/{pid}/status")
    inside = f"nsenter --target {pid} --mount"
    assert "Read-only file system" in machine.run(f"{inside} touch /etc/shardraft/file /var/lib/file", expected=1)
    assert machine.run(f"touch /tmp/file; {inside} find /root /tmp -type f") == ""
    assert machine.run(f"stat -c %U /proc/{pid}") == "shardraft\n"
    assert machine.run("stat -c '%U:%G %a' /etc/shardraft/host-1/tls.key") == "root:shardraft 640\n"
    assert machine.run("stat -c '%U:%G %a' /var/lib/shardraft/1") == "shardraft:shardraft 700\n"


def kill_one_process(site):
    machine, before = site.network[1], site.invocations(1)

    def processes():
        return dict(re.findall(r"(\d+) .*--process-index=(\d)", machine.attempt("ps -e -ww -o pid,args").stdout))

    (victim, _), (survivor, _) = processes().items()
    machine.run(f"kill -KILL {victim}")
    eventually(lambda: len(now := processes()) == 2 and victim not in now, within_seconds=60)
    assert survivor in processes()
    assert site.invocations(1) == before
    site.await_health()


def renew(site, machines):
    site.operator.run("shardraft deploy update prod --renew all")
    before, log = site.invocations(*machines), "journalctl | grep -c certificates-loaded"
    loaded = int(site.network[1].run(log))
    assert all("systemctl reload" in output for output in site.install(*machines))
    assert site.invocations(*machines) == before
    eventually(lambda: int(site.network[1].attempt(log).stdout) > loaded)


def replace_disk(site, number):
    site.lose_disk(number)
    machine, unit = site.network[number], site.unit_of(number)
    assert "deploy install with --rejoin" in site.install(number, expected=1)
    assert (machine.unit(unit, "ActiveState"), machine.unit(unit, "ExecMainStatus")) == ("failed", "2")
    assert machine.run(f"ls /var/lib/shardraft/{site.id_of(number)}") == ""
    assert CAUGHT_UP in machine.run(f"shardraft deploy install 10.0.0.{number} --rejoin")
    assert not list(machine.root.glob("var/lib/shardraft/**/permit"))
    site.await_health()


def restore(site, hosts, learners):
    """``install`` gives the files that root has restored to the service, and finds what is stranded."""
    assert site.ops("backup monday.backup").returncode == 0
    for number in hosts:
        data = f"/var/lib/shardraft/{site.id_of(number)}"
        site.network[number].run(f"systemctl stop {site.unit_of(number)}; mv {data} {data}.old")
        assert site.network[number].unit(site.unit_of(number), "ActiveState") == "inactive"
    ticket = ""
    for number in hosts:
        site.network.copy("monday.backup", number)
        line = "shardraft restore monday.backup --id $id --processes 2 --data-dir /var/lib/shardraft/$id"
        output = site.network[number].run(
            f"id={site.id_of(number)} ticket={ticket}; {line} ${{ticket:+--ticket $ticket}}"
        )
        ticket = ticket or re.findall(r"--ticket (\w+)", output)[0]
    assert "awaits its peers" in site.install(hosts[0])
    assert "moves that archive aside" in site.install(2, expected=1)
    site.install(*hosts[2:])
    assert "former archive is in /var/lib/shardraft-archive.stranded-1" in site.install(2, options="--rejoin")
    for directory in ("shardraft-archive", "shardraft-archive.stranded-1"):
        assert list(site.network[2].root.glob(f"var/lib/{directory}/*.base"))
    assert "with --rejoin" in site.install(learners[0], expected=1)
    for number in learners:
        output, aside = site.install(number, options="--rejoin"), f"/var/lib/shardraft/{site.id_of(number)}.stranded-1"
        assert f"{CAUGHT_UP}; its former data is in {aside}" in output
        site.network[number].run(f"test -e {aside}/identity")
    site.await_health()


def test_a_cluster_is_founded_enlarged_renewed_repaired_and_restored(site):
    found(site)
    check_sandbox(site)
    hosts, learners = (1, 2, 3, 6), (4, 5)
    with site.checked_load() as total:
        site.operator.run("shardraft deploy update prod --host 10.0.0.6")
        site.add_settings(6, QUICK_PLANNER)
        assert "omit --found" in site.install(6, options="--found", expected=2)
        assert CAUGHT_UP in site.install(6)
        site.operator.run("shardraft deploy update prod --client shop=write:shop/")
        site.operator.run("shardraft put shop/color blue --certificates prod/shop")
        assert "blue" in site.operator.run("shardraft get shop/color --certificates prod/shop")
        site.operator.run("shardraft deploy update prod --processes 2")
        assert all("systemctl restart" in output and CAUGHT_UP in output for output in site.install(*hosts))
        kill_one_process(site)
        renew(site, (*hosts, *learners))
        replace_disk(site, 3)
        replace_disk(site, 5)
    restore(site, hosts, learners)
    with site.checked_load() as restored:
        pass
    assert COUNTERS <= restored[0] - total[0] < total[0]


def downtime(machine, unit):
    """Return the times at which the unit last began to stop, and became active again."""
    return [int(machine.unit(unit, f"Active{edge}TimestampMonotonic")) for edge in ("Exit", "Enter")]


def test_machines_restart_in_turn_and_replaced_disks_found_nothing(site):
    machines = site.network
    site.operator.run("shardraft deploy init prod --host 10.0.0.1,10.0.0.2,10.0.0.3 --processes 2")
    machines.copy("prod/10.0.0.2", 1)
    assert "does not have the address" in machines[1].run("shardraft deploy install 10.0.0.2", expected=1)
    home = "cp -a /opt/shardraft /root/venv; venv/bin/python -m shardraft deploy install 10.0.0.2"
    assert "hides home" in machines[1].run(home, expected=2)
    assert "awaits its peers" in site.install(1, options="--found")
    assert "awaits its peers" in site.install(3)
    site.install(2, options="--found")
    site.await_health()
    assert "give its own directory" in machines[1].run("shardraft deploy install 10.0.0.2", expected=1)
    with site.checked_load():
        assert all("systemctl" not in output and CAUGHT_UP in output for output in site.install(1, 2, 3))
        for number in (1, 2, 3):
            site.add_settings(number, QUICK_PLANNER)
        site.install(1, 2, 3)
        first, second, third = sorted(downtime(machines[number], site.unit_of(number)) for number in (1, 2, 3))
        assert 0 < first[0] < first[1] < second[0] < second[1] < third[0]
        eventually(lambda: re.findall(r" (up|away) ", site.ops("hosts").stdout) == ["up"] * 6, within_seconds=120)
    site.lose_disk(3)
    site.add_settings(2, "")
    before = site.invocations(2)
    assert "add --force" in site.install(2, options="--timeout 3", expected=1)
    assert site.invocations(2) == before
    assert (machines[2].root / "etc/shardraft/config.toml").read_text() == QUICK_PLANNER
    site.install(2, options="--force")
    assert site.invocations(2) != before
    site.lose_disk(1)
    assert "awaits its peers" in site.install(2)
    site.lose_disk(2)
    for output in site.install(1, 2, 3, options="--found", expected=1):
        assert "--found is ignored" in output
        assert "--rejoin" in output


def test_the_sole_founder_of_an_enlarged_cluster_with_dns_names_rejoins(site):
    for machine in (site.operator, *(site.network[number] for number in (1, 2, 3))):
        machine.run("printf '10.0.0.%s m%s.example\\n' 1 1 2 2 3 3 >> /etc/hosts")

    def install(number, options="", expected=0):
        site.network.copy(f"prod/m{number}.example", number)
        return site.network[number].run(f"shardraft deploy install m{number}.example {options}", expected)

    site.operator.run("shardraft deploy init prod --host m1.example")
    assert CAUGHT_UP in install(1, "--found")
    site.operator.run("echo SHARDRAFT_HOST_CONFIG=/etc/shardraft/config.toml >> prod/m1.example/host-1.env")
    (site.prod / "m1.example" / "config.toml").write_text(QUICK_PLANNER)
    assert "add --force" in install(1, expected=1)
    install(1, "--force")
    site.operator.run("shardraft deploy update prod --host m2.example,m3.example")
    install(2)
    install(3)
    with site.checked_load():
        eventually(lambda: site.ops("health --can-stop 1").returncode == 0, within_seconds=300)
        eventually(lambda: site.ops("health").stdout == "healthy\n", within_seconds=300)
        site.network[1].run("systemctl stop shardraft-host@1; rm -r /var/lib/shardraft/1")
        assert CAUGHT_UP in install(1, "--rejoin")
        site.network[1].run("systemctl restart shardraft-host@1")
        site.await_health()


def refuse_options_that_cannot_start(site):
    machine, before = site.network[1], site.invocations(1)
    options = (machine.root / "etc/shardraft/host-1.env").read_text()
    machine.run("groupadd https; mkdir /etc/https; cp /etc/shardraft/gateway/tls.* /etc/https")
    machine.run("chmod 644 /etc/https/tls.crt; chown root:https /etc/https/tls.key; chmod 640 /etc/https/tls.key")
    site.add_variable(1, "HTTPS_CERTIFICATE=/etc/https/tls.crt")
    site.add_variable(1, "HTTPS_KEY=/etc/https/tls.key")
    assert re.search("tls.key.*Nothing was replaced", site.install(1, options="--force", expected=2))
    assert (site.invocations(1), (machine.root / "etc/shardraft/host-1.env").read_text()) == (before, options)
    override = machine.root / "etc/systemd/system/shardraft-host@.service.d/override.conf"
    override.parent.mkdir()
    override.write_text("[Service]\nSupplementaryGroups=https\n")
    assert CAUGHT_UP in site.install(1)


def roll_back_after_a_failed_start(site):
    """The check cannot tell another program's port from the running service's."""
    machine, path = site.network[1], site.prod / "10.0.0.1" / "host-1.env"
    options = path.read_text()
    machine.run("systemd-run --unit other python3 -m http.server --bind 10.0.0.1 8443")
    site.operator.run("shardraft deploy update prod --forget gone")
    site.add_variable(1, "HTTP=10.0.0.1:8443")
    assert "The former options are back, and host 1 runs with them" in site.install(1, expected=1)
    assert (machine.root / "etc/shardraft/host-1.env").read_text() == options
    assert (machine.root / "etc/shardraft/host-1/ca.crl").read_bytes() == (site.prod / "ca/ca.crl").read_bytes()
    path.write_text(options)
    assert "systemctl restart" not in site.install(1)


def expire(site, path):
    """Replace a certificate by one that differs only in its end."""
    old, *chain = x509.load_pem_x509_certificates(path.read_bytes())
    end = datetime.now(UTC) - timedelta(seconds=1)
    builder = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), old.serial_number)
    builder = builder.not_valid_before(old.not_valid_before_utc).not_valid_after(end)
    for extension in old.extensions:
        builder = builder.add_extension(extension.value, extension.critical)
    key = serialization.load_pem_private_key((site.prod / "ca/ca.key").read_bytes(), None)
    certificates = [builder.sign(key, hashes.SHA256()), *chain]
    path.write_bytes(b"".join(each.public_bytes(serialization.Encoding.PEM) for each in certificates))


def renew_expired_certificates(site):
    for number in (1, 2, 3):
        expire(site, site.network[number].root / f"etc/shardraft/host-{number}/tls.crt")
        site.network[number].run(f"systemctl restart {site.unit_of(number)}")
    eventually(lambda: site.ops("health").stdout.count("has expired") >= 3, within_seconds=300)
    site.operator.run("shardraft deploy update prod --renew all")
    assert re.search("host 1 is running, and awaits its peers.*the archiver awaits its peers", site.install(1))
    site.add_variable(1, "LOG_LEVEL=info")
    assert re.search("systemctl restart.*awaits its peers", site.install(1), re.S)
    assert CAUGHT_UP in site.install(2)
    assert CAUGHT_UP in site.install(3)
    assert "the archiver is up" in site.install(1)


def test_failed_installations_and_expired_certificates_leave_a_working_cluster(site):
    site.operator.run("shardraft deploy init prod --host 10.0.0.1,10.0.0.2,10.0.0.3 --archiver 10.0.0.1 --client gone")
    site.network[1].run("systemd-run --unit first python3 -m http.server --bind 10.0.0.1 7400")
    output = site.install(1, options="--found", expected=1)
    assert ("Its permit is unused" in output, "--rejoin" in output) == (True, False)
    site.network[1].run("systemctl stop first")
    assert "the archiver awaits its peers" in site.install(1, options="--found")
    site.install(2, 3, options="--found")
    with site.checked_load():
        refuse_options_that_cannot_start(site)
        roll_back_after_a_failed_start(site)
    renew_expired_certificates(site)
    site.await_health()


def forward_address(site, number):
    """Give the machine a private address, and let the operator's machine forward the public one to it."""
    public, private = f"10.0.0.{number}", f"10.0.0.10{number}"
    site.network[number].run(f"ip address del {public}/24 dev eth0; ip address add {private}/24 dev eth0")
    proxy = f"systemd-socket-activate --listen {public}:7400 /lib/systemd/systemd-socket-proxyd {private}:7400"
    site.operator.run(f"ip address add {public}/24 dev hub; systemd-run {proxy}")


def test_a_forwarded_address_other_directories_and_a_rebuilt_environment_work(site, installation):
    hosts = "--host 10.0.0.1,10.0.0.2,10.0.0.3 --archiver 10.0.0.1"
    site.operator.run(f"shardraft deploy init prod {hosts} --data-dir /srv/data --archive-dir /srv/archive")
    forward_address(site, 3)
    assert "add --force" in site.install(3, options="--found", expected=1)
    site.install(3, options="--found --force")
    site.install(1, 2, options="--found")
    assert all(CAUGHT_UP in output and "systemctl" not in output for output in site.install(1, 2, 3))
    site.network[1].run("test -e /srv/data/1/identity; ls /srv/archive/*.base; test ! -e /var/lib/shardraft")
    with site.checked_load():
        site.operator.run("shardraft deploy update prod --data-dir /srv/other")
        move = re.search("the data stays in /srv/data/2.* run (mkdir .*), and install", site.install(2))[1]
        site.network[2].run(f"systemctl stop shardraft-host@2; {move}")
        assert CAUGHT_UP in site.install(2)
        next(installation.glob("lib/*/site-packages/shardraft-*.dist-info/RECORD")).touch()
        assert re.search(f"maintenance mode.*systemctl restart.*{CAUGHT_UP}", site.install(2), re.S)
    site.await_health()
