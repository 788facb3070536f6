"""Persists what a host knows about its peers: their latest incarnations, and its last --peer list."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Final

from shardraft.errors import ErrorCode, ProtocolError, StorageError
from shardraft.host.identity.incarnations import KnownIncarnations, Start
from shardraft.platform.durable import replace_file
from shardraft.storage.directory import DataDirectory
from shardraft.types import HostId

_FORMAT_VERSION: Final = 1
_FILE_NAME: Final = "peers.json"
WRITE_WAIT_SECONDS_MAX: Final = 0.25
"""How long the main loop waits for a peer's incarnation to be stored. A longer wait would cost its leaderships."""


class _Write:
    """Replaces a file on a thread, after the ``previous`` write to that file has ended."""

    def __init__(self, path: Path, content: bytes, previous: _Write | None) -> None:
        self._path = path
        self._content: bytes | None = content
        """What to write; None once the write has begun."""
        self._lock = threading.Lock()
        self._error: OSError | None = None
        self._ended = threading.Event()
        self._previous_ended = None if previous is None else previous._ended
        threading.Thread(target=self._run, name="peer-book", daemon=True).start()

    def update(self, content: bytes) -> bool:
        """Write ``content`` instead. Returns False if the write has already begun."""
        with self._lock:
            if self._content is not None:
                self._content = content
            return self._content is not None

    def _run(self) -> None:
        if self._previous_ended is not None:
            self._previous_ended.wait()
        with self._lock:
            content, self._content = self._content, None
        assert content is not None
        try:
            replace_file(self._path, content)
        except OSError as error:
            self._error = error
        self._ended.set()

    def wait(self, seconds: float | None) -> bool:
        """Returns whether the write is durable within ``seconds``. Raises ``StorageError`` if it has failed."""
        has_ended = self._ended.wait(seconds)
        if has_ended and self._error is not None:
            text = f"{self._path} cannot be written ({self._error.strerror}): check the disk"
            raise StorageError(text) from self._error
        return has_ended


class PeerBook:
    """The file ``peers.json`` in the data directory. Writes are rare: mostly when a peer has restarted.

    Raises ``StorageError`` if the file is damaged or has a newer format. ``check_directory`` is called before each
    write, and raises ``StorageError`` to prevent it.
    """

    def __init__(self, data_dir: Path, check_directory: Callable[[], None] = lambda: None) -> None:
        self._check_directory = check_directory
        self._path = data_dir / _FILE_NAME
        self._last_write: _Write | None = None
        self._unstored: dict[HostId, _Write] = {}
        """The writes of the peers' incarnations that were not durable when they were last checked."""
        self.peer_list: dict[HostId, str] | None = None
        """The --peer list of the last start, or None if none is stored."""
        self.fallbacks: dict[HostId, str] = {}
        """The restored addresses that --peer has replaced, until each host has answered (``restored_addresses``)."""
        self.incarnations = KnownIncarnations(self._read())
        self.is_restored = DataDirectory(data_dir).restored.exists()

    def _read(self) -> dict[HostId, Start]:
        if not self._path.exists():
            return {}
        try:
            content = json.loads(self._path.read_text())
            version = content["format"]
            starts = {int(host): Start(int(of[0]), int(of[1])) for host, of in content["starts"].items()}
            if "given" in content:
                self.peer_list = {int(host): str(endpoint) for host, endpoint in content["given"].items()}
            self.fallbacks = {int(host): str(endpoint) for host, endpoint in content.get("fallbacks", {}).items()}
        except (ValueError, KeyError, TypeError, IndexError, AttributeError) as error:
            raise StorageError(
                f"{self._path} is damaged ({error}): restore it from a backup of this directory, or delete it if you "
                "are sure that no other host of the cluster lost its disk since"
            ) from error
        if version != _FORMAT_VERSION:
            raise StorageError(
                f"{self._path} has format {version} and this program knows {_FORMAT_VERSION}: use the newer version"
            )
        return starts

    def check_start(self, host: HostId, start: Start) -> None:
        """Check a peer's incarnation, and persist it if it is new.

        Raises ``ProtocolError`` (STALE_DISK) if the peer's disk is outdated, and ``StorageError`` if the write fails.
        While a slow disk is still writing, raises ``ProtocolError`` (UNAVAILABLE), and the peer connects again.
        """
        seconds = 0.0
        if self.incarnations.check_start(host, start):
            # Wait only behind no other write, so that several peers together cannot stall the main loop.
            if self._last_write is None or self._last_write.wait(0):
                seconds = WRITE_WAIT_SECONDS_MAX
            self._unstored[host] = self._begin_write()
        if host in self._unstored and not self._unstored[host].wait(seconds):
            text = f"the start of host {host} is still being written to a slow disk; try again"
            raise ProtocolError(ErrorCode.UNAVAILABLE, text)
        self._unstored.pop(host, None)

    def fence(self, hosts: Iterable[HostId]) -> None:
        """Permanently reject these hosts. Raises ``StorageError`` if that cannot be persisted."""
        for host in hosts:
            self.incarnations.fence(host)
        self._write()

    def save_peer_list(self, peers: Mapping[HostId, str]) -> None:
        """Persist the --peer list of this start. Raises ``StorageError`` if the write fails."""
        if self.peer_list != peers:
            self.peer_list = dict(peers)
            self._write()

    def add_fallbacks(self, addresses: Mapping[HostId, str]) -> None:
        """Persist more fallback addresses. Raises ``StorageError`` if the write fails."""
        if addresses:
            self.fallbacks.update(addresses)
            self._write()

    def drop_fallback(self, host: HostId) -> None:
        """Forget the fallback address of ``host``. Raises ``StorageError`` if the write fails."""
        del self.fallbacks[host]
        self._write()

    def _write(self) -> None:
        self._begin_write().wait(None)

    def _begin_write(self) -> _Write:
        self._check_directory()
        starts = {str(other): [of.incarnation, of.boot_nonce] for other, of in self.incarnations.sorted_starts()}
        content: dict[str, object] = {"format": _FORMAT_VERSION, "starts": starts}
        if self.peer_list is not None:
            content["given"] = {str(host): endpoint for host, endpoint in self.peer_list.items()}
        if self.fallbacks:
            content["fallbacks"] = {str(host): endpoint for host, endpoint in self.fallbacks.items()}
        encoded = json.dumps(content).encode()
        # Peers restart together, so they share the write that waits.
        if self._last_write is None or not self._last_write.update(encoded):
            self._last_write = _Write(self._path, encoded, self._last_write)
        return self._last_write
