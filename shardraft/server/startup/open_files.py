"""Divides the limit on open files between a process's files and its sockets.

See docs/troubleshooting/cannot-connect.md, "Open files".
"""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.config import HostConfig
from shardraft.errors import InvalidArgument
from shardraft.platform.files import count_open_files, raise_open_files_limit
from shardraft.server.telemetry import Telemetry
from shardraft.storage.log.segment import BLOCKS_IN_FLIGHT_MAX
from shardraft.storage.log.segments import READ_OPEN_MAX
from shardraft.transport.pools import CANDIDATES_MIN, inbound_sockets_max

_LOG_FILES_MAX: Final = 2 * BLOCKS_IN_FLIGHT_MAX + READ_OPEN_MAX
"""A segment is open once for each block in flight, and stays so until its successor is in use."""
_PERMANENT_FILES_MAX: Final = 28
"""For the event loop, the listeners, the gateway's process, LMDB, and the data directories with their lock."""
_BRIEF_FILES_MAX: Final = 12
"""For what the threads open briefly: snapshots, the spare segment, certificates, directory syncs and name lookups."""
FILES_MAX: Final = _LOG_FILES_MAX + _PERMANENT_FILES_MAX + _BRIEF_FILES_MAX
"""The descriptors that connections never get, in addition to those that are open at the start."""
OUTBOUND_RESERVED: Final = 64
"""The sockets that inbound connections leave for outbound ones, which may also use any other free socket."""
_HEADROOM: Final = 1024
"""Further descriptors for the outbound connections of a large cluster, if the hard limit allows them."""


def fit_open_files(config: HostConfig, hosts: int, telemetry: Telemetry) -> tuple[HostConfig, int]:
    """Raise the limit on open files as needed. Returns the configuration to use, and the limit on all sockets.

    ``hosts`` is the number of peers or parents. If the hard limit is too low for ``config``, this logs a warning and
    lowers the limits on connections. Raises ``InvalidArgument`` if the files do not fit even then.
    """
    limits, refusals_max = config.limits, config.transport.refusals_max
    files = count_open_files() + FILES_MAX
    outbound_min = 2 * hosts  # Each host needs a link, and a connection for a probe or the planner.
    inbound = inbound_sockets_max(limits.connections_max, limits.reserved_connections_max, refusals_max)
    wanted = files + max(outbound_min, OUTBOUND_RESERVED) + inbound
    allowed = raise_open_files_limit(wanted + _HEADROOM)
    if allowed >= wanted:
        return config, allowed - files
    reserved_min = min(limits.reserved_connections_max, max(2, hosts))
    minimum = files + outbound_min + inbound_sockets_max(1, reserved_min, min(refusals_max, CANDIDATES_MIN))
    if allowed < minimum:
        raise InvalidArgument(
            f"the limit on open files is {allowed}, but this process needs at least {minimum}, and {wanted} for all "
            "its connections: raise it with ulimit -n, or with LimitNOFILE under systemd"
        )
    spare = allowed - minimum
    outbound = max(outbound_min, min(OUTBOUND_RESERVED, spare // 8))
    candidates = min(refusals_max, CANDIDATES_MIN + spare // 3)
    reserved = max(reserved_min, min(limits.reserved_connections_max * allowed // wanted, spare // 8))
    general = min(limits.connections_max, allowed - files - outbound - inbound_sockets_max(0, reserved, candidates))
    telemetry.warn("few-open-files", open_files_max=allowed, connections_max=general)
    limits = limits.replace(connections_max=general, reserved_connections_max=reserved)
    transport = attrs.evolve(config.transport, refusals_max=candidates)
    return attrs.evolve(config, limits=limits, transport=transport), allowed - files
