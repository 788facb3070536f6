"""``shardraft dev``: run and supervise a local cluster, with one process per host and learner."""

from __future__ import annotations

import shlex
import signal
import socket
import sys
import time
from collections.abc import AsyncIterator
from contextlib import closing, nullcontext, suppress
from pathlib import Path
from typing import Any

import attrs
import click
import trio

from shardraft import why_plain
from shardraft.cli.common.own_input import is_same_file
from shardraft.cli.common.parameters import endpoint, host_count, log_format_option, log_level_option
from shardraft.cli.common.paths import UserPath
from shardraft.cli.serve import config_of
from shardraft.errors import InvalidArgument, ShardraftError
from shardraft.local.layout import (
    DEFAULT_LEARNERS,
    LOOPBACK,
    PREFERRED_PORT,
    STATUS_SECONDS_MAX,
    Layout,
    LayoutOptions,
    LocalNode,
    PortReservations,
    check_layout_options,
    ensure_layout,
    is_cluster_ready,
    parts_of,
    remove,
    write_json,
)
from shardraft.local.sizes import tiers
from shardraft.local.supervisor import LEVELS, Supervisor, take_lock
from shardraft.platform.tcp import is_listening
from shardraft.reporting import EXIT_REFUSED, counted
from shardraft.requests import StatusReply
from shardraft.server.processes.gateway import GatewayProcess, listen_for_http
from shardraft.server.processes.supervisor import ChildCommand
from shardraft.shards.splits import SHARDS_MAX
from shardraft.transport.sockets import check_listen_address, why_not_connected
from shardraft.types import Endpoint
from shardraft_router.endpoints import Certificates, default_data_dir, find_credentials

HTTP_PORT = 7480
READY_POLL_SECONDS = 0.1
SLOW_START_SECONDS = 30.0
"""If the cluster is not ready after this long, a message reports that ``dev`` is still waiting."""


@attrs.frozen(slots=True)
class DevOptions:
    """The command-line options of ``shardraft dev``."""

    data_dir: Path
    requested: LayoutOptions
    ready_file: Path | None
    restart: bool
    log_level: str
    log_format: str
    config: Path | None
    fresh: bool
    http: Endpoint | None
    serves_http: bool
    tls: bool = False
    http_tunnel: bool = False
    avoids_preferred_port: bool = False

    def certificates_of(self, name: str) -> Path:
        return self.data_dir / "certificates" / name

    def tls_arguments(self, name: str) -> list[str]:
        return ["--certificates", str(self.certificates_of(name))] if self.tls else []


