"""Runs the HTTP gateway as a child process of a host, a learner or ``shardraft dev``.

The parent holds the listening socket, so connections wait instead of failing while the child starts or restarts.
"""

from __future__ import annotations

import errno
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import trio

from shardraft.errors import StorageError
from shardraft.platform.processes import child_environment
from shardraft.server.options import ServerOptions
from shardraft.server.saved_lists import GATEWAY_LISTS
from shardraft.shards.founding import UPGRADED
from shardraft.storage.identity import has_identity
from shardraft.storage.identity_record import read_record
from shardraft.storage.siblings import process_endpoints
from shardraft.transport.sockets import check_listen_address
from shardraft.types import Endpoint

PORT_WAIT_SECONDS: Final = 5.0
"""How long a starting host waits for the HTTP port, which the gateway of a killed predecessor holds briefly."""
EARLY_EXITS_MAX: Final = 5
"""After this many consecutive early exits of the gateway, the port is closed so that clients do not hang."""
EARLY_SECONDS: Final = 10.0
"""An exit of the gateway counts as early within this time after its start."""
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
    arguments += ["--endpoint", ",".join(map(str, [near, *others] if options.via is None else [near, options.via]))]
    arguments += [f"--processes={options.http_processes}"]
    arguments += [f"--sibling={each}" for each in process_endpoints(near, options.processes)[1:]]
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


class GatewayProcess:
    """Runs ``shardraft gateway`` on ``listener``, and restarts it when it exits. ``warn`` receives each failure."""

    def __init__(self, listener: socket.socket, arguments: Sequence[str], warn: Callable[[str], None]) -> None:
        self.endpoint = Endpoint(*listener.getsockname()[:2])
        self.command = [sys.executable, "-m", "shardraft", "gateway", "--socket", str(listener.fileno()), *arguments]
        self._listener = listener
        self._warn = warn
        self._scope = trio.CancelScope()
        self._running = trio.Lock()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Supervise the gateway until ``stop`` or cancellation. Calls ``task_status.started`` after the first spawn."""
        async with self._running:
            with self._listener, self._scope:
                child = await self._spawn()
                task_status.started()
                early_exits = 0
                while True:
                    began = trio.current_time()
                    if child is not None:
                        self._warn(f"the HTTP gateway ended with code {await self._wait_for_exit(child)}")
                    early_exits = early_exits + 1 if trio.current_time() - began < EARLY_SECONDS else 0
                    if early_exits >= EARLY_EXITS_MAX:
                        self._warn(f"the HTTP gateway keeps failing, so {self.endpoint} is closed")
                        return
                    await trio.sleep(_PAUSE_SECONDS)
                    child = await self._spawn()

    async def stop(self) -> None:
        """Close the port, and wait until the requests in flight are answered."""
        self._scope.cancel()
        async with self._running:
            self._listener.close()

    async def _spawn(self) -> trio.Process | None:
        try:
            # The child exits when its stdin closes, which happens however the parent ends. It runs in its own POSIX
            # session, so that Ctrl-C in the terminal does not reach it.
            return await trio.lowlevel.open_process(
                self.command,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                pass_fds=[self._listener.fileno()],
                start_new_session=True,
                # The gateway must not inherit the operator's certificates, or report its own state to systemd.
                env={**child_environment(), "SHARDRAFT_CERTIFICATES": "", "NOTIFY_SOCKET": ""},
            )
        except OSError as error:
            self._warn(f"the HTTP gateway cannot be started: {error}")
            return None

    async def _wait_for_exit(self, child: trio.Process) -> int:
        try:
            return await child.wait()
        finally:
            with trio.CancelScope(shield=True):
                if child.returncode is None:
                    self._listener.close()
                    child.terminate()
                    with trio.move_on_after(_STOP_SECONDS_MAX):
                        await child.wait()
                    child.kill()
                    await child.wait()
                assert child.stdin is not None
                await child.stdin.aclose()
