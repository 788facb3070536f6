"""Part of ``make test-deploy``: rolls out, upgrades, adopts, moves and uninstalls as the manual says. Needs root.

WHEELS may name a directory with a wheel of shardraft and those of its dependencies, which saves building a plain one.
"""

import json
import os
import re
import shutil
import subprocess
import tempfile
import textwrap
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.deploy.containers import Network
from tests.deploy.ssh_stand_ins import SCP, SSH, SUDO, write_program
from tests.eventually import eventually
from tests.rules import ROOT
from tests.upgrade.released import unpack

FIRST_WITH_DEPLOY = "374e0b9f48b87d61c14b64af6ecfbc98f97ffb0e"  # 0.6.0
PYTHON = "/usr/bin/python3"
HOSTS, MACHINES = (1, 2, 3), (1, 2, 3, 4)


def blocks(page, heading=""):
    """Return the indented blocks of commands in a page, from a heading on."""
    text = (ROOT / "docs" / page).read_text().split(f"# {heading}", 1)[1]
    return [textwrap.dedent(block) for block in re.findall(r"(?<=\n\n)(?:    .*\n)+", text)]


def line(page, pattern, heading=""):
    """Return the first command that matches ``pattern``."""
    return next(each for block in blocks(page, heading) for each in block.splitlines() if re.search(pattern, each))


def create_environment(venv, wheels):
    """Install the wheel for use as /opt/shardraft."""
    subprocess.run([PYTHON, "-m", "venv", venv], check=True)
    subprocess.run([venv / "bin/pip", "install", "--quiet", "--no-index", *wheels.glob("*.whl")], check=True)
    script = venv / "bin" / "shardraft"
    script.write_text("#!/opt/shardraft/bin/python3\n" + script.read_text().partition("\n")[2])


