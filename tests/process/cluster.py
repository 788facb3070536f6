"""A cluster of real processes on loopback, controlled by a test."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from shardraft.admin.view import ClusterView, view_of
from shardraft.local.layout import LOOPBACK
from shardraft.requests import MapReply, MapRequest, ShardStatus, StatusReply, StatusRequest
from shardraft.shards.shard_map import ShardMap
from shardraft.types import Endpoint, HostId, ShardId
from tests.eventually import eventually
from tests.ports import reserve_port
from tests.process.server_process import ServerProcess
from tests.process.wire_client import ask

READY_SECONDS_MAX = 120.0
"""Processes of an earlier version first compile their bytecode, which takes over 30 s beside other tests."""
BEHIND_UNDER_LOAD_MAX = 100
"""The number of entries by which a replica may lag under load and still be considered caught up."""


def free_endpoint() -> Endpoint:
    """Return an unused loopback address that no other test receives."""
    return Endpoint(LOOPBACK, reserve_port())


class ProcessCluster:
    """A cluster of ``hosts`` voter hosts with ids from 1, and optional learners. Nothing runs before ``start``.

    ``learners`` maps each learner's id to the ids of its parents, in order of preference. ``limits`` is the text of the
    configuration file. ``data_dirs`` overrides the data directories, which are in ``directory`` by default.
    """

    def __init__(
        self,
        directory: Path,
        *,
        hosts: int = 3,
        shards: int = 4,
        learners: Mapping[HostId, Sequence[HostId]] | None = None,
        limits: str = "",
        data_dirs: Mapping[HostId, Path] | None = None,
    ) -> None:
        self.directory = directory
        self.shards = shards
        self.hosts = tuple(range(1, hosts + 1))
        self.learners = dict(learners or {})
        self.endpoints = {each: free_endpoint() for each in (*self.hosts, *self.learners)}
        self._config = directory / "limits.toml"
        self._config.write_text(limits)
        directories = {each: directory / str(each) for each in self.endpoints} | dict(data_dirs or {})
        self.processes = {each: self.process(each, directories[each]) for each in self.endpoints}

    def process(self, host: HostId, data_dir: Path) -> ServerProcess:
        """Create an unstarted process for ``host`` on ``data_dir``, without adding it to ``processes``."""
        endpoint = self.endpoints[host]
        if host in self.learners:
            parents = ",".join(str(self.endpoints[parent]) for parent in self.learners[host])
            return ServerProcess(
                "learner", host, endpoint, data_dir, "--config", str(self._config), "--parent", parents
            )
        arguments = ["--config", str(self._config), "--shards", str(self.shards), "--cluster", str(self.directory)]
        for peer in self.hosts:
            arguments += ["--peer", f"{peer}={self.endpoints[peer]}"]
        return ServerProcess("host", host, endpoint, data_dir, *arguments)

    def start(self, *hosts: HostId) -> None:
        """Start the given processes, or all if none is given, without waiting until they are ready."""
        for host in hosts or self.processes:
            self.processes[host].start()

    def wait_until_ready(self, behind_max: int = 0, within_seconds: float = READY_SECONDS_MAX) -> ClusterView:
        """Wait until all processes reply, every shard has a leader, and no replica lags by more than ``behind_max``.

        Under load some replica always lags by a few entries, so pass a nonzero ``behind_max`` then.
        """
        try:
            return eventually(lambda: self._ready_view(behind_max), within_seconds=within_seconds)
        except AssertionError as error:
            error.add_note(repr(self.view()))
            for host, process in self.processes.items():
                error.add_note(f"{host} {'runs' if process.runs else 'has exited'}: {process.events[-8:]}")
            raise

    def _ready_view(self, behind_max: int) -> ClusterView | None:
        replies = self._statuses()
        view = view_of(replies)
        caught_up = (
            len(view.hosts) == len(self.hosts)
            and len(view.learners) == len(self.learners)
            and len(view.shards) >= self.shards  # Splits add shards.
            and view.all_led
            and not any(entries > behind_max for shard in view.shards for _, entries in shard.behind)
            and not any(_is_behind(learner.lag_entries, behind_max) for learner in view.learners)
            # A new learner that has applied every entry serves only after one more sync.
            and not any(reply.readiness.ready is False for reply in replies if reply.host in self.learners)
        )
        return view if caught_up else None

    def view(self) -> ClusterView:
        """Return the cluster view built from the status of all processes that reply."""
        return view_of(self._statuses())

    def _statuses(self) -> list[StatusReply]:
        return [reply for reply in map(self.status, self.processes) if reply is not None]

    def status(self, host: HostId) -> StatusReply | None:
        """Return the status of one process, or None if it does not reply."""
        if not self.processes[host].runs:
            return None
        try:
            reply = ask(self.endpoints[host], StatusRequest(1))
        except (OSError, AssertionError):
            return None
        assert isinstance(reply, StatusReply)
        return reply

    def shard_status(self, host: HostId, shard: ShardId) -> ShardStatus:
        """Return the status of one shard on one process, which must reply."""
        reply = self.status(host)
        assert reply is not None, f"host {host} does not answer"
        return next(status for status in reply.shards if status.shard == shard)

    def leader_of(self, shard: ShardId) -> HostId:
        """Wait until ``shard`` has a leader, and return the leader's host id."""

        def leader() -> HostId:
            return next((each.leader for each in self.view().shards if each.shard == shard), 0)

        return eventually(leader, within_seconds=READY_SECONDS_MAX)

    def busiest_leader(self) -> HostId:
        """The host that leads most shards."""
        leaders = [shard.leader for shard in self.wait_until_ready(BEHIND_UNDER_LOAD_MAX).shards]
        return max(self.hosts, key=leaders.count)

    def shard_map(self) -> ShardMap:
        """Return the shard map of the first running host."""
        running = next(each for each in self.hosts if self.processes[each].runs)
        reply = ask(self.endpoints[running], MapRequest(1))
        assert isinstance(reply, MapReply)
        return reply.shard_map

    @property
    def voter_endpoints(self) -> list[str]:
        return [str(self.endpoints[each]) for each in self.hosts]

    def destroy(self) -> None:
        for process in self.processes.values():
            process.destroy()


def _is_behind(lag_entries: int | None, behind_max: int) -> bool:
    """Returns whether a learner lags by more than ``behind_max``. A lag of None means that it is not replicating."""
    return lag_entries is None or lag_entries > behind_max


@contextmanager
def process_cluster(
    directory: Path,
    *,
    hosts: int = 3,
    shards: int = 4,
    learners: Mapping[HostId, Sequence[HostId]] | None = None,
    limits: str = "",
    data_dirs: Mapping[HostId, Path] | None = None,
) -> Iterator[ProcessCluster]:
    """Start a cluster, wait until it is ready, and kill all its processes on exit."""
    cluster = ProcessCluster(
        directory, hosts=hosts, shards=shards, learners=learners, limits=limits, data_dirs=data_dirs
    )
    try:
        cluster.start()
        cluster.wait_until_ready()
        yield cluster
    finally:
        cluster.destroy()
