"""Machines that run real systemd, each in its own namespaces, on a private network 10.0.0.0/24. Needs root."""

import os
import shutil
import signal
import subprocess
from contextlib import ExitStack
from pathlib import Path

from tests.eventually import eventually

BOOT = Path(__file__).with_name("boot.sh")
NAMESPACES = ("--mount", "--pid", "--net", "--uts", "--ipc", "--cgroup")
ENVIRONMENT = {"PATH": "/opt/shardraft/bin:/usr/sbin:/usr/bin", "LANG": "C.UTF-8", "HOME": "/root"}


def unified_cgroup():
    """Return the directory of this process's control group in the version 2 hierarchy."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    (own,) = [line[3:] for line in Path("/proc/self/cgroup").read_text().splitlines() if line.startswith("0::")]
    return Path(next(point for _, point, kind, *_ in mounts if kind == "cgroup2") + own)


class Container:
    def __init__(self, root, installation):
        self.root, self._cgroup = root, unified_cgroup() / f"shardraft-{os.getpid()}-{root.name}"
        root.mkdir(mode=0o755, exist_ok=True)
        self._cgroup.mkdir()
        script = 'echo $$ > "$0/cgroup.procs" && exec "$@"'
        command = ["unshare", *NAMESPACES, "--fork", "--kill-child", "sh", BOOT, root, installation]
        self._unshare = subprocess.Popen(["sh", "-c", script, self._cgroup, *command], stdin=subprocess.DEVNULL)

    def await_boot(self):
        children = Path(f"/proc/{self._unshare.pid}/task/{self._unshare.pid}/children")
        eventually(children.read_text, within_seconds=60)
        self.pid = int(children.read_text())
        # Until systemd runs, the namespace may still show the real machine's files.
        eventually(lambda: Path(f"/proc/{self.pid}/comm").read_text() == "systemd\n", within_seconds=60)
        eventually(lambda: self.attempt("systemctl is-system-running").returncode == 0, within_seconds=60)

    def close(self):
        if self._unshare.poll() is None:
            # The kernel ends all other processes of the namespace with its process 1.
            os.kill(getattr(self, "pid", self._unshare.pid), signal.SIGKILL)
        self._unshare.wait()
        eventually(lambda: "populated 0" in (self._cgroup / "cgroup.events").read_text(), within_seconds=60)
        for directory, _, _ in os.walk(self._cgroup, topdown=False):
            os.rmdir(directory)

    def start(self, script):
        """Start a shell script as root in /root. Standard error goes to standard output."""
        command = ["nsenter", "--target", str(self.pid), *NAMESPACES, "sh", "-ec", f"cd /root\n{script}"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.Popen(command, env=ENVIRONMENT, text=True, **pipes)

    def attempt(self, script):
        with self.start(script) as shell:
            output, _ = shell.communicate()
        return subprocess.CompletedProcess(script, shell.returncode, output)

    def run(self, script, expected=0):
        """Run a script, check its exit code, and return its output."""
        result = self.attempt(script)
        print(f"[{self.root.name}] $ {script}\n{result.stdout}", end="", flush=True)
        assert result.returncode == expected, result.stdout
        return result.stdout

    def unit(self, name, field):
        return self.attempt(f"systemctl show --value --property={field} {name}").stdout.strip()


class Network(ExitStack):
    """Boots each machine at its first use. The bridge is in the operator's container, so the real machine has none."""

    def __init__(self, folder, installation):
        super().__init__()
        self._folder, self._installation, self.machines = folder, installation, {}

    def __enter__(self):
        self.operator = self._boot("operator")
        self.operator.run("ip link add hub up type bridge; ip address add 10.0.0.200/24 dev hub")
        return self

    def _boot(self, name):
        container = Container(self._folder / name, self._installation)
        self.callback(container.close)
        container.await_boot()
        container.run("ip link set lo up")
        return container

    def __getitem__(self, number):
        if number not in self.machines:
            machine = self.machines[number] = self._boot(f"10.0.0.{number}")
            pair = ["ip", "link", "add", f"port{number}", "up", "master", "hub", "type", "veth"]
            pair += ["peer", "name", "eth0", "netns", str(machine.pid)]
            subprocess.run(["nsenter", "--target", str(self.operator.pid), "--net", *pair], check=True)
            machine.run(f"ip address add 10.0.0.{number}/24 dev eth0; ip link set eth0 up")
        return self.machines[number]

    def copy(self, path, number):
        """Copy a file or directory from the operator's /root to a machine's. Like scp, this loses the files' times."""
        source, home = self.operator.root / "root" / path, self[number].root / "root"
        if source.is_dir():
            shutil.rmtree(home / source.name, ignore_errors=True)
            shutil.copytree(source, home / source.name, copy_function=shutil.copy)
        else:
            shutil.copy(source, home)
