"""Three hosts with default timers, which can get a long log, a new learner and a returning host."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final

from bench.busy_hosts.clients import VALUE, Connect, EtcdClient, ShardraftClient
from bench.harness.launching import LOOPBACK, StartError, free_ports
from bench.harness.rows import Cluster
from bench.systems import etcd
from bench.systems.shardraft import ShardraftServers
from shardraft.tls.authority import Authority
from shardraft_router import ShardraftError, blocking, open_router

ENTRIES: Final = 64_000
START_SECONDS_MAX: Final = 60
SETTLE_SECONDS: Final = 3
CALLERS: Final = 64

_Put = Callable[[bytes, bytes], Awaitable[object]]


def wait_until(condition: Callable[[], object], seconds: float, pause_seconds: float = 0.5) -> bool:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with suppress(OSError):
            if condition():
                return True
        time.sleep(pause_seconds)
    return False


def bring_back(servers: Shardraft | Etcd) -> int:
    """Start the absent host, and return its process id once it listens. Its quota should not delay its imports."""
    servers.start_again(servers.absent)
    address = LOOPBACK, int(servers.endpoints[2].rpartition(":")[2])

    def listens() -> bool:
        with socket.create_connection(address):
            return True

    if not wait_until(listens, START_SECONDS_MAX, 0.01):
        raise StartError(f"{servers.absent} did not start again")
    return servers.pid_of(servers.absent)


async def _put_entries(callers: Sequence[_Put]) -> None:
    async def keep_putting(put: _Put) -> None:
        for number in numbers:
            await put(b"key/%07d" % number, VALUE)

    numbers = iter(range(ENTRIES))
    await asyncio.gather(*map(keep_putting, callers))


class Shardraft(ShardraftServers):
    absent = "host-3"

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._authority = Authority.create(directory / "pki", "busy")
        self._authority.issue("admin", "admin")
        self._certificates = directory / "pki/admin"
        super().__init__(directory, Cluster())
        stack.callback(self.kill_all)
        router = blocking.open_router(self.endpoints, certificates=self._certificates, timeout_seconds=3)
        self._router = stack.enter_context(router)
        self._settle()

    def _start(self, kind: str, number: int, endpoint: str, *options: str) -> None:
        self._authority.issue(f"{kind}-{number}", kind, host=number)
        super()._start(kind, number, endpoint, *options, f"--certificates=pki/{kind}-{number}")

    def _settle(self) -> None:
        self._router.put_many({b"%d" % number: b"" for number in range(100)}, timeout_seconds=START_SECONDS_MAX)
        time.sleep(SETTLE_SECONDS)

    def connector(self) -> Connect:
        return partial(ShardraftClient, self.endpoints, self._certificates)

    async def write_log(self) -> None:
        """Write ``ENTRIES`` entries, and restart the hosts, as an upgrade does, so that they must read them back."""
        connect = partial(open_router, self.endpoints, certificates=self._certificates, timeout_seconds=60)
        async with AsyncExitStack() as routers:  # Concurrent puts of one router would share entries.
            await _put_entries([(await routers.enter_async_context(connect())).put for _ in range(CALLERS)])
        self.stop()
        for name in self.names:
            self.start_again(name)
        await asyncio.to_thread(self._settle)

    async def add_learner(self) -> str:
        endpoint = f"{LOOPBACK}:{free_ports(1)[0]}"
        self._start("learner", 101, endpoint, "--parent", ",".join(self.endpoints))
        return endpoint

    def progress_of(self, endpoint: str) -> float:
        """Return the share of ``ENTRIES`` that a host or learner has applied, or 0 if it does not answer."""
        with suppress(ShardraftError):
            shards = getattr(self._router.status_of(endpoint), "shards", ())
            return sum(int(each.applied_index) for each in shards) / ENTRIES
        return 0


class Etcd(etcd.EtcdServers):
    absent = "etcd-2"

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        super().__init__(directory, Cluster())
        stack.callback(self.kill_all)
        asyncio.run(self._leader())

    async def _leader(self) -> int:
        async with asyncio.timeout(START_SECONDS_MAX):
            while True:
                for number, status in enumerate(await self.statuses()):
                    if status is not None and status.leader == status.member:
                        return number
                await asyncio.sleep(etcd.POLL_SECONDS)

    def connector(self) -> Connect:
        return partial(EtcdClient, self.endpoints[asyncio.run(self._leader())])

    async def write_log(self) -> None:
        client = etcd.EtcdClient(self, await self._leader())
        await _put_entries([client.put] * CALLERS)
        await client.close()

    def progress_of(self, endpoint: str) -> float:
        status = asyncio.run(etcd.status_of(endpoint))
        return status.revision / ENTRIES if status else 0
