"""The supervisor of ``host --processes`` and ``learner --processes``, which also runs the machine's gateway."""

from __future__ import annotations

import errno
import signal
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from shardraft.errors import InvalidArgument, StorageError
from shardraft.platform.processes import machine_memory_bytes
from shardraft.reporting import CANNOT_LISTEN, EXIT_REFUSED, EXIT_USAGE
from shardraft.server.app import EXIT_FAILED, PortRefused, first_error, open_gateway
from shardraft.server.options import ServerOptions
from shardraft.server.processes.gateway import GatewayProcess, wait_for_port
from shardraft.server.processes.options import has_sibling_with_data
from shardraft.server.processes.service import Service
from shardraft.server.processes.supervisor import Child, ChildCommand
from shardraft.server.startup.permits import apply_permit
from shardraft.server.startup.preflight import checked_processes
from shardraft.server.telemetry import Telemetry, log_to_stderr
from shardraft.storage.directory import DataDirectory
from shardraft.storage.identity import read_identity_file

PROCESS_MEMORY_BYTES: Final = 1 << 30
"""The memory to plan for each process with the default settings."""


class HostService(Service):
    """Runs ``processes``. Each receives the command's own ``arguments``, and derives its options from its index."""

    def __init__(self, processes: Sequence[ServerOptions], arguments: Sequence[str], telemetry: Telemetry) -> None:
        self._processes, self._first = processes, processes[0]
        program = (sys.executable, "-m", "shardraft", self._first.role, "--exit-with-parent")
        commands = [
            ChildCommand(f"{each.role} {each.host}", (*program, f"--process-index={each.process_index}", *arguments))
            for each in processes
        ]
        super().__init__(commands, telemetry)
        self._cluster_id = b""
        self._gateway: GatewayProcess | None = None
        self._gateway_scope = trio.CancelScope()

    async def serve(self) -> int:
        for process in self._processes:
            await _check_port(process)
        # A sibling would create its parent directory readable for all users. The processes report any failure.
        with suppress(OSError):
            self._first.data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        async with trio.open_nursery() as nursery:
            if self._first.http is not None:
                await nursery.start(self._run_gateway)
            exit_code = await super().serve()
            nursery.cancel_scope.cancel()
        return exit_code

    async def _run_gateway(self, task_status: trio.TaskStatus[None]) -> None:
        """Run the gateway here, and not in process 0, so that probes and metrics survive a crash of that process."""
        self._gateway = await open_gateway(self._first, self._telemetry)
        task_status.started()
        while True:
            with trio.CancelScope() as self._gateway_scope:
                await self._gateway.run()
                return
            self._gateway = await open_gateway(self._first, self._telemetry)

    async def stop(self, grace_seconds: float = 0.0) -> bool:
        if self._gateway is not None and self._first.http_drain_seconds:
            await self._gateway.stop()  # The processes serve the gateway while it drains.
        return await super().stop(grace_seconds)

    def _repeat_stop(self, number: signal.Signals) -> None:
        if self._gateway is not None and self._first.http_drain_seconds:
            self._gateway.interrupt()
        super()._repeat_stop(number)

    async def _run_once(self, child: Child) -> int:
        code = await super()._run_once(child)
        first = self._first
        # New siblings wait for process 0, so they would keep a service running that serves nothing.
        if code == EXIT_FAILED and child.name == f"host {first.host}" and not has_sibling_with_data(first):
            self._finish(code)
        return code

    def _mark_ready(self, child: Child) -> None:
        # A host that rejoins a restored cluster changes its cluster id, and the gateway may be bound to the former one.
        with suppress(StorageError):
            if identity := read_identity_file(DataDirectory(self._first.data_dir).identity):
                if self._cluster_id not in (b"", identity.cluster_id):
                    self._gateway_scope.cancel()
                self._cluster_id = identity.cluster_id
        super()._mark_ready(child)


async def _check_port(process: ServerOptions) -> None:
    """Raise ``PortRefused`` if the port stays in use. The children of a killed supervisor hold theirs briefly."""
    try:
        (await wait_for_port(process.listen)).close()
    except OSError as error:
        if error.errno == errno.EADDRINUSE:  # Any other error affects all processes, which report it.
            raise PortRefused(
                f"{CANNOT_LISTEN} on {process.listen} for {process.role} {process.host}: stop the program that uses "
                f"this port, or give --listen the first of {process.processes} free ports"
            ) from error


def log_budgets(machine: ServerOptions, telemetry: Telemetry) -> None:
    count, limits = machine.processes, machine.config.limits
    needed, available = count * PROCESS_MEMORY_BYTES, machine_memory_bytes()
    telemetry.log(
        "machine-budgets",
        processes=count,
        memory_bytes=needed,
        state_bytes_max=count * limits.state_bytes_max,
        log_bytes_max=count * limits.host_log_bytes_max,
        snapshot_bytes_per_second_max=count * limits.snapshot_bytes_per_second_max,
    )
    if available is not None and available < needed:
        telemetry.warn("low-memory", available_bytes=available, remedy="provide 1 GiB for each of --processes")


def run_service(machine: ServerOptions, arguments: Sequence[str]) -> int:
    """Check the options of all processes, then supervise them. Returns an exit code like ``server.app.run``."""
    log_to_stderr(machine.log_level, machine.log_format)
    signal.signal(signal.SIGHUP, lambda *_: None)  # The default action would kill a supervisor that is still starting.
    telemetry = Telemetry(machine.host)
    try:
        apply_permit(machine)  # Without a permit, no sibling may start either.
        processes = checked_processes(machine)
    except InvalidArgument as error:
        telemetry.fail(error)
        return EXIT_USAGE
    log_budgets(machine, telemetry)
    exit_code = EXIT_REFUSED
    try:
        exit_code = trio.run(HostService(processes, arguments, telemetry).serve)
    except* PortRefused as errors:
        telemetry.fail(first_error(errors))
    return exit_code
