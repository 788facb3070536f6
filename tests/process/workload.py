"""A write workload to run during faults, and a check that no write was lost or applied twice.

Each writer alternates between putting a new key and updating its own counter with compare-and-set. Afterwards every
replica must have every acknowledged write, with its revision. Each operation uses exactly one revision of its shard, so
the revisions of all shards add up to the number of operations unless an operation was applied twice.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

import attrs
import trio

from shardraft.errors import NotLeader, Unavailable
from shardraft.requests import Consistency, ErrorReply, ReadReply, ReadRequest
from shardraft.types import HostId, Revision, ShardId
from shardraft_router import Router, open_router
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster
from tests.process.wire_client import ask

WRITERS = 16
ACKNOWLEDGED_SECONDS_MAX = 20.0
KEYS_PER_READ = 500


@attrs.frozen(slots=True)
class Written:
    """The last acknowledged write of a key."""

    value: bytes
    revision: Revision


class Workload:
    """Runs the writers in a separate thread with its own event loop."""

    def __init__(self, endpoints: list[str]) -> None:
        self.acknowledged: dict[bytes, Written] = {}
        """The last acknowledged write of each key."""
        self.operations = 0
        """The number of acknowledged operations."""
        self._endpoints = endpoints
        self._progress = threading.Condition()
        self._stopping = False
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Wait until the writers have finished their current step. Raises the error of any writer that failed."""
        self._stopping = True
        self._thread.join()
        if self._failure is not None:
            raise self._failure

    def wait_for_more(self, count: int = 200) -> None:
        """Wait until ``count`` more operations are acknowledged."""
        with self._progress:
            wanted = self.operations + count
            while self.operations < wanted and self._failure is None:
                if not self._progress.wait(ACKNOWLEDGED_SECONDS_MAX):
                    break  # Fail only if progress stops; a busy machine may be slow.
            assert self._failure is None, repr(self._failure)
            assert self.operations >= wanted, f"{self.operations} operations were acknowledged, not {wanted}"

    def _run(self) -> None:
        try:
            trio.run(self._write)
        except BaseException as error:
            with self._progress:
                self._failure = error
                self._progress.notify_all()

    async def _write(self) -> None:
        async with open_router(self._endpoints, timeout_seconds=30.0) as router, trio.open_nursery() as nursery:
            for number in range(WRITERS):
                nursery.start_soon(self._write_keys, router, number)

    async def _write_keys(self, router: Router, number: int) -> None:
        counter, counted, step = b"counter/%d" % number, 0, 0
        while not self._stopping:
            step += 1
            value = b"%d " % step * 20
            await self._put(router, b"key/%d/%d" % (number, step), value, 0)
            # The counter has no other writer, so a conflict means that a write was lost or applied twice.
            counted = await self._put(router, counter, value, counted)

    async def _put(self, router: Router, key: bytes, value: bytes, if_revision: Revision) -> Revision:
        revision = await router.put(key, value, if_revision=if_revision)
        self.acknowledged[key] = Written(value, revision)
        with self._progress:
            self.operations += 1
            self._progress.notify_all()
        return revision


@contextmanager
def workload(cluster: ProcessCluster) -> Iterator[Workload]:
    """Run a workload during the body. On exit, stop it and ``check`` the cluster's data."""
    load = Workload(cluster.voter_endpoints)
    load.start()
    try:
        load.wait_for_more()
        yield load
    finally:
        load.stop()
    check(cluster, load)


def check(cluster: ProcessCluster, load: Workload) -> None:
    """Assert that every replica has every acknowledged write, and that no write was applied twice."""
    view = cluster.wait_until_ready()
    assert sum(shard.revision for shard in view.shards) == load.operations
    for shard, keys in _keys_by_shard(cluster, load).items():
        # Try all hosts, because leadership may move to the preferred leader during the check.
        _check_replica(cluster, load, cluster.hosts, shard, keys, Consistency.LINEARIZABLE)
        for host in cluster.processes:
            _check_replica(cluster, load, (host,), shard, keys, Consistency.STALE)


def _keys_by_shard(cluster: ProcessCluster, load: Workload) -> dict[ShardId, list[tuple[bytes, bytes]]]:
    shard_map = cluster.shard_map()
    found: dict[ShardId, list[tuple[bytes, bytes]]] = {}
    for key in sorted(load.acknowledged):
        shard, routing_key = shard_map.locate(key)
        found.setdefault(shard.shard, []).append((key, routing_key))
    return found


def _check_replica(
    cluster: ProcessCluster,
    load: Workload,
    hosts: tuple[HostId, ...],
    shard: ShardId,
    keys: list[tuple[bytes, bytes]],
    consistency: Consistency,
) -> None:
    start = 0
    while some := keys[start : start + KEYS_PER_READ]:
        request = ReadRequest(1, shard, 1, 10_000, consistency, [routing_key for _, routing_key in some])
        reply = eventually(lambda request=request: _answer(cluster, hosts, request))  # type: ignore[misc]
        assert reply.values
        # A host that loses the CPU during a read ends its reply early, as it does with a slow disk.
        for (key, _), value, revision in zip(some[: len(reply.values)], reply.values, reply.revisions, strict=True):
            found, expected = Written(value or b"", revision), load.acknowledged[key]
            assert found == expected, f"hosts {hosts}, shard {shard}, key {key!r}: {found}, not {expected}"
        start += len(reply.values)


def _answer(cluster: ProcessCluster, hosts: tuple[HostId, ...], request: ReadRequest) -> ReadReply | None:
    """Return the reply of the first of ``hosts`` that serves the read, or None if none does yet."""
    for host in hosts:
        reply = ask(cluster.endpoints[host], request)
        if isinstance(reply, ReadReply):
            return reply
        assert isinstance(reply, ErrorReply), f"host {host}, shard {request.shard}: {reply}"
        # A new replica that has applied every entry may still wait for the proof that it has caught up.
        is_new = isinstance(reply.error, Unavailable) and "has not caught up" in str(reply.error)
        assert is_new or isinstance(reply.error, NotLeader), f"host {host}, shard {request.shard}: {reply}"
    return None


def settled(cluster: ProcessCluster) -> None:
    """Wait until every process has flushed all applied entries."""

    def all_flushed() -> bool:
        replies = [cluster.status(each) for each in cluster.processes]
        return all(
            reply is not None and all(shard.flushed_index == shard.applied_index for shard in reply.shards)
            for reply in replies
        )

    eventually(all_flushed)
