"""Runs the processes of a command with ``--processes`` as one service: one log, one readiness and one exit code.

Children are started with exec, so ``ps`` shows which is which. Each must stop when its standard input ends.
"""

from __future__ import annotations

import signal
import subprocess
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Final

import trio

from shardraft.platform.processes import child_environment
from shardraft.reporting import EXIT_REFUSED, EXIT_USAGE
from shardraft.server.processes.supervisor import EARLY_EXITS_MAX, BaseSupervisor, Child, ChildCommand
from shardraft.server.startup.systemd import TO_SUPERVISOR, notify
from shardraft.server.telemetry import Telemetry

GRACE_SECONDS: Final = 5.0
"""The time that a child has to exit after its own limit for a graceful stop, before it is killed."""


class Service(BaseSupervisor):
    """Supervises ``commands`` until a stop signal arrives. Run it with ``trio.run(service.serve)``.

    Children inherit standard error and the ``inherited`` descriptors, under the same numbers. ``environment`` overrides
    variables for them. A child reports that it is ready with ``systemd.notify``.
    """

    def __init__(
        self,
        commands: Sequence[ChildCommand],
        telemetry: Telemetry,
        *,
        inherited: Sequence[int] = (),
        environment: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(commands, restart=True, print_line=lambda text: telemetry.warn("process-ended", reason=text))
        self._telemetry = telemetry
        self._inherited = inherited
        self._environment = {**child_environment(), **(environment or {}), "NOTIFY_SOCKET": TO_SUPERVISOR}
        self._ready: set[Child] = set()
        self._restarted: set[Child] = set()
        self._finished = trio.Event()
        self._exit_code = 0

    async def serve(self) -> int:
        """Run all children, and return the exit code: 0 if all of them stopped gracefully."""
        with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.run)
                nursery.start_soon(self._forward_signals, signals)
                await self._finished.wait()
                notify("STOPPING=1", self._telemetry)
                if not await self.stop(GRACE_SECONDS):
                    self._finish(EXIT_REFUSED)
                nursery.cancel_scope.cancel()
        return self._exit_code

    def _finish(self, exit_code: int) -> None:
        self._exit_code = self._exit_code or exit_code
        self._stopping = True
        self._finished.set()

    async def _forward_signals(self, signals: AsyncIterator[int]) -> None:
        async for number in signals:
            if number == signal.SIGHUP:
                # SIGHUP would kill a child that has no handler yet. That child reads its certificates later anyway.
                for child in self._ready:
                    child.send_signal(signal.SIGHUP)
            elif self._stopping:
                self._repeat_stop(signal.Signals(number))
            else:
                self._finish(0)

    def _repeat_stop(self, number: signal.Signals) -> None:
        """Pass on a stop signal that arrives during the stop."""
        for child in self.children.values():
            child.send_signal(number)

    async def _run_once(self, child: Child) -> int:
        try:
            code = await self._run_process(child)
        except OSError as error:
            self._print_line(f"{child.name} cannot be started: {error}")
            code = EXIT_REFUSED
        if self._stopping:
            # SIGTERM kills a child that is still importing its modules, which is not a failure.
            self._finish(0 if code == -signal.SIGTERM else code if code >= 0 else EXIT_REFUSED)
        elif code == EXIT_USAGE and child not in self._restarted:
            self._finish(EXIT_USAGE)
        elif all(each.early_exits >= EARLY_EXITS_MAX for each in self.children.values()) and self._is_idle():
            self._print_line("every process keeps failing, so the service stops")
            self._finish(EXIT_REFUSED)
        self._restarted.add(child)
        return code

    def _is_idle(self) -> bool:
        return not any(child.runs for child in self.children.values())

    async def _run_process(self, child: Child) -> int:
        async with self._execute(
            child, stdout=subprocess.PIPE, inherited=self._inherited, environment=self._environment
        ) as process:
            assert process.stdout is not None
            try:
                await self._read_notifications(child, process.stdout)
                return await process.wait()
            finally:
                self._ready.discard(child)

    async def _read_notifications(self, child: Child, output: trio.abc.ReceiveStream) -> None:
        rest = b""
        async for data in output:
            *states, rest = (rest + data).split(b"\n")
            for state in states:
                if state == b"READY=1":
                    self._mark_ready(child)
                elif state.startswith(b"EXTEND_TIMEOUT_USEC="):
                    notify(state.decode(), self._telemetry)

    def _mark_ready(self, child: Child) -> None:
        self._ready.add(child)
        if len(self._ready) == len(self.children) and not self._stopping:
            self._telemetry.log("all-processes-ready", processes=len(self.children))
            notify("READY=1", self._telemetry)
