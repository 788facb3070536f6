"""Restarts the services of a machine, and waits for them. It reaches the cluster with the machine's certificates."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from shardraft.deploy.manifest import GATEWAY, Manifest
from shardraft.deploy.system import System
from shardraft.deploy.units import ARCHIVE_UNIT
from shardraft.deploy.waits import Cluster, Wait, await_safe_stop
from shardraft.errors import Conflict, DeadlineExceeded, ShardraftError
from shardraft.requests.admin import named
from shardraft.server.permits import FOUND, JOIN, is_member, read_permit
from shardraft.storage.siblings import sibling_directories
from shardraft.types import Endpoint
from shardraft.wire.hello import Purpose
from shardraft_router.blocking import open_router

REQUEST_SECONDS: Final = 5.0
PEERS_SECONDS: Final = 10.0
"""How long a founding or an election may take. After that, a running host is reported as awaiting its peers."""
ARCHIVER_SECONDS: Final = 3.0
"""How long the archiver must run to count as up. It does not notify systemd."""
_RESTART_SECONDS_MIN: Final = 60.0
"""The time for systemd to stop a unit and to start it again, even with a shorter timeout."""


class Services:
    def __init__(
        self, manifest: Manifest, local: Endpoint, system: System, timeout_seconds: float, report: Callable[[str], None]
    ) -> None:
        self._manifest, self._system, self._timeout_seconds, self._report = manifest, system, timeout_seconds, report
        self._local = local

    @contextmanager
    def _cluster(self) -> Iterator[Cluster]:
        manifest = self._manifest
        # A host's certificate may read statuses and set maintenance mode. A learner's may do neither.
        certificates = self._system.config_dir / (manifest.name if manifest.role == "host" else GATEWAY)
        endpoints = list(dict.fromkeys([*manifest.endpoints, str(self._local)]))
        with open_router(endpoints, certificates=certificates, timeout_seconds=REQUEST_SECONDS) as router:
            router._find()[0].purpose = Purpose.COMMAND  # Hosts reserve connections for commands.
            yield Cluster(router, manifest, self._local)

    def _wait(self, goal: str) -> Wait:
        return Wait(goal, self._timeout_seconds, self._report)

    def has_data(self, data_dir: Path) -> bool:
        """Returns whether a process of the machine belongs to the cluster. Otherwise a stop cannot affect a quorum."""
        return any(map(is_member, [data_dir, *sibling_directories(data_dir, self._manifest.id).values()]))

    def await_safe_stop(self, record_mark: Callable[[bool], None], *, owns_mark: bool) -> None:
        try:
            with self._cluster() as cluster:
                wait = self._wait("for a safe stop")
                await_safe_stop(cluster, wait, self._timeout_seconds, record_mark, owns_mark=owns_mark)
        except DeadlineExceeded as error:
            raise Conflict(
                f"{error}. The files are installed, and the service still runs with its former settings: "
                "run this command again, or add --force to restart it regardless"
            ) from None

    def end_maintenance(self) -> None:
        with self._cluster() as cluster:
            wait = self._wait("to end maintenance mode")
            while True:
                try:
                    return cluster.set_away(0)
                except ShardraftError as error:
                    wait.pause(str(error))

    def restart(self, unit: str) -> None:
        """Start or restart ``unit``, and return once its former process has stopped.

        systemd completes the job even if this command is killed, and does not wait for the unit to become active.
        """
        former = self._system.unit_state(unit)
        if former.has_failed:
            self._system.run("systemctl", "reset-failed", unit)  # Otherwise the limit on starts may refuse this one.
        self._system.run("systemctl", "restart", "--no-block", unit)
        wait = Wait(f"for {unit} to start", max(self._timeout_seconds, _RESTART_SECONDS_MIN), lambda _: None)
        while self._system.unit_state(unit).invocation in ("", former.invocation):
            wait.pause("systemd has not started it; see systemctl list-jobs, and check that its volume is mounted")

    def await_start(self, unit: str, data_dir: Path, *, needs_leaders: bool) -> str:
        """Wait until the host or learner has caught up, and return a sentence about it.

        A host may also just await its peers, as after a founding or a restore, unless it ``needs_leaders``.
        """
        name = f"{self._manifest.role} {self._manifest.id}"
        wait, invocation = self._wait(f"for {name}"), self._system.unit_state(unit).invocation
        alone_since = None
        with self._cluster() as cluster:
            while True:
                self._check_running(unit, invocation, "" if is_member(data_dir) else _rejoin_advice(data_dir))
                obstacle, patience_seconds = self._find_obstacle(cluster, unit, data_dir)
                if not obstacle:
                    return f"{name} is up, and has caught up"
                if patience_seconds is not None and not needs_leaders:
                    alone_since = alone_since or time.monotonic()
                    if time.monotonic() - alone_since >= patience_seconds:
                        return f"{name} is running, and awaits its peers: {obstacle}"
                else:
                    alone_since = None
                try:
                    wait.pause(obstacle)
                except DeadlineExceeded as error:
                    self._report_log(unit)
                    raise Conflict(f"{error}. The service keeps running; see journalctl --unit {unit}") from None

    def _check_running(self, unit: str, invocation: str, advice: str = "") -> None:
        state = self._system.unit_state(unit)
        if not state.is_running or state.invocation != invocation:
            self._report_log(unit)
            raise Conflict(f"{unit} has stopped; see the lines above, or journalctl --unit {unit}{advice}")

    def _report_log(self, unit: str) -> None:
        for line in self._system.recent_log(unit):
            self._report(f"  log: {line}")

    def _find_obstacle(self, cluster: Cluster, unit: str, data_dir: Path) -> tuple[str, float | None]:
        """Return why the machine is not up yet, or "". If only its peers can help, also return how long to wait."""
        manifest, own = self._manifest, self._local
        if manifest.is_founder and read_permit(data_dir) in (FOUND, JOIN) and not isinstance(cluster.status(own), str):
            peers = [each for each in manifest.endpoints if each != str(Endpoint(manifest.address, manifest.port))]
            silent = [status for status in map(cluster.status, peers) if isinstance(status, str)]
            causes = f" (not reached: {'; '.join(silent)})" if silent else ""
            advice = (
                f"install all {manifest.founders} original machines, at least {manifest.founders // 2 + 1} of them "
                f"with --found{causes}"
            )
            return advice, 0 if peers and len(silent) == len(peers) else PEERS_SECONDS
        if obstacle := cluster.why_not_ready():
            statuses = map(cluster.status, manifest.endpoints)
            is_new = not (manifest.is_founder or is_member(data_dir))
            is_alone = is_new and all(isinstance(each, str) for each in statuses)
            return (f"{obstacle}, and no host answers: install the hosts first" if is_alone else obstacle), None
        if self._system.unit_state(unit).state != "active":
            return "it has not told systemd that it is up", None
        behind, leaderless = cluster.shards_behind() if manifest.role == "host" else ([], [])
        if behind:
            return f"it is catching up on {named('shard', behind)}", None
        return (f"there is no leader of {named('shard', leaderless)}" if leaderless else ""), PEERS_SECONDS

    def await_archiver(self) -> None:
        invocation = self._system.unit_state(ARCHIVE_UNIT).invocation
        time.sleep(ARCHIVER_SECONDS)
        # The archiver exits while the cluster is not founded, and systemd restarts it. Only invalid options are final.
        if self._system.unit_state(ARCHIVE_UNIT).state == "failed":
            self._check_running(ARCHIVE_UNIT, invocation)


def _rejoin_advice(data_dir: Path) -> str:
    return (
        f". {data_dir} has no data. If this machine has run before, check that its volume is mounted. "
        "If its data is lost, run this command again with --rejoin"
    )
