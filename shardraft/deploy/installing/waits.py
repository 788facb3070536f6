"""Waits until a machine can be stopped safely.

Maintenance mode serves as a lock between machines that are installed at the same time. Each sets its own mark, and only
then checks that the cluster can also spare all other marked machines. So of two machines that mark themselves
together, at least one sees the other, and withdraws. A mark expires, so a dead installation blocks nobody for long.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from typing import Final

from shardraft.admin.copies import Copy, CopyDeadline, copies_to_hosts, with_copies
from shardraft.admin.health.verdict import check_stop
from shardraft.deploy.manifest import Manifest
from shardraft.errors import Conflict, DeadlineExceeded, ShardraftError
from shardraft.placement.draft import VOTERS
from shardraft.placement.state import state_of
from shardraft.reporting import named
from shardraft.storage.siblings import process_ids
from shardraft.types import Endpoint
from shardraft_router.blocking import Router

POLL_SECONDS: Final = 1.0
"""The mean pause between two checks. Pauses are random, so that two machines do not withdraw together each time."""
REPORT_SECONDS: Final = 10.0
"""The minimum time between two lines of progress."""
AWAY_MARGIN_SECONDS: Final = 60.0
"""How much longer maintenance mode lasts than the wait for the restarted machine."""


class Wait:
    """Paces the attempts of one wait, and reports its progress."""

    def __init__(self, goal: str, timeout_seconds: float | None, report: Callable[[str], None]) -> None:
        self._goal, self._report = goal, report
        self._started = now = time.monotonic()
        self._deadline = CopyDeadline(timeout_seconds, now)
        self._reported = now - REPORT_SECONDS

    def pause(self, obstacle: str, copies: Sequence[Copy] = (), base_bytes: int | None = None) -> None:
        """Pause before the next attempt. Raises ``DeadlineExceeded`` with ``obstacle`` if the time is up."""
        now = time.monotonic()
        self._deadline.observe(copies, now)
        self._deadline.observe_bytes("base", base_bytes, now)
        obstacle = with_copies(obstacle, copies)
        if self._deadline.has_passed(now):
            raise DeadlineExceeded(f"gave up after {now - self._started:,.0f} s of waiting {self._goal}: {obstacle}")
        if now - self._reported >= REPORT_SECONDS:
            self._report(f"waiting {self._goal}: {obstacle}")
            self._reported = now
        time.sleep(random.uniform(0, 2 * POLL_SECONDS))


class Cluster:
    """The cluster, as the machine of ``manifest`` sees it through ``router``."""

    def __init__(self, router: Router, manifest: Manifest) -> None:
        self._router = router
        self._own = set(process_ids(manifest.id, manifest.processes))
        self.copies: Sequence[Copy] = ()
        """The copies to voters that ``why_not_stop`` saw last. A stop may have to wait for them."""

    def is_away(self) -> bool:
        """Returns whether all hosts of the machine are in maintenance mode. Raises ``ShardraftError``."""
        hosts = state_of(self._router.admin.survey()).hosts
        return all(each.away_ms for host, each in hosts.items() if host in self._own)

    def set_away(self, seconds: float) -> None:
        """Start maintenance mode for the machine's hosts, or end it with 0. Raises ``ShardraftError``."""
        if hosts := sorted(self._own.intersection(state_of(self._router.admin.survey()).hosts)):
            self._router.admin.away(hosts, seconds)

    def why_not_stop(self) -> str:
        """Return why the machine cannot be stopped now, or "". Raises ``CannotSpare`` if waiting cannot help."""
        # Read the marks first. A machine clears its mark only after it has caught up, which the view then shows.
        hosts = state_of(self._router.admin.survey()).hosts
        view = self._router.admin.view(learners=False)
        self.copies = copies_to_hosts(view.hosts)
        own = sorted(self._own.intersection(hosts))
        if not own:
            return ""
        # A warning is an obstacle too, because nobody reads it before an installation stops the machine.
        if findings := check_stop(view, own).findings:
            # With enough machines, the planner is about to spread the voters.
            machines = {each.endpoint.rpartition(":")[0] for each in hosts.values()}
            if findings[0].code == "too-few-voters" and len(machines) < VOTERS:
                raise CannotSpare(findings[0].reason)
            return findings[0].reason
        away = [host for host, each in hosts.items() if each.away_ms and host not in own]
        if away and check_stop(view, [*own, *away]).findings:
            return f"another machine is being installed or is in maintenance, with {named('host', away)}"
        return ""


class CannotSpare(Exception):
    """The cluster has too few machines to keep its quorum without this one."""


def local_endpoint(listen: str, manifest: Manifest) -> Endpoint:
    """Return where the machine reaches its own process 0. A NAT device may not forward the advertised address back."""
    try:
        endpoint = Endpoint.of(listen)
    except ValueError:
        return Endpoint(manifest.address, manifest.port)  # The service will report the invalid option.
    loopback = "::1" if ":" in endpoint.host else "127.0.0.1"
    return Endpoint(loopback, endpoint.port) if endpoint.is_wildcard else endpoint


def await_safe_stop(
    cluster: Cluster,
    wait: Wait,
    away_seconds: float,
    record_mark: Callable[[bool], None],
    *,
    owns_mark: bool,
    is_harmless: Callable[[], bool] = lambda: False,
) -> None:
    """Return once the machine is in maintenance mode, and the cluster keeps its quorums without it.

    ``record_mark`` is told before a mark is set, and after it is withdrawn. ``owns_mark`` says whether an existing mark
    stems from an earlier installation. Otherwise it is the operator's, and stays as it is. The wait also ends, without
    a mark, if the cluster cannot spare the machine but a stop ``is_harmless``.
    """

    def withdraw() -> None:
        nonlocal owns_mark
        if owns_mark:
            cluster.set_away(0)
            record_mark(owns_mark := False)

    while True:
        try:
            withdraw()
            obstacle = cluster.why_not_stop()
            if not obstacle and not cluster.is_away():
                record_mark(owns_mark := True)
                cluster.set_away(away_seconds + AWAY_MARGIN_SECONDS)
                obstacle = cluster.why_not_stop()
            if not obstacle:
                return
            withdraw()
        except CannotSpare as error:
            raise Conflict(f"a restart would interrupt the cluster ({error}): add --force to accept that") from None
        except ShardraftError as error:
            obstacle = str(error)
        if is_harmless():
            return
        wait.pause(obstacle, cluster.copies)
