"""An operator's machine that reaches machines with real systemd over ``ssh``, and follows procedures. Needs root.

WHEELS may name a directory with a wheel of shardraft and those of its dependencies, which saves building a plain one.
If it has a subdirectory venv from ``create_environment``, that saves installing them too.
To try the manual by hand, ``python -m tests.deploy.ssh_site 1 2 3`` boots the empty machines 10.0.0.1 to 10.0.0.3, and
opens a shell on the operator's machine. They are deleted when that shell exits.
"""

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.deploy.containers import ENVIRONMENT, NAMESPACES, Network
from tests.eventually import eventually
from tests.rules import ROOT

PYTHON = "/usr/bin/python3"
HOSTS, MACHINES = (1, 2, 3), (1, 2, 3, 4)
AS_OPERATOR = "export SHARDRAFT_CERTIFICATES=prod/ops\n"
_CHECK = re.compile(r"shardraft (health|hosts|shards|status)\b")
LOGIN, PASSWORD = "admin", "open-sesame"
_SSH_CLIENT = f"""
mkdir -m 700 .ssh
ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519
printf '%s\\n' 'User {LOGIN}' 'StrictHostKeyChecking accept-new' > .ssh/config
"""
# A strict umask shows whether the service can read what a rollout installs.
_SSH_SERVER = f"""
mkdir -p /etc/ssh /etc/pam.d /etc/systemd/system /run/sshd
echo "127.0.0.1 $(uname -n)" >> /etc/hosts
useradd --system sshd
useradd --create-home --shell /bin/bash --password "$(openssl passwd -6 {PASSWORD})" {LOGIN}
printf '%s required pam_unix.so\\n' auth account session > /etc/pam.d/other
printf '%s\\n' 'Defaults use_pty, umask=077, secure_path=/usr/local/bin:/usr/sbin:/usr/bin' \\
    '{LOGIN} ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers
ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/key
printf '%s\\n' 'HostKey /etc/ssh/key' 'AuthorizedKeysFile /etc/operator.pub' 'PermitRootLogin no' \\
    'PasswordAuthentication no' 'Subsystem sftp internal-sftp' > /etc/ssh/sshd_config
systemd-run --quiet --unit test-sshd --service-type notify --property Restart=always /usr/sbin/sshd -D
"""


def write_program(path, text):
    path.write_text(text)
    path.chmod(0o755)


def key_copies(machine):
    """Return the temporary directories of rollouts and installations on a machine."""
    find = "find /tmp /run /etc/shardraft -maxdepth 1 -type d '(' -name 'shardraft-*' -o -name '.partial-*' ')'"
    return machine.attempt(f"{find} 2> /dev/null").stdout.split()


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


@contextmanager
def build():
    """Yield a directory with the wheels, and with an environment that has them installed."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        if given := os.environ.get("WHEELS"):
            shutil.copytree(given, folder / "wheels", symlinks=True)
        else:
            subprocess.run([PYTHON, "-m", "venv", folder / "builder"], check=True)
            command = [folder / "builder/bin/pip", "wheel", "--quiet", "--wheel-dir", folder / "wheels", ROOT]
            subprocess.run(command, check=True, env=os.environ | {"SHARDRAFT_PLAIN": "1"})
        if given and (folder / "wheels/venv").exists():
            (folder / "wheels/venv").rename(folder / "venv")
        else:
            create_environment(folder / "venv", folder / "wheels")
        yield folder


@pytest.fixture(scope="module")
def built():
    with build() as folder:
        yield folder


class Site:
    """The operator's machine, with a checkout in which ``make wheel`` has run, and the machines that it can reach."""

    def __init__(self, network, built):
        self.network, self.operator, self._built = network, network.operator, built
        self.home = self.operator.root / "root"
        shutil.copytree(ROOT / "examples" / "deploy", self.home / "examples" / "deploy")
        shutil.copy(Path(__file__).with_name("load.py"), self.home)
        (wheel,) = built.glob("wheels/shardraft-*.whl")
        (self.home / "dist").mkdir()
        shutil.copy(wheel, self.home / "dist")
        self.version = wheel.name.split("-")[1]
        self.wheel = wheel
        self.operator.run(_SSH_CLIENT)

    def boot(self, number, installation=None):
        """Boot a machine whose /opt/shardraft is missing, or a copy of ``installation``."""
        machine = self.network[number]
        machine.run("umount /opt/shardraft; rmdir /opt/shardraft; mount -t tmpfs -o mode=755 none /usr/local/bin")
        if installation:
            shutil.copytree(installation, machine.root / "opt/shardraft", symlinks=True)
        shutil.copy(self.home / ".ssh/id_ed25519.pub", machine.root / "etc/operator.pub")
        machine.run(_SSH_SERVER)
        # The machines reach no package index.
        shutil.copytree(
            self._built / "wheels", machine.root / "srv/wheels", ignore=shutil.ignore_patterns("shardraft-*")
        )
        (machine.root / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /srv/wheels\n")
        return machine

    def boot_with_wheel(self, *numbers):
        """Boot machines that already have the rollout's environment for the wheel, which saves its slowest step."""
        for number in numbers:
            self.add_environment(self.boot(number), self.wheel)

    def add_environment(self, machine, wheel):
        path = f"opt/shardraft/{self.version}-{hashlib.sha256(wheel.read_bytes()).hexdigest()[:8]}"
        shutil.copytree(self._built / "venv", machine.root / path, symlinks=True, copy_function=os.link)
        relocate(machine.root / path, f"/{path}")

    def with_ssh(self, script, expected=0):
        """Run a script on the operator's machine, and check that it leaves no copy of a key on the others."""
        output = self.operator.run(script, expected)
        assert [path for machine in self.network.machines.values() for path in key_copies(machine)] == []
        return output

    def follow(self, *blocks):
        """Run blocks of the manual on the operator's machine, and return the output. A check may take time to pass."""
        output = ""
        for line in "".join(blocks).replace("\\\n", "").splitlines():
            if "rollout" in line:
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

    def invocations(self, numbers=MACHINES):
        units = {number: f"shardraft-{'host' if number in HOSTS else 'learner'}@*" for number in numbers}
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
        yield Site(network, built)
        for machine in network.machines.values():
            log = machine.attempt("journalctl --output=short-precise").stdout
            print(log)
            assert not re.search("unknown-variable|Unknown key|Unknown section|Failed to parse|Traceback", log)


def open_shell(numbers):
    with build() as wheels, tempfile.TemporaryDirectory() as folder, Network(Path(folder), wheels / "venv") as network:
        machines = Site(network, wheels)
        for number in numbers:
            machines.boot(number)
        print(f"The wheel is in dist/. The login is {LOGIN}, and its password is {PASSWORD}.", flush=True)
        enter = ["nsenter", "--target", str(network.operator.pid), *NAMESPACES]
        return subprocess.call([*enter, "sh", "-c", "cd /root; exec bash"], env=ENVIRONMENT)


if __name__ == "__main__":
    sys.exit(open_shell([int(each) for each in sys.argv[1:]] or HOSTS))
