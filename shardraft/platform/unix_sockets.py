"""Unix sockets: the limit on their paths, and the account of the peer. Needs a POSIX system."""

from __future__ import annotations

import socket
import struct
import sys
from typing import Any, Final

PATH_BYTES_MAX: Final = 103
"""The longest path of a socket that every system accepts. macOS has the lowest limit."""

_UCRED: Final = struct.Struct("=iII")
"""Linux's ``struct ucred``: pid, uid and gid."""
_XUCRED: Final = struct.Struct("=II68x")
"""macOS's ``struct xucred``: version, uid and groups."""
_SOL_LOCAL: Final = 0
_LOCAL_PEERCRED: Final = 1


def peer_uid(connected: Any) -> int:
    """Return the effective uid that the peer of a Unix socket had when it connected or listened."""
    if sys.platform == "linux":
        return int(_UCRED.unpack(connected.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))[1])
    return int(_XUCRED.unpack(connected.getsockopt(_SOL_LOCAL, _LOCAL_PEERCRED, _XUCRED.size))[1])
