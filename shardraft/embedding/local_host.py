"""Runs the host of a local store in the supervisor's child: prepares its certificates and sockets, and serves."""

from __future__ import annotations

import os
import shutil
import socket
import sys
import time
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from shardraft.config import HostConfig
from shardraft.embedding.directory import Directory, inherited_port
from shardraft.embedding.ports import reserve_port
from shardraft.embedding.supervisor import announce
from shardraft.errors import InvalidArgument
from shardraft.platform.durable import rename_file, sync_directory
from shardraft.reporting import CANNOT_LISTEN, EXIT_REFUSED, EXIT_USAGE
from shardraft.server.app import run
from shardraft.server.options import LocalSockets, ServerOptions
from shardraft.server.processes.supervised import stop_with_supervisor
from shardraft.shards.splits import SHARDS_MAX
from shardraft.tls.credentials import Credentials
from shardraft.types import Endpoint

_CERTIFICATES_BEGIN: Final = datetime(1970, 1, 1, tzinfo=UTC)
_CERTIFICATE_DAYS: Final = (datetime(9999, 1, 1, tzinfo=UTC) - _CERTIFICATES_BEGIN).days
"""The certificates are valid whatever the clock shows.

The private keys are stored next to the data that they protect, so a limit would only cause an outage.
"""


def serve(directory: Directory, arguments: list[str]) -> int:
    """Run the host until it stops, and return its exit code. ``arguments`` are those from ``options.command_line``."""
    flags = {name: value for name, _, value in (argument.partition("=") for argument in arguments)}
    try:
        shards, config = _shards(flags.get("--shards", "8")), _config(flags.get("--config"))
        credentials = _credentials(directory.certificates)
    except InvalidArgument as error:
        print(f"error: {error}", file=sys.stderr)
        return EXIT_USAGE
    endpoint = Endpoint.of(flags["--listen"])
    sockets = LocalSockets(_listen_on_socket(directory), _listen_on_port(endpoint))
    if sockets.port is None and sockets.unix is None:
        print(f"error: {CANNOT_LISTEN} on {endpoint}, and cannot create {directory.socket}", file=sys.stderr)
        return EXIT_REFUSED
    if sockets.port is None:
        announce("warning", f'port-unavailable endpoint={endpoint} reason="commands need it"')
    options = ServerOptions(
        data_dir=directory.data,
        host=1,
        listen=endpoint,
        peers=((1, endpoint),),
        shards=shards,
        cluster_token=flags["--cluster"],
        credentials=credentials,
        exit_with_parent=True,
        config=config,
        local=sockets,
    )
    stop_with_supervisor()
    try:
        return run(options)
    finally:
        directory.remove_socket()


def _shards(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= SHARDS_MAX:
        raise InvalidArgument(f"--shards must be a whole number from 1 to {SHARDS_MAX}, not {text}")
    return int(text)


def _config(path: str | None) -> HostConfig:
    if path is None:
        return HostConfig()
    from shardraft.server.startup.config_file import read_config

    try:
        return read_config(Path(path))
    except InvalidArgument as error:
        raise InvalidArgument(f"--config: {error}") from None


def _credentials(folder: Path) -> Credentials:
    """Load the host's certificate, after creating it if it is missing, or renewing it if it is not valid now."""
    if not folder.exists():
        _create_certificates(folder, is_renewal=False)
    credentials = Credentials(folder / "host")
    if not credentials.certificate.begins <= time.time() <= credentials.certificate.ends:
        with suppress(OSError, InvalidArgument):  # Only the port needs valid certificates.
            _create_certificates(folder, is_renewal=True)
        return Credentials(folder / "host")
    return credentials


def _create_certificates(folder: Path, *, is_renewal: bool) -> None:
    from shardraft.tls.authority import Authority  # Slow to import, and only the first start needs it.

    temporary = folder.with_suffix(".tmp")
    shutil.rmtree(temporary, ignore_errors=True)
    temporary.mkdir(mode=0o700)
    begins, days = _CERTIFICATES_BEGIN, _CERTIFICATE_DAYS
    # A renewal keeps the CA's key, so that copies of the former certificates still work when the clock is corrected.
    authority = Authority.create(temporary, "local", days, begins, renews=Authority(folder) if is_renewal else None)
    sync_directory(authority.issue("host", "host", host=1, days=days, begins=begins))
    sync_directory(authority.issue("admin", "admin", days=days, begins=begins))
    sync_directory(temporary)
    if is_renewal:
        former = folder.with_suffix(".old")
        shutil.rmtree(former, ignore_errors=True)
        folder.rename(former)
    rename_file(temporary, folder)


def _listen_on_socket(directory: Directory) -> socket.socket | None:
    """Create the Unix socket, or return None if that is not possible, as on some shared file systems."""
    directory.remove_socket()  # A killed host leaves its socket behind.
    listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        directory.socket.parent.mkdir(mode=0o700, exist_ok=True)
        directory.socket.parent.chmod(0o700)
        listening.bind(os.fspath(directory.socket))
        listening.listen(socket.SOMAXCONN)
    except OSError as error:
        listening.close()
        announce("warning", f'socket-unavailable reason="{error.strerror or error}: programs use the TLS port"')
        return None
    announce("info", "socket-created")
    return listening


def _listen_on_port(endpoint: Endpoint) -> socket.socket | None:
    """Return the socket that the supervisor holds, or else a new one. Returns None if the port cannot be used now."""
    inherited = inherited_port()
    # Duplicate the inherited descriptor, because it must stay open for a new supervisor.
    descriptor = reserve_port(str(endpoint)) if inherited is None else os.dup(inherited)
    return None if descriptor is None else socket.socket(fileno=descriptor)
