"""The interfaces through which the harness drives a system. ``bench.systems`` has the implementations."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Literal, Protocol, runtime_checkable

from bench.harness.rows import Cluster, Kind


class Servers(Protocol):
    """The running processes of one system."""

    @property
    def pids(self) -> list[int]:
        """The ids of all server processes, including this process if the client is a member of the cluster."""

    def check(self) -> None:
        """Raise ``StartError`` if a process has exited."""

    def stop(self) -> None: ...


class Client(Protocol):
    """A client in this process. The harness makes only the calls that are needed by ``System.offers``."""

    async def put(self, key: bytes, value: bytes) -> None:
        """Write one key, and return once the system has acknowledged it with its durability guarantee."""

    async def put_despite_failures(self, key: bytes, value: bytes) -> None:
        """Write one key, retrying until a server acknowledges it."""

    async def put_batch(self, items: Sequence[tuple[bytes, bytes]]) -> None:
        """Write many keys with one call, in the way that suits the system best."""

    async def put_atomic(self, items: Sequence[tuple[bytes, bytes]]) -> None:
        """Write many keys atomically."""

    async def get(self, key: bytes) -> bytes | None:
        """Read one key with the strongest consistency that the system offers."""

    async def stale_get(self, key: bytes) -> bytes | None:
        """Read one key in the cheapest way, which may return a stale value."""

    async def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Read many keys with one call. The harness also uses this to verify writes."""

    async def scan(self, start: bytes, limit: int) -> list[tuple[bytes, bytes]]:
        """Return at most ``limit`` entries in key order, beginning at ``start``."""

    async def scan_all(self) -> list[tuple[bytes, bytes]]:
        """Return all entries, in whichever order is cheapest."""

    async def close(self) -> None: ...


class System(Protocol):
    """The adapter of a system under test."""

    name: str
    offers: frozenset[Kind]
    loop: Literal["trio", "asyncio"]
    is_ordered: bool
    """Whether keys can be scanned in order, as YCSB E requires."""
    promise: str
    """The durability guarantee of an acknowledged write, in a few words. It is printed with every result."""
    promise_in_full: str
    """The durability guarantee in full sentences."""

    def missing(self) -> str | None:
        """Return the reason why the system cannot run on this machine, or None if all its dependencies exist."""

    def version(self) -> str:
        """Return the versions of the server and of the client library."""

    def subject(self, cluster: Cluster) -> str:
        """Describe the cluster for the report, such as its numbers of members and shards."""

    def start(self, directory: Path, cluster: Cluster) -> Servers: ...

    async def connect(self, servers: Servers) -> Client:
        """Wait until the cluster is ready, and return a client. Raises ``StartError`` if a process has exited."""


@runtime_checkable
class Failing(Protocol):
    """Servers whose leader can be killed and restarted."""

    async def kill_leader(self) -> str:
        """Kill the leader with SIGKILL, and return the name of its process."""

    async def restart(self, name: str) -> None:
        """Restart the named process, and wait until the cluster is healthy."""
