"""Restarts the services of a machine, and waits for them."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from shardraft.admin.copies import WAIT_SECONDS_DEFAULT
from shardraft.deploy.installing.observer import Observer
from shardraft.deploy.installing.system import System
from shardraft.deploy.installing.units import ARCHIVE_UNIT, STOP_SECONDS_MAX
from shardraft.deploy.installing.verdicts import State, Verdict, judge_archiver
from shardraft.deploy.installing.waits import Wait, await_safe_stop
from shardraft.errors import Conflict, DeadlineExceeded, ShardraftError

PEERS_SECONDS: Final = 10.0
"""How long peers may take to start, found or reconnect. After that, a service is reported as awaiting them."""
_RESTART_SECONDS_MIN: Final = STOP_SECONDS_MAX + 45.0
"""The time for systemd to stop a unit and to start it again, even with a shorter timeout."""


class Services:
    def __init__(self, system: System, timeout_seconds: float | None, report: Callable[[str], None]) -> None:
        self._system, self._timeout_seconds, self._report = system, timeout_seconds, report

    def _wait(self, goal: str) -> Wait:
        return Wait(goal, self._timeout_seconds, self._report)

    def await_safe_stop(self, observer: Observer, record_mark: Callable[[bool], None], *, owns_mark: bool) -> None:
        def is_harmless() -> bool:
            if harmless := observer.has_only_expired_peers():
                self._report("skip maintenance mode: the cluster is down, because its other certificates have expired")
            return harmless

        try:
            with observer.cluster() as cluster:
                wait, seconds = self._wait("for a safe stop"), self._timeout_seconds or WAIT_SECONDS_DEFAULT
                await_safe_stop(cluster, wait, seconds, record_mark, owns_mark=owns_mark, is_harmless=is_harmless)
        except DeadlineExceeded as error:
            raise Conflict(
                f"{error}. The certificates and revocations are installed, and the service keeps its former options: "
                "run this command again, or add --force to restart it regardless"
            ) from None

    def end_maintenance(self, observer: Observer) -> None:
        with observer.cluster() as cluster:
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
        seconds = max(self._timeout_seconds or WAIT_SECONDS_DEFAULT, _RESTART_SECONDS_MIN)
        wait = Wait(f"for {unit} to start", seconds, lambda _: None)
        while self._system.unit_state(unit).invocation in ("", former.invocation):
            wait.pause("systemd has not started it; see systemctl list-jobs, and check that its volume is mounted")

    def await_start(self, unit: str, name: str, observer: Observer) -> Verdict:
        """Wait for the host or learner with this ``name``."""
        invocation = self._system.unit_state(unit).invocation

        def judge() -> Verdict:
            verdict = observer.judge(is_active=self._system.unit_state(unit).state == "active")
            state = self._system.unit_state(unit)  # The requests may have taken long.
            return verdict if state.is_running and state.invocation == invocation else Verdict(State.STOPPED)

        return self._await_verdict(name, judge)

    def await_archiver(self, observer: Observer) -> Verdict:
        earlier_status = self._system.unit_state(ARCHIVE_UNIT).status

        def judge() -> Verdict:
            state = self._system.unit_state(ARCHIVE_UNIT)
            verdict = judge_archiver(state, earlier_status, "")
            if verdict.state in (State.FAULTY, State.STOPPED):  # Only a failure needs the cluster's state.
                return judge_archiver(state, earlier_status, observer.cluster_problem())
            return verdict

        return self._await_verdict("the archiver", judge)

    def _await_verdict(self, name: str, judge: Callable[[], Verdict]) -> Verdict:
        """Return the first verdict that waiting will not change. ``STARTING`` and ``FAULTY`` mean a timeout."""
        wait, alone_since = self._wait(f"for {name}"), None
        while True:
            try:
                verdict = judge()
            except ShardraftError as error:
                verdict = Verdict(State.STARTING, str(error))
            if verdict.state in (State.UP, State.STRANDED, State.STOPPED):
                return verdict
            if verdict.state is State.AWAITS_PEERS:
                alone_since = alone_since or time.monotonic()
                if verdict.is_certain or time.monotonic() - alone_since >= PEERS_SECONDS:
                    return verdict
            else:
                alone_since = None
            try:
                wait.pause(verdict.reason, verdict.copies, verdict.base_bytes)
            except DeadlineExceeded as error:
                return verdict if verdict.state is State.AWAITS_PEERS else Verdict(verdict.state, str(error))

    def explain_failure(self, unit: str, verdict: Verdict) -> str:
        """Report the end of the unit's log, and return the cause of the failure."""
        for line in self._system.recent_log(unit):
            self._report(f"  log: {line}")
        cause = f"{unit} has stopped" if verdict.state is State.STOPPED else verdict.reason
        return f"{cause}; see the lines above, or journalctl --unit {unit}"
