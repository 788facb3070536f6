"""Runs the HTTP gateway as a child process of a host, a learner or ``shardraft dev``.

The parent holds the listening socket, so connections wait instead of failing while the child starts or restarts.
"""

from __future__ import annotations

import errno
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import trio

from shardraft.errors import StorageError
from shardraft.platform.processes import child_environment
from shardraft.reporting import EXIT_REFUSED
from shardraft.server.network.saved_lists import GATEWAY_LISTS
from shardraft.server.options import ServerOptions
from shardraft.server.processes.supervisor import BaseSupervisor, Child, ChildCommand
from shardraft.shards.founding import UPGRADED
from shardraft.storage.identity import has_identity
from shardraft.storage.identity_record import read_record
from shardraft.storage.siblings import process_endpoints
from shardraft.transport.sockets import check_listen_address
from shardraft.types import Endpoint

PORT_WAIT_SECONDS: Final = 5.0
"""How long a starting host waits for the HTTP port, which the gateway of a killed predecessor holds briefly."""
_STOP_SECONDS_MAX: Final = 4.0
_PAUSE_SECONDS: Final = 0.1


def listen_for_http(endpoint: Endpoint) -> socket.socket:
    """Return a socket that listens on ``endpoint``. Raises ``OSError``."""
    family = socket.AF_INET6 if ":" in endpoint.host else socket.AF_INET
    listener = socket.create_server((endpoint.host, endpoint.port), family=family, backlog=socket.SOMAXCONN)
    # A connection inherits this option when it is queued, which may be before the gateway has started.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listener


async def wait_for_port(endpoint: Endpoint) -> socket.socket:
    """Like ``listen_for_http``, but retry for ``PORT_WAIT_SECONDS`` while the port is in use."""
    deadline = trio.current_time() + PORT_WAIT_SECONDS
    while True:
        try:
            return listen_for_http(endpoint)
        except OSError as error:
            if error.errno != errno.EADDRINUSE or trio.current_time() >= deadline:
                raise
        await trio.sleep(_PAUSE_SECONDS)


def check_gateway_options(options: ServerOptions) -> None:
    """Raise ``InvalidArgument`` if the gateway of a host or learner would be unsafe, or would refuse to start."""
    access, has_plain_tunnel = options.http_access, options.http_tunnel and options.takes_plain
    access.check(options.http, has_tls=options.dialing is not None, has_plain_tunnel=has_plain_tunnel)
    access.load_certificate(None)
    if options.http is not None and access.http_tokens is None:
        check_listen_address(options.http.host, insecure=options.may_listen_anywhere)


def gateway_arguments(options: ServerOptions) -> list[str]:
    """Return the command-line arguments for the gateway of a host or learner.

    They include the endpoints of other hosts, so that the gateway can serve while its own host is starting.
    """
    near = options.listen
    if near.is_wildcard:
        near = Endpoint("::1" if ":" in near.host else "127.0.0.1", near.port)
    others = [*(endpoint for host, endpoint in options.peers if host != options.host), *options.join, *options.parents]
    arguments = ["--http", str(options.http), "--near", str(near), "--log-format", options.log_format]
    own_endpoints = process_endpoints(near, options.processes)
    # Only a running part can name the other parts, and the parents may be cut off while the first part is down.
    seeds = [*(own_endpoints if options.parents else [near]), *(others if options.via is None else [options.via.text])]
    arguments += ["--endpoint", ",".join(map(str, seeds))]
    arguments += [f"--processes={options.http_processes}", f"--http-drain={options.http_drain_seconds}"]
    arguments += [f"--sibling={each}" for each in own_endpoints[1:]]
    if options.http_tunnel:
        arguments += ["--http-tunnel", *(f"--http-tunnel-allow={entry}" for entry in options.http_tunnel_allowed)]
        own = dict(options.peers).get(options.host, "")
        arguments += [f"--member={address}" for address in (options.announced, own, *others) if address]
        if options.announced:
            siblings = process_endpoints(Endpoint.of(options.announced), options.processes)[1:]
            arguments += [f"--member={address}" for address in siblings]
    # Restrict the gateway to this host's founding id. Other hosts may reply to it first, and they may have founded a
    # different cluster after their disks were emptied.
    arguments += [f"--founding-id={_stored_founding_id(options.data_dir).hex()}"]
    arguments += options.http_access.arguments()
    if options.dialing is not None:
        arguments += ["--certificates", str(options.http_certificates)]
        arguments += [f"--saved-lists={options.data_dir.resolve() / GATEWAY_LISTS}"]
        arguments += ["--tls", "allow" if options.takes_plain else "require"]
    return arguments + [f"--http-allow-host={name}" for name in (options.address.host, *options.http_allowed_hosts)]


