"""The HTTP gateway as a child of a host, a learner or ``shardraft dev``.

The parent holds the listening socket, so callers only wait while the child starts or is started again.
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
from shardraft.shards.founding import UPGRADED
from shardraft.storage.identity import has_identity
from shardraft.storage.identity_record import read_record
from shardraft.types import Endpoint

PORT_WAIT_SECONDS: Final = 5.0
"""The gateway of a host that was killed holds the port for a moment; the next host waits this long for it."""
EARLY_DEATHS_MAX: Final = 5
EARLY_SECONDS: Final = 10.0
"""After so many deaths in a row, each so soon after the start, the port is closed: callers must not hang."""
_STOP_SECONDS_MAX: Final = 4.0
_PAUSE_SECONDS: Final = 0.1


def listen_for_http(endpoint: Endpoint) -> socket.socket:
    """Raises ``OSError``."""
    family = socket.AF_INET6 if ":" in endpoint.host else socket.AF_INET
    return socket.create_server((endpoint.host, endpoint.port), family=family, backlog=socket.SOMAXCONN)


async def wait_for_port(endpoint: Endpoint) -> socket.socket:
    """As ``listen_for_http``, with patience for a port that is about to be given up."""
    deadline = trio.current_time() + PORT_WAIT_SECONDS
    while True:
        try:
            return listen_for_http(endpoint)
        except OSError as error:
            if error.errno != errno.EADDRINUSE or trio.current_time() >= deadline:
                raise
        await trio.sleep(_PAUSE_SECONDS)


def gateway_arguments(options: ServerOptions) -> list[str]:
    """For the gateway of a host or learner. It also knows others, which serve while its own process starts."""
    near = options.listen
    if near.is_everywhere:
        near = Endpoint("::1" if ":" in near.host else "127.0.0.1", near.port)
    others = [*(place for host, place in options.peers if host != options.host), *options.join, *options.parents]
    arguments = ["--http", str(options.http), "--near", str(near), "--log-format", options.log_format]
    arguments += ["--endpoint", ",".join(map(str, [near, *others] if options.via is None else [near, options.via]))]
    if options.http_tunnel:
        arguments += ["--http-tunnel", *(f"--http-tunnel-allow={entry}" for entry in options.http_tunnel_allowed)]
        own = dict(options.peers).get(options.host, "")
        arguments += [f"--member={address}" for address in (options.told, own, *others) if address]
    # The others may answer first, and may have founded another cluster on emptied volumes.
    arguments += [f"--founding-id={_stored_founding_id(options.data_dir).hex()}"]
    if options.dialing is not None:
        arguments += ["--certificates", str(options.http_certificates)]
        arguments += ["--tls", "allow" if options.takes_plain else "require"]
    return arguments + [f"--http-allow-host={name}" for name in (options.place.host, *options.http_allowed_hosts)]


def _stored_founding_id(data_dir: Path) -> bytes:
    try:
        record = read_record(data_dir)
        if record is None:
            return UPGRADED if has_identity(data_dir) else b""
    except (OSError, StorageError):
        return b""  # The host reports the error when it opens the directory.
    return record.founding_id


class GatewayProcess:
    """Keeps ``shardraft gateway`` with ``arguments`` running on ``listener``; ``warn`` hears of each death."""

    def __init__(self, listener: socket.socket, arguments: Sequence[str], warn: Callable[[str], None]) -> None:
        self.endpoint = Endpoint(*listener.getsockname()[:2])
        self.command = [sys.executable, "-m", "shardraft", "gateway", "--socket", str(listener.fileno()), *arguments]
        self._listener = listener
        self._warn = warn
        self._scope = trio.CancelScope()
        self._running = trio.Lock()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Until ``stop``, or until it is cancelled; started once the first child is."""
        async with self._running:
            with self._listener, self._scope:
                child = await self._spawn()
                task_status.started()
                early_deaths = 0
                while True:
                    began = trio.current_time()
                    if child is not None:
                        self._warn(f"the HTTP gateway ended with code {await self._outlive(child)}")
                    early_deaths = early_deaths + 1 if trio.current_time() - began < EARLY_SECONDS else 0
                    if early_deaths >= EARLY_DEATHS_MAX:
                        self._warn(f"the HTTP gateway keeps failing, so {self.endpoint} is closed")
                        return
                    await trio.sleep(_PAUSE_SECONDS)
                    child = await self._spawn()

    async def stop(self) -> None:
        """Close the port, and wait until the requests under way are answered."""
        self._scope.cancel()
        async with self._running:
            self._listener.close()

    async def _spawn(self) -> trio.Process | None:
        try:
            # It stops when its input ends, however the parent went. In its own session Ctrl-C does not reach it.
            return await trio.lowlevel.open_process(
                self.command,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                pass_fds=[self._listener.fileno()],
                start_new_session=True,
                env={**child_environment(), "SHARDRAFT_CERTIFICATES": ""},  # Those are the operator's own.
            )
        except OSError as error:
            self._warn(f"the HTTP gateway cannot be started: {error}")
            return None

    async def _outlive(self, child: trio.Process) -> int:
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
