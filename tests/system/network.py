"""The machines of a run: network namespaces on a private switch, or else ports of the loopback interface.

The namespaces have no names and no link to the real network. The kernel removes them when the run ends.
"""

import ctypes
import os
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import contextmanager, nullcontext
from pathlib import Path

from tests.ports import reserve_port

UNSHARE = ["unshare", "--map-root-user", "--net", "--mount", "--pid", "--kill-child", "--mount-proc"]
"""Runs a command as root of new namespaces. Many systems allow that for ordinary users."""

_CLONE_NEWNET, _MS_REMOUNT = 0x40000000, 32
_UNUSED_HARDWARE_ADDRESS = "02:00:00:00:00:99"
_IP = shutil.which("ip") or "/usr/sbin/ip"
_libc = ctypes.CDLL(None, use_errno=True)


def has_namespaces():
    command = [*UNSHARE, sys.executable, "-m", __name__]
    return bool(shutil.which("unshare")) and subprocess.run(command, capture_output=True, check=False).returncode == 0


def _check(result):
    if result:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


def _ip(*commands):
    subprocess.run([_IP, "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True)


@contextmanager
def _restoring_namespace():
    with open("/proc/thread-self/ns/net", "rb") as original:
        try:
            yield
        finally:
            _check(_libc.setns(original.fileno(), _CLONE_NEWNET))


class Loopback:
    """All nodes share the real machine, so links cannot be cut and disks cannot be resized."""

    is_private = False

    def __init__(self, nodes):
        self.endpoints = {node: f"127.0.0.1:{reserve_port()}" for node in nodes}

    def inside(self, node):
        return nullcontext()


class PrivateNetwork:
    """Needs a process that ``UNSHARE`` has started. That process stays at the switch, and reaches every node."""

    is_private = True

    def __init__(self, nodes):
        assert os.getpid() == 1, "this process must have namespaces of its own"
        self._addresses = {node: f"10.77.0.{number}" for number, node in enumerate(nodes, 1)}
        self.endpoints = {node: f"{address}:7400" for node, address in self._addresses.items()}
        self._descriptors = {}
        self._drops = Counter()
        _ip("link add switch type bridge", "addr add 10.77.0.254/24 dev switch", "link set switch up", "link set lo up")
        for node, address in self._addresses.items():
            with _restoring_namespace():
                _check(_libc.unshare(_CLONE_NEWNET))
                self._descriptors[node] = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
            peer = f"peer name eth0 netns /proc/1/fd/{self._descriptors[node]}"
            _ip(f"link add name {node} type veth {peer}", f"link set dev {node} master switch up")
            with self.inside(node):
                _ip("link set lo up", f"addr add {address}/24 dev eth0", "link set eth0 up")

    @contextmanager
    def inside(self, node):
        """Move this thread to ``node``. The processes that it starts there stay there."""
        with _restoring_namespace():
            _check(_libc.setns(self._descriptors[node], _CLONE_NEWNET))
            yield

    def drop(self, directions):
        """Lose all packets in each (source, target) direction. Unlike a rejecting route, this gives no error."""
        self._drops.update(directions)
        self._change_neighbors(directions, f"replace {{}} lladdr {_UNUSED_HARDWARE_ADDRESS} dev eth0 nud permanent")

    def restore(self, directions):
        """Undo one ``drop``. A direction that another fault or a firewall also drops stays cut."""
        self._drops.subtract(directions)
        self._change_neighbors([each for each in directions if not self._drops[each]], "del {} dev eth0")

    def _change_neighbors(self, directions, change):
        for node in {source for source, _ in directions}:
            targets = {self._addresses[target] for source, target in directions if source == node}
            with self.inside(node):
                _ip(*[f"neigh {change.format(target)}" for target in targets])

    def is_connected(self, node, other):
        """Return whether ``node`` has an established connection with ``other``, whichever of them opened it."""
        command = ["ss", "--no-header", "--tcp", "--numeric", "state", "established", "dst", self._addresses[other]]
        with self.inside(node):
            return bool(subprocess.run(command, capture_output=True, check=True).stdout)

    def set_free_space(self, disk, mebibytes):
        """Make the directory ``disk`` a file system of its own, with that much free space."""
        flags, used_bytes = (_MS_REMOUNT, shutil.disk_usage(disk).used) if disk.is_mount() else (0, 0)
        _check(_libc.mount(b"none", bytes(disk), b"tmpfs", flags, b"size=%d" % (used_bytes + (mebibytes << 20))))


def _try_each_operation():
    """Sandboxes that allow namespaces often forbid something that a run does in them."""
    network, link = PrivateNetwork(["first", "second"]), ("first", "second")
    network.drop([link])
    network.is_connected(*link)
    network.restore([link])
    with tempfile.TemporaryDirectory() as disk:
        for mebibytes in (1, 2):
            network.set_free_space(Path(disk), mebibytes)
        _check(_libc.umount(os.fsencode(disk)))


if __name__ == "__main__":
    _try_each_operation()