@pytest.fixture(scope="module")
def built():
    """A directory with the wheels, and with an environment that has them installed."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        if given := os.environ.get("WHEELS"):
            shutil.copytree(given, folder / "wheels")
        else:
            subprocess.run([PYTHON, "-m", "venv", folder / "builder"], check=True)
            build = [folder / "builder/bin/pip", "wheel", "--quiet", "--wheel-dir", folder / "wheels", ROOT]
            subprocess.run(build, check=True, env=os.environ | {"SHARDRAFT_PLAIN": "1"})
        create_environment(folder / "venv", folder / "wheels")
        yield folder


class Site:
    """The operator's machine, with a checkout in which ``make wheel`` has run, and the machines that it can reach."""

    def __init__(self, network, built, folder):
        self.network, self.operator, self._built = network, network.operator, built
        self.home, self._programs = self.operator.root / "root", folder / "programs"
        shutil.copytree(ROOT / "examples" / "deploy", self.home / "examples" / "deploy")
        shutil.copy(Path(__file__).with_name("load.py"), self.home)
        (wheel,) = built.glob("wheels/shardraft-*.whl")
        (self.home / "dist").mkdir()
        shutil.copy(wheel, self.home / "dist")
        self.version = wheel.name.split("-")[1]
        write_program(self._programs / "ssh", SSH)
        write_program(self._programs / "scp", SCP)
        (self._programs / "addresses").mkdir()

    def boot(self, number, installation=None):
        """Boot a machine whose /opt/shardraft is missing, or a copy of ``installation``."""
        machine = self.network[number]
        machine.run("umount /opt/shardraft; rmdir /opt/shardraft; mount -t tmpfs -o mode=755 none /usr/local/bin")
        if installation:
            shutil.copytree(installation, machine.root / "opt/shardraft", symlinks=True)
        write_program(machine.root / "root/sudo", SUDO)
        machine.run("mv sudo /usr/local/bin/; mkdir -p /etc/systemd/system")
        # The machines reach no package index.
        shutil.copytree(
            self._built / "wheels", machine.root / "srv/wheels", ignore=shutil.ignore_patterns("shardraft-*")
        )
        (machine.root / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /srv/wheels\n")
        self.set_address(machine, f"10.0.0.{number}")
        return machine

    def set_address(self, machine, address):
        for path in (self._programs / "addresses").iterdir():
            if path.read_text() == str(machine.pid):
                path.unlink()
        (self._programs / "addresses" / address).write_text(str(machine.pid))

    def with_ssh(self, script, expected=0):
        """Run a script in the operator's directory and network. Only from outside can ssh enter other containers."""
        command = ["nsenter", "--target", str(self.operator.pid), "--net", "sh", "-ec", script]
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        environment = {"PATH": f"{self._programs}:/usr/bin"}
        result = subprocess.run(command, cwd=self.home, env=environment, text=True, check=False, **pipes)
        print(f"[operator] $ {script}\n{result.stdout}", end="", flush=True)
        assert result.returncode == expected, result.stdout
        for machine in self.network.machines.values():
            assert not list(machine.root.glob("tmp/tmp.*")), "a copy of the machine's keys is left"
        return result.stdout

    def await_success(self, script):
        eventually(lambda: self.operator.attempt(script).returncode == 0, within_seconds=300)

    def await_health(self):
        self.await_success(line("deployment.md", "shardraft health"))

    def invocations(self):
        units = {number: f"shardraft-{'host' if number in HOSTS else 'learner'}@*" for number in MACHINES}
        invocations = [self.network[number].unit(f"'{unit}'", "InvocationID") for number, unit in units.items()]
        assert all(invocations)
        return invocations

    @contextmanager
    def checked_load(self, python="python3", certificates="prod/ops"):
        with self.operator.start(f"exec {python} load.py {certificates}") as load:
            first = load.stdout.readline()
            assert first == "started\n", first + load.communicate()[0]
            yield
            output, _ = load.communicate()
            assert load.returncode == 0, output


@pytest.fixture
def site(built, monkeypatch):
    monkeypatch.setattr("tests.eventually.POLL_SECONDS", 0.5)  # Each poll runs a program.
    with tempfile.TemporaryDirectory() as folder, Network(Path(folder), built / "venv") as network:
        yield Site(network, built, Path(folder))
        for machine in network.machines.values():
            log = machine.attempt("journalctl --output=short-precise").stdout
            print(log)
            assert not re.search("unknown-variable|Unknown key|Unknown section|Failed to parse|Traceback", log)


def init_command():
    """Return the manual's first command, with one learner fewer and an archiver."""
    (printed,) = re.findall(r"^shardraft deploy init .*", (ROOT / "docs/deployment.md").read_text(), re.M)
    return printed.partition(",10.0.0.5")[0] + " --archiver 10.0.0.4 --tokens"


def found(site):
    site.operator.run(init_command())
    rollout = line("deployment.md", "rollout.sh --found")
    for number in (1, 3, 4):
        site.boot(number)
    assert "No route to host" in site.with_ssh(rollout, expected=255)
    assert not (site.network[3].root / "opt/shardraft").exists(), "the loop went on after a failure"
    site.boot(2)
    site.with_ssh(rollout)
    site.await_health()
    before = site.invocations()
    site.with_ssh(line("deployment.md", "rollout.sh dist"))
    assert site.invocations() == before


def move(site):
    check, change, result = blocks("addresses.md", "In a deployment")[:3]
    site.await_success(check)
    site.network[3].run("ip address del 10.0.0.3/24 dev eth0; ip address add 10.0.0.13/24 dev eth0")
    site.set_address(site.network[3], "10.0.0.13")
    describe, rollout = change.splitlines()
    site.operator.run(describe)
    site.with_ssh(rollout)
    site.await_success(result)
    hosts = site.operator.run(result)
    assert "10.0.0.13:7400" in hosts
    assert "10.0.0.3:" not in hosts
    tls = "--cacert prod/ops/ca.crt --cert prod/ops/tls.crt --key prod/ops/tls.key"
    site.await_success(f"curl --fail {tls} https://10.0.0.13:7480/readyz")


def uninstall(machine, data):
    services, deletion, check = blocks("install.md", "Uninstalling")[:3]
    machine.run(services)
    assert list((machine.root / "var/lib/shardraft" / data).iterdir())
    machine.run(deletion)
    assert machine.run(check) == ""
    machine.run("! id shardraft")
    assert "shardraft" not in machine.run("ps -e -ww -o args | grep -v grep")


def test_a_cluster_is_rolled_out_a_founder_moves_and_the_machines_are_uninstalled(site):
    found(site)
    with site.checked_load():
        move(site)
    uninstall(site.network[4], "101")
    uninstall(site.network[3], "3")


def released_environment(built, folder):
    """Return an environment for /opt/shardraft with the first version that had ``shardraft deploy``."""
    venv = shutil.copytree(built / "venv", folder / "venv", symlinks=True)
    assert unpack(folder / "source", FIRST_WITH_DEPLOY) == ""
    (packages,) = venv.glob("lib/*/site-packages")
    for path in packages.glob("shardraft*"):
        shutil.rmtree(path)
    shutil.copytree(folder / "source/shardraft", packages / "shardraft")
    shutil.copytree(folder / "source/router/shardraft_router", packages / "shardraft_router")
    shutil.copytree(folder / "source/schema", packages / "shardraft/schema", dirs_exist_ok=True)
    subprocess.run([PYTHON, "-m", "compileall", "-q", *packages.glob("shardraft*")], check=True)
    return venv


def test_a_deployment_of_an_earlier_version_is_upgraded_under_load(site, built, tmp_path):
    released = released_environment(built, tmp_path)
    shutil.copytree(released, site.operator.root / "opt/released", symlinks=True)
    old = "/opt/released/bin/python3"
    assert "0.6.0" in site.operator.run(f"{old} -m shardraft --version")
    site.operator.run(f"{old} -m {init_command()}")
    for number in MACHINES:
        machine = site.boot(number, released)
        site.network.copy(f"prod/10.0.0.{number}", number)
        machine.run("ln -s /opt/shardraft/bin/shardraft /usr/local/bin/")
        machine.run(f"/usr/local/bin/shardraft deploy install 10.0.0.{number} {'--found' * (number in HOSTS)}")
    site.await_health()
    steps, check = blocks("rollout.md", "An upgrade")[:2]
    *building, update, rollout = steps.splitlines()
    assert building == ["pip install .", "make wheel"]  # The fixture has done both.
    assert "0.6.0" in site.operator.run(check)
    with site.checked_load(python=old):
        site.operator.run(update)
        site.with_ssh(rollout)
        site.await_success(check)
    status = site.operator.run(check)
    assert site.version in status
    assert "0.6.0" not in status
    for number in MACHINES:
        programs = re.findall(r"^(/opt/\S+)", site.network[number].run("ps -e -ww -o args"), re.M)
        assert len(programs) >= (1 if number in HOSTS else 2)  # The learner's machine also has the archiver.
        assert all(program.startswith(f"/opt/shardraft/{site.version}-") for program in programs)


def set_up_by_hand(site, built):
    page = (ROOT / "docs/deployment.md").read_text()
    site.operator.run("\n".join(re.findall(r"^shardraft certificates .*", page, re.M)))
    (site.home / "deploy-pki/ops/endpoints").write_text("10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400")
    package, host, learner = blocks("deployment.md", "systemd")[:3]
    for number in MACHINES:
        machine = site.boot(number, built / "venv")
        site.network.copy("deploy-pki", number)
        site.network.copy("examples", number)
        script = package.partition("\n")[2] + (host if number in HOSTS else learner)
        if number in HOSTS:
            examples = machine.root / "root/examples/deploy"
            text = re.sub(
                r"(host-|machine-|(?:LISTEN|HTTP)=10.0.0.)1", rf"\g<1>{number}", (examples / "host-1.env").read_text()
            )
            (examples / f"host-{number}.env").write_text(text + "SHARDRAFT_HOST_SHARDS=3\n")
            script = re.sub(r"(host[-@])1", rf"\g<1>{number}", script)
        machine.run(f"editor() {{ :; }}\n{script}")
    site.await_success("shardraft health --certificates deploy-pki/ops")
    eventually(lambda: site.network[4].unit("shardraft-learner@101", "ActiveState") == "active", within_seconds=300)


def test_a_cluster_that_was_set_up_by_hand_is_adopted_under_load(site, built):
    set_up_by_hand(site, built)
    describing, installing = blocks("adoption.md")[:2]
    (collect, adopt), (rollout, check) = describing.splitlines(), installing.splitlines()
    with site.checked_load(certificates="deploy-pki/ops"):
        site.with_ssh(collect)
        site.operator.run(adopt)
        before, path = site.invocations(), site.network[1].root / "etc/shardraft/host-1.env"
        original = path.read_text()
        path.write_text(original + "SHARDRAFT_HOST_LEADER_PRIORITY=2\n")
        assert "differs from the file" in site.with_ssh(rollout, expected=1)
        assert site.invocations() == before
        path.write_text(original)
        site.with_ssh(rollout)
        assert not set(site.invocations()) & set(before)
        site.await_success(check)
        # The deployment now manages the cluster.
        before = site.invocations()
        site.operator.run("shardraft deploy update prod --renew all")
        site.with_ssh(rollout)
        assert site.invocations() == before
        site.await_success(check)
    assert site.network[1].run("stat -c %U:%G /etc/shardraft/host-1 /etc/shardraft/gateway") == "root:shardraft\n" * 2
    assert json.loads((site.home / "prod/cluster.json").read_text())["shards"] == 3
