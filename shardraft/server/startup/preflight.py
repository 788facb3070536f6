"""The checks that a host or learner makes when it starts. ``deploy install`` also runs them without a start."""

from __future__ import annotations

import errno
import socket

from shardraft.errors import InvalidArgument
from shardraft.reporting import CANNOT_LISTEN
from shardraft.server.network.certificates import check_certificates
from shardraft.server.options import ServerOptions
from shardraft.server.processes.gateway import check_gateway_options
from shardraft.server.processes.options import check_collisions, process_options
from shardraft.server.startup.former_cluster import check_not_stopped
from shardraft.storage.siblings import process_endpoints
from shardraft.tls.credentials import Credentials
from shardraft.transport.sockets import check_listen_address, why_not_connected
from shardraft.types import Endpoint


def check_process(options: ServerOptions) -> Credentials | None:
    """Raise ``InvalidArgument`` if a process cannot run. Returns its gateway's credentials, if it uses any."""
    gateway = check_certificates(options)
    check_listen_address(options.listen.host, insecure=options.may_listen_anywhere)
    check_gateway_options(options)
    return gateway


def checked_processes(machine: ServerOptions) -> list[ServerOptions]:
    """Return the options of each process of ``--processes``. Raises ``InvalidArgument`` if one cannot run."""
    processes = [process_options(machine, index) for index in range(machine.processes)]
    for process in processes:
        check_collisions(machine, process)
        check_process(process)
    return processes


def check_without_start(machine: ServerOptions) -> None:
    """Raise an error if the command would not start. The running service may hold its data and its ports."""
    check_not_stopped(machine.data_dir)
    if machine.processes == 1:
        check_process(machine)
    else:
        checked_processes(machine)
    for endpoint in (*process_endpoints(machine.listen, machine.processes), *filter(None, [machine.http])):
        _check_bindable(endpoint)


def _check_bindable(endpoint: Endpoint) -> None:
    try:
        places = socket.getaddrinfo(endpoint.host, endpoint.port, type=socket.SOCK_STREAM)
    except OSError as error:
        raise InvalidArgument(f"{CANNOT_LISTEN} on {endpoint}: {why_not_connected(error)}") from None
    cause = ""
    for family, kind, _, _, place in places:
        try:
            with socket.socket(family, kind) as trial:
                trial.bind(place)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                cause = why_not_connected(error)
                continue
        return
    raise InvalidArgument(f"{CANNOT_LISTEN} on {endpoint}: {cause}")