def _stored_founding_id(data_dir: Path) -> bytes:
    try:
        record = read_record(data_dir)
        if record is None:
            return UPGRADED if has_identity(data_dir) else b""
    except (OSError, StorageError):
        return b""  # The host reports the error when it opens the directory.
    return record.founding_id


class GatewayProcess(BaseSupervisor):
    """Runs ``shardraft gateway`` on ``listener``, and restarts it when it exits. ``warn`` receives each failure.

    The port is closed if the gateway cannot start, so that clients do not hang.
    """

    def __init__(
        self, listener: socket.socket, arguments: Sequence[str], warn: Callable[[str], None], drain_seconds: float = 0.0
    ) -> None:
        self._drain_seconds = drain_seconds
        self.endpoint = Endpoint(*listener.getsockname()[:2])
        self.command = (sys.executable, "-m", "shardraft", "gateway", "--socket", str(listener.fileno()), *arguments)
        super().__init__([ChildCommand("the HTTP gateway", self.command)], restart=True, print_line=warn)
        self._listener = listener
        self._task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Supervise the gateway until ``stop`` or cancellation. Calls ``task_status.started`` after the first spawn."""
        self._task_status = task_status
        with self._listener:
            await super().run()
            if not self._stopping:
                self._print_line(f"the HTTP gateway keeps failing, so {self.endpoint} is closed")

    async def stop(self, grace_seconds: float = 0.0) -> bool:
        """Wait until the gateway has drained, closed the port, and answered the requests in flight."""
        self._listener.close()
        return await super().stop(grace_seconds + self._drain_seconds)

    def interrupt(self) -> None:
        """Make a gateway that is stopping exit at once."""
        for child in self.children.values():
            child.send_signal(signal.SIGINT)

    def _should_restart(self, child: Child) -> bool:
        return self.find_failed_child() is None

    async def _run_once(self, child: Child) -> int:
        # The gateway must not inherit the operator's certificates, or report its own state to systemd.
        environment = {**child_environment(), "SHARDRAFT_CERTIFICATES": "", "NOTIFY_SOCKET": ""}
        try:
            async with self._execute(
                child, stdout=subprocess.DEVNULL, inherited=[self._listener.fileno()], environment=environment
            ) as process:
                self._report_start()
                return await self._wait_for_exit(process)
        except OSError as error:
            self._print_line(f"{child.name} cannot be started: {error}")
            self._report_start()
            return EXIT_REFUSED

    def _report_start(self) -> None:
        self._task_status.started()
        self._task_status = trio.TASK_STATUS_IGNORED

    async def _wait_for_exit(self, process: trio.Process) -> int:
        """Return the exit code. After a cancellation, the gateway still answers the requests in flight."""
        try:
            return await process.wait()
        except trio.Cancelled:
            self._listener.close()
            process.terminate()
            deadline = trio.current_time() + self._drain_seconds + _STOP_SECONDS_MAX
            with trio.CancelScope(deadline=deadline, shield=True):
                await process.wait()
            raise
