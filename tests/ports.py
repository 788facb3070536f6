"""Loopback ports for servers that cannot listen on port 0, because their address must be known before they start.

A port looks free until its server listens, and again during a restart. So each test process reserves whole blocks of
ports, and returns every port only once. The UDP port at the start of a block is its lock, which ends with the process.
"""

import atexit
import socket
from itertools import islice

from shardraft.local.layout import LOOPBACK, port_is_free

BLOCKS = range(10_000, 20_000, 100)
"""The first port of each block. Local clusters and the kernel choose only higher ports."""


def _reserved_ports():
    for first in BLOCKS:
        lock = socket.socket(type=socket.SOCK_DGRAM)
        try:
            lock.bind((LOOPBACK, first))
        except OSError:
            lock.close()
            continue
        atexit.register(lock.close)
        # A local cluster locks its ports in the same way, so no test receives the block's.
        yield from filter(port_is_free, range(first + 1, first + BLOCKS.step))
    raise OSError(f"all ports from {BLOCKS.start} to {BLOCKS.stop - 1} are reserved or in use")


_PORTS = _reserved_ports()


def reserve_port():
    """Return a free port that no other test receives."""
    return next(_PORTS)


def reserve_ports(count):
    """Return a range of ``count`` consecutive free ports that no other test receives."""
    ports = list(islice(_PORTS, count))
    while ports[-1] - ports[0] >= count:
        ports = [*ports[1:], reserve_port()]
    return range(ports[0], ports[0] + count)