@click.command("dev")
@click.option("--hosts", type=host_count, metavar="1|3|5", help="Voter hosts.  [default: 3]")
@click.option("--shards", type=click.IntRange(1, SHARDS_MAX), metavar="N", help="Initial shards.  [default: 8]")
@click.option("--learners", type=tiers, metavar="N,N,...", help="The number of learners in each tier.  [default: 2,2]")
@click.option(
    "--partitioning", type=click.Choice(["hash", "range"]), help="How keys are assigned to shards.  [default: hash]"
)
@click.option(
    "--config",
    type=UserPath(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="A TOML file with limits and timeouts for all processes of this run.",
)
@click.option("--fresh", is_flag=True, help="Delete the cluster in the data directory, and make a new one.")
@click.option(
    "--data-dir",
    type=UserPath(file_okay=False, path_type=Path),
    metavar="DIR",
    help="The directory for the cluster's data.  [default: shardraft/dev in the user's data directory]",
)
@click.option(
    "--port",
    type=click.IntRange(0, 65_000),
    metavar="N",
    help=f"The first of consecutive ports; 0 for any free ports.  [default: {PREFERRED_PORT}, or ports that are free]",
)
@click.option(
    "--http",
    type=endpoint,
    metavar="HOST:PORT",
    help=f"Where to serve HTTP.  [default: {LOOPBACK}:{HTTP_PORT}, or a port that is free]",
)
@click.option("--http-tunnel", is_flag=True, help="Let clients reach the whole cluster through the gateway's URL.")
@click.option("--tls", is_flag=True, help="Require mutual TLS, with certificates made in the data directory.")
@click.option("--no-http", is_flag=True, help="Serve no HTTP.")
@click.option(
    "--ready-file",
    type=UserPath(dir_okay=False, path_type=Path),
    metavar="PATH",
    help="Write the cluster's addresses and process ids to this file, as JSON, once it is ready.",
)
@click.option("--no-restart", is_flag=True, help="Do not restart processes that exit.")
@log_level_option
@log_format_option
def dev_command(
    hosts: int | None,
    shards: int | None,
    learners: tuple[int, ...] | None,
    port: int | None,
    partitioning: str | None,
    data_dir: Path | None,
    no_restart: bool,
    no_http: bool,
    **given: Any,
) -> int:
    """Run a local cluster for development, and restart its processes if they die.

    Each host and learner is a separate process that listens on loopback and syncs to disk. Ctrl-C stops the cluster.
    Its data is kept for the next start with the same --data-dir. So are its ports, with two exceptions: a cluster
    leaves port 7400 if that is taken, and the cluster in the default directory returns there once it is free.
    """
    data_dir = data_dir or default_data_dir()
    if data_dir is None:
        raise click.UsageError("this user has no home directory to keep a cluster in: name another with --data-dir")
    # Clients find the cluster in the default directory without an address, so only that cluster can move unnoticed.
    is_default = data_dir == default_data_dir()
    requested = LayoutOptions(hosts, shards, learners, port or None, partitioning, moves_to_preferred=is_default)
    given["avoids_preferred_port"] = port == 0
    options = DevOptions(data_dir.absolute(), requested, restart=not no_restart, serves_http=not no_http, **given)
    if no_http and options.http is not None:
        raise click.UsageError("give either --http or --no-http")
    if no_http and options.http_tunnel:
        raise click.UsageError("give either --http-tunnel or --no-http")
    if options.config is not None:
        config_of(options.config)
        if options.ready_file is not None and is_same_file(options.ready_file, options.config):
            raise click.UsageError("--ready-file would overwrite the file of --config: name another file")
    return trio.run(_dev, options)


def command_of(node: LocalNode, layout: Layout, options: DevOptions) -> ChildCommand:
    """Return the supervisor's command for one host or learner."""
    command = [*layout.command_of(node, options.data_dir), *options.tls_arguments(node.name)]
    command += ["--log-level", options.log_level, "--log-format", options.log_format]
    if options.config is not None:
        command += ["--config", str(options.config.absolute())]
    log_path = options.data_dir / "logs" / f"{node.name}.log"
    return ChildCommand(node.name, tuple(command), log_path, layout.parents_of(node) if node.tier else ())


async def _dev(options: DevOptions) -> int:
    data_dir = options.data_dir
    if options.ready_file is not None:
        options.ready_file.unlink(missing_ok=True)
    made = [path for path in (data_dir / "logs", data_dir, *data_dir.parents) if not path.exists()]
    lock = await take_lock(data_dir / "dev.lock")
    found = parts_of(data_dir)
    dev = None
    try:
        with _http_listener(options) or nullcontext() as listener, closing(PortReservations()) as reservations:
            prefers_port = not options.avoids_preferred_port
            requested = attrs.evolve(options.requested, prefers_port=prefers_port, reservations=reservations)
            # A layout file without any host's data was left by an interrupted start, and is discarded.
            if data_dir / "cluster.json" in found and (options.fresh or not any(data_dir.glob("host-*"))):
                check_layout_options(requested)
                remove(found)
                found.clear()
            dev = Dev(options, ensure_layout(data_dir, requested), lock, listener)
            if options.tls:
                from shardraft.local.certificates import certify_local_cluster

                certify_local_cluster(data_dir / "certificates", dev.layout)
            return await dev.run()
    finally:
        has_failed = dev is None or (dev.exit_code and not dev.ready)
        if has_failed and data_dir / "cluster.json" not in found:
            remove(parts_of(data_dir) - found | {data_dir / "dev.lock"})
            for directory in made:
                with suppress(OSError):
                    directory.rmdir()


def _http_listener(options: DevOptions) -> socket.socket | None:
    if not options.serves_http:
        return None
    if options.http is None:
        first = options.requested.port
        if first is None or not first <= HTTP_PORT < first + 5 + sum(options.requested.learners or DEFAULT_LEARNERS):
            with suppress(OSError):
                return listen_for_http(Endpoint(LOOPBACK, HTTP_PORT))
        return listen_for_http(Endpoint(LOOPBACK, 0))
    try:
        check_listen_address(options.http.host, insecure=False)
        return listen_for_http(options.http)
    except InvalidArgument:
        raise click.UsageError("--http: a local cluster listens on loopback only; see shardraft gateway") from None
    except OSError as error:
        raise click.UsageError(f"--http: cannot listen on {options.http}: {why_not_connected(error)}") from None


async def is_ready(layout: Layout, certificates: Certificates = False) -> bool:
    """Request the status of every process in ``layout``. Returns whether the whole cluster is ready."""
    from shardraft_router import open_router

    endpoints = [str(node.endpoint) for node in layout.hosts]
    try:
        async with open_router(endpoints, timeout_seconds=STATUS_SECONDS_MAX, certificates=certificates) as router:
            answers = await router.status()
    except ShardraftError:
        return False
    return is_cluster_ready(layout, [answer for answer in answers if isinstance(answer, StatusReply)])


async def gateway_answers(http: Endpoint, certificates: Certificates) -> bool:
    """Returns whether the gateway answers a health check.

    A successful connect is not enough, because this process keeps the listening socket open even while the gateway is
    down.
    """
    with trio.move_on_after(STATUS_SECONDS_MAX), suppress(OSError, trio.BrokenResourceError):
        async with await trio.open_tcp_stream(http.host, http.port) as tcp:
            credentials = find_credentials(certificates)
            stream: trio.abc.Stream = trio.SSLStream(tcp, credentials.dialing) if credentials else tcp
            await stream.send_all(f"GET /healthz HTTP/1.1\r\nHost: {http}\r\nConnection: close\r\n\r\n".encode())
            return (await stream.receive_some()).startswith(b"HTTP/1.1 200")
    return False


class Dev:
    """One run of the local cluster, from the first process started to the last one stopped."""

    def __init__(self, options: DevOptions, layout: Layout, lock: int, listener: socket.socket | None) -> None:
        self.options = options
        self.layout = layout
        self.endpoints = ",".join(str(node.endpoint) for node in layout.hosts)
        self.admin: Certificates = options.certificates_of("admin") if options.tls else False
        arguments = ["--endpoint", self.endpoints, *options.tls_arguments("gateway")]
        if options.http_tunnel:
            arguments += ["--http-tunnel", *(f"--http-tunnel-allow={node.endpoint}" for node in layout.nodes)]
        self.gateway = None if listener is None else GatewayProcess(listener, arguments, print_line)
        self.ready = False
        self.exit_code = 0
        self.finished = trio.Event()
        self.supervisor = Supervisor(
            [command_of(node, layout, options) for node in layout.nodes],
            lock=lock,
            restart=options.restart,
            print_line=print_line,
            changed=self.write_ready_file,
        )

    async def run(self) -> int:
        """Run the cluster until a stop signal arrives or startup fails, and return the exit code."""
        print_line(
            f"starting {counted(len(self.layout.hosts), 'host')}, {counted(self.layout.shards, 'shard')} and "
            f"{counted(len(self.layout.learners), 'learner')}; data in {self.options.data_dir}"
        )
        with trio.open_signal_receiver(*stop_signals()) as signals:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.supervisor.run)
                nursery.start_soon(self.run_gateway)
                nursery.start_soon(self.watch_start)
                nursery.start_soon(self.watch_signals, signals, nursery.cancel_scope)
                await self.finished.wait()
                if self.options.ready_file is not None:
                    self.options.ready_file.unlink(missing_ok=True)
                if self.gateway is not None:
                    await self.gateway.stop()
                if not await self.supervisor.stop():
                    self.exit_code = EXIT_REFUSED
                nursery.cancel_scope.cancel()
        print_line("stopped")
        return self.exit_code

    async def watch_signals(self, signals: AsyncIterator[int], scope: trio.CancelScope) -> None:
        """Stop the cluster gracefully at the first signal, and kill the remaining processes at the second."""
        async for number in signals:
            if self.finished.is_set():
                print_line("killing what is left")
                scope.cancel()
            print_line(f"{signal.Signals(number).name}: stopping the cluster")
            self.finished.set()

    async def run_gateway(self) -> None:
        # A gateway that came up before the hosts would fill the first screen with warnings about them.
        while self.gateway is not None and not all(is_listening(node.endpoint.port) for node in self.layout.hosts):
            await trio.sleep(READY_POLL_SECONDS)
        if self.gateway is not None and not self.finished.is_set():
            await self.gateway.run()
            if not self.ready and not self.finished.is_set():
                self.fail("the HTTP gateway does not start; see the errors above, or run without it: --no-http")

    async def gateway_is_ready(self) -> bool:
        return self.gateway is None or await gateway_answers(self.gateway.endpoint, self.admin)

    def fail(self, reason: str) -> None:
        print(f"error: {reason}", file=sys.stderr)
        self.exit_code = EXIT_REFUSED
        self.finished.set()

    async def watch_start(self) -> None:
        """Wait until the cluster and its gateway are ready, and announce them. Fail if a process cannot start."""
        started = time.monotonic()
        warn_after = SLOW_START_SECONDS
        while not self.finished.is_set():
            dead = self.supervisor.find_failed_child()
            if dead is not None:
                self.fail(f"{dead.name} does not start: {dead.last_line}")
                return
            if await is_ready(self.layout, self.admin) and await self.gateway_is_ready() and not self.finished.is_set():
                self.ready = True
                # Show warnings from here on. During startup, warnings about peers that are not yet listening are
                # expected.
                self.supervisor.echoed_levels = LEVELS[2:]
                self.announce(time.monotonic() - started)
                self.write_ready_file()
                return
            if time.monotonic() - started > warn_after:
                print_line(
                    f"still not ready after {warn_after:.0f} s; the logs are in {self.options.data_dir / 'logs'}"
                )
                warn_after *= 2
            await trio.sleep(READY_POLL_SECONDS)

    def announce(self, seconds: float) -> None:
        """Print the address of each process, and some commands to try."""
        for node in self.layout.nodes:
            role = f"tier {node.tier} below {node.parent}" if node.tier else "voter"
            pid = self.supervisor.children[node.name].pid
            print_line(f"  {node.name:<12} {node.endpoint!s:<18} pid {pid:<8} {role}")
        first = self.layout.hosts[0].endpoint
        if first.port != PREFERRED_PORT and not (self.options.requested.port or self.options.avoids_preferred_port):
            print_line(f"  where the manual has {LOOPBACK}:{PREFERRED_PORT}, use {first}")
        if reason := why_plain():
            print_line(f"  this is the slower plain Python build: {reason}")
        print_line(f"ready after {seconds:.1f} s. Try, in another terminal:")
        if self.options.data_dir != default_data_dir():
            print_line(f"  export SHARDRAFT_ENDPOINT={self.endpoints}")
        curl = "curl "
        if self.admin:
            print_line(f"  C={shlex.quote(str(self.admin))}")
            print_line('  export SHARDRAFT_CERTIFICATES="$C"')
            curl = 'curl --cacert "$C/ca.crt" --cert "$C/tls.crt" --key "$C/tls.key" https://'
        print_line("  shardraft put hello world && shardraft get hello")
        if self.gateway is not None:
            print_line(f"  {curl}{self.gateway.endpoint}/v1/kv/hello")
        print_line("  shardraft status")
        if self.gateway is not None and self.admin:
            print_line(
                f"Status page: https://{self.gateway.endpoint}/ui/ "
                "(needs a client certificate: docs/operate/monitoring.md)"
            )
        elif self.gateway is not None:
            print_line(f"Status page: http://{self.gateway.endpoint}/ui/")
        print_line("Ctrl-C stops the cluster and keeps its data.")

    def write_ready_file(self) -> None:
        """Write the file named by ``--ready-file``, with the address and pid of each process, if the cluster is ready.

        This is also called after each restart, to update the pids.
        """
        if not self.ready or self.options.ready_file is None:
            return
        hosts = [
            {
                "id": node.host,
                "endpoint": str(node.endpoint),
                "pid": self.supervisor.children[node.name].pid,
                "data_dir": str(self.options.data_dir / node.name),
            }
            for node in self.layout.hosts
        ]
        learners = [
            {
                "id": node.host,
                "tier": node.tier,
                "parent": node.parent,
                "endpoint": str(node.endpoint),
                "pid": self.supervisor.children[node.name].pid,
            }
            for node in self.layout.learners
        ]
        value = {"hosts": hosts, "learners": learners, "shards": self.layout.shards}
        if self.gateway is not None:
            value["http"] = str(self.gateway.endpoint)
        if self.admin:
            value["certificates"] = str(self.admin)
        write_json(self.options.ready_file, value)


def stop_signals() -> tuple[signal.Signals, ...]:
    """Return the signals that stop the cluster. SIGHUP is excluded if it is ignored, as under nohup."""
    stops = (signal.SIGINT, signal.SIGTERM)
    return stops if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else (*stops, signal.SIGHUP)


def print_line(line: str) -> None:
    """Print one line. Write errors are ignored, because a closed terminal must not stop the cluster."""
    try:
        print(line, flush=True)
    except OSError:
        return
