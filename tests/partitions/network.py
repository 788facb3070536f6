"""A private network: one namespace per node, and a switch in a namespace of its own.

The namespaces have no names and no link to the machine's network. The kernel removes them when their descriptors are
closed and their processes have ended.
"""

import ctypes
import os
import subprocess
from contextlib import ExitStack, contextmanager

_CLONE_NEWNET = 0x40000000
_UNUSED_HARDWARE_ADDRESS = "02:00:00:00:00:99"
_SWITCH = 254
_libc = ctypes.CDLL(None, use_errno=True)


def address_of(node):
    return f"10.77.0.{node}"


def _check(result):
    if result:
        number = ctypes.get_errno()
        raise OSError(number, f"{os.strerror(number)}: network namespaces need Linux and root")


@contextmanager
def _restoring_namespace():
    with open("/proc/thread-self/ns/net", "rb") as original:
        try:
            yield
        finally:
            _check(_libc.setns(original.fileno(), _CLONE_NEWNET))


class Network:
    def __init__(self, descriptors):
        self._descriptors = descriptors

    @contextmanager
    def inside(self, node=_SWITCH):
        """Move this thread to ``node``. The sockets, threads and processes that it creates there stay there."""
        with _restoring_namespace():
            _check(_libc.setns(self._descriptors[node], _CLONE_NEWNET))
            yield

    def _ip(self, node, *commands):
        with self.inside(node):
            subprocess.run(["ip", "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True)

    def connect(self):
        self._ip(_SWITCH, "link add switch type bridge", f"addr add {address_of(_SWITCH)}/24 dev switch")
        self._ip(_SWITCH, "link set switch up", "link set lo up")
        for node in sorted(self._descriptors.keys() - {_SWITCH}):
            namespace = f"/proc/{os.getpid()}/fd/{self._descriptors[node]}"
            self._ip(_SWITCH, f"link add port{node} type veth peer name eth0 netns {namespace}")
            self._ip(_SWITCH, f"link set port{node} master switch up")
            self._ip(node, "link set lo up", f"addr add {address_of(node)}/24 dev eth0", "link set eth0 up")

    def drop(self, directions):
        """Lose all packets in each (source, target) direction. Unlike a rejecting route, this gives no error."""
        for source, target in directions:
            wrong = f"lladdr {_UNUSED_HARDWARE_ADDRESS} dev eth0 nud permanent"
            self._ip(source, f"neigh replace {address_of(target)} {wrong}")

    def is_connected(self, node, other):
        """Returns whether ``node`` has an established connection with ``other``, whichever of them opened it."""
        with self.inside(node):
            command = ["ss", "--no-header", "--tcp", "--numeric", "state", "established", "dst", address_of(other)]
            return bool(subprocess.run(command, capture_output=True, check=True).stdout)

    def restore(self, directions):
        for source, target in directions:
            self._ip(source, f"neigh del {address_of(target)} dev eth0")


@contextmanager
def private_network(nodes):
    """Create the network, and move this thread to its switch, from where every node is reachable."""
    with ExitStack() as stack:
        descriptors = {}
        for node in (_SWITCH, *nodes):
            with _restoring_namespace():
                _check(_libc.unshare(_CLONE_NEWNET))
                descriptors[node] = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
                stack.callback(os.close, descriptors[node])
        network = Network(descriptors)
        network.connect()
        with network.inside():
            yield network
