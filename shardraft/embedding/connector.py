"""How the router of a local store reaches its host."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from pathlib import Path

from shardraft.embedding.attachment import Attachment
from shardraft.embedding.directory import Directory
from shardraft.errors import InvalidArgument, ShardraftError
from shardraft.platform.unix_sockets import PATH_BYTES_MAX, peer_uid
from shardraft.tls.credentials import Credentials


class Connector:
    """Implements the router's ``LocalHost``.

    The choice between the socket and the port is made at each attempt, because a restarted host may have failed to
    create its socket.
    """

    def __init__(self, attachment: Attachment) -> None:
        self._attachment = attachment
        self._credentials: Credentials | None = None
        self._certificates: Path | None = None

    def connect(self) -> socket.socket | None:
        directory = self._directory()
        try:
            return self._connect(directory)
        except OSError:
            # Use the port only for a running host that has no socket. Otherwise a copy of the store may have taken the
            # port, and it accepts the same certificates.
            status = directory.read_status()
            is_too_long = len(os.fsencode(directory.socket)) > PATH_BYTES_MAX  # Only where /proc is not mounted.
            if status.state != "running":
                raise OSError("the host is not running") from None
            if status.has_socket and not is_too_long:
                raise
        return None

    def _connect(self, directory: Directory) -> socket.socket:
        connected = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            connected.setblocking(False)
            connected.connect(os.fspath(directory.socket))  # A Unix socket connects or fails at once.
            uid = peer_uid(connected)
            if uid not in (0, os.geteuid(), directory.users_lock.stat().st_uid):
                raise OSError(f"the process at {directory.socket} belongs to another account, uid {uid}")
            self._directory()  # The directory may have been replaced since the first check.
        except BaseException:
            connected.close()
            raise
        return connected

    def credentials(self) -> Credentials:
        certificates = self._directory().certificates  # The path changes when this process attaches again.
        if self._credentials is None or certificates != self._certificates:
            try:
                self._credentials, self._certificates = Credentials(certificates / "admin"), certificates
            except InvalidArgument as error:
                raise OSError(str(error)) from None
        return self._credentials

    def restart_if_stopped(self) -> None:
        with suppress(ShardraftError):  # The store's next periodic check raises it.
            self._attachment.check()

    def count_descriptor_losses(self) -> int:
        return self._attachment.count_losses()

    def _directory(self) -> Directory:
        if reason := self._attachment.why_unusable():
            raise OSError(reason)
        return self._attachment.directory
