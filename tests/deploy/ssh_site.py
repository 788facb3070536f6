"""An operator's machine that reaches machines with real systemd over ``ssh``, and follows procedures. Needs root.

WHEELS may name a directory with a wheel of shardraft and those of its dependencies, which saves building a plain one.
"""

import hashlib
import os
import re
import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.deploy.containers import Network
from tests.deploy.ssh_stand_ins import SCP, SSH, SUDO, write_program
from tests.eventually import eventually
from tests.rules import ROOT

PYTHON = "/usr/bin/python3"
HOSTS, MACHINES = (1, 2, 3), (1, 2, 3, 4)
AS_OPERATOR = "export SHARDRAFT_CERTIFICATES=prod/ops\n"
_CHECK = re.compile(r"shardraft (health|hosts|shards|status)\b")


def create_environment(venv, wheels):
    """Install the wheel for use as /opt/shardraft."""
    subprocess.run([PYTHON, "-m", "venv", venv], check=True)
    subprocess.run([venv / "bin/pip", "install", "--quiet", "--no-index", *wheels.glob("*.whl")], check=True)
    relocate(venv, "/opt/shardraft")


def relocate(venv, path):
    """Make the programs of an environment work at ``path``. Each gets a new file, since it may be a hard link."""
    for script in (venv / "bin/shardraft", venv / "bin/pip"):
        text = script.read_text().partition("\n")[2]
        script.unlink()
        write_program(script, f"#!{path}/bin/python3\n{text}")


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
        self._environment = f"opt/shardraft/{self.version}-{hashlib.sha256(wheel.read_bytes()).hexdigest()[:8]}"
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

    def boot_with_wheel(self, *numbers):
        """Boot machines that already have the rollout's environment for the wheel, which saves its slowest step."""
        for number in numbers:
            venv = self.boot(number).root / self._environment
            shutil.copytree(self._built / "venv", venv, symlinks=True, copy_function=os.link)
            relocate(venv, f"/{self._environment}")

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
            assert not list(machine.root.glob("tmp/shardraft-*")), "a copy of the machine's keys is left"
        return result.stdout

    def follow(self, *blocks):
        """Run blocks of the manual on the operator's machine, and return the output. A check may take time to pass."""
        output = ""
        for line in "".join(blocks).splitlines():
            if "rollout.sh" in line:
                output += self.with_ssh(line)
            elif _CHECK.match(line):
                output += self.await_success(line)
            else:
                output += self.operator.run(AS_OPERATOR + line)
        return output

    def await_success(self, script, machine=None):
        """Repeat a script until it succeeds, by default on the operator's machine. Returns its output."""
        machine, script, results = machine or self.operator, script if machine else AS_OPERATOR + script, []

        def succeeds():
            results.append(machine.attempt(script))
            return results[-1].returncode == 0

        try:
            eventually(succeeds, within_seconds=300)
        finally:
            print(f"[{machine.root.name}] $ {script}\n{results[-1].stdout}", end="", flush=True)
        return results[-1].stdout

    def await_health(self):
        self.await_success("shardraft health")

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
