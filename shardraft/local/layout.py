"""The layout of a local cluster: its hosts and learners, their addresses and parents. Stored in ``cluster.json``."""

from __future__ import annotations

import errno
import json
import random
import re
import secrets
import shutil
import socket
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import attrs
import click

from shardraft.admin.view import view_of
from shardraft.local.fork_server import SHARDRAFT
from shardraft.platform.durable import replace_file
from shardraft.requests import StatusReply
from shardraft.types import NO_HOST, Endpoint, HostId

FORMAT_VERSION: Final = 1
LOOPBACK: Final = "127.0.0.1"
STATUS_SECONDS_MAX: Final = 2.0
"""The timeout of one status request while waiting for a cluster to become ready."""
PREFERRED_PORT: Final = 7400
"""The first port of ``shardraft dev`` if it is free. The manual's examples use it."""
FREE_PORTS: Final = range(20_000, 32_000)
"""The range from which free ports are chosen.

It is below the kernel's ephemeral range, where an outgoing connection could take a stopped cluster's port.
"""


@attrs.frozen(slots=True)
class LocalNode:
    """One process of the cluster. A voter host has ``tier`` 0 and ``parent`` 0."""

    host: HostId
    tier: int
    parent: HostId
    endpoint: Endpoint

    @property
    def name(self) -> str:
        return f"learner-{self.host}" if self.tier else f"host-{self.host}"


@attrs.frozen(slots=True)
class Layout:
    """The configuration of a local cluster. ``learners`` is ordered by tier."""

    shards: int
    cluster_token: str
    hosts: tuple[LocalNode, ...]
    learners: tuple[LocalNode, ...]
    partitioning: str = "hash"

    @property
    def nodes(self) -> tuple[LocalNode, ...]:
        return self.hosts + self.learners

    def parents_of(self, learner: LocalNode) -> tuple[Endpoint, ...]:
        """Return the parent addresses for ``learner``: its own parent first, then the other nodes of that tier."""
        above = [node for node in self.nodes if node.tier == learner.tier - 1]
        above.sort(key=lambda node: node.host != learner.parent)
        return tuple(node.endpoint for node in above)

    def command_of(self, node: LocalNode, data_dir: Path) -> tuple[str, ...]:
        """Return the command line that runs one host or learner, with its data below ``data_dir``."""
        command = [*SHARDRAFT, "learner" if node.tier else "host", "--exit-with-parent", "--id", str(node.host)]
        command += ["--listen", str(node.endpoint), "--data-dir", str(data_dir / node.name)]
        if node.tier:
            return (*command, "--parent", ",".join(map(str, self.parents_of(node))))
        command += ["--shards", str(self.shards), "--partitioning", self.partitioning, "--cluster", self.cluster_token]
        for peer in self.hosts:
            command += ["--peer", f"{peer.host}={peer.endpoint}"]
        return tuple(command)


@attrs.frozen(slots=True)
class LayoutOptions:
    """The requested layout. None selects the stored value for an existing cluster, and the default for a new one."""

    hosts: int | None = None
    shards: int | None = None
    learners: tuple[int, ...] | None = None
    port: int | None = None
    partitioning: str | None = None
    prefers_port: bool = False
    """Whether to use ``PREFERRED_PORT`` if ``port`` is None and it is free."""
    moves_to_preferred: bool = False
    """Whether ``prefers_port`` also applies to an existing cluster whose ports were chosen at random."""
    reservations: PortReservations | None = None
    """Keeps other local clusters from choosing the ports of this one."""


DEFAULT_HOSTS: Final = 3
DEFAULT_SHARDS: Final = 8
DEFAULT_LEARNERS: Final = (2, 2)


def ensure_layout(data_dir: Path, requested: LayoutOptions) -> Layout:
    """Load the layout of the cluster in ``data_dir``, or create one from ``requested``, and persist any change.

    The learners may change between starts, but hosts, shards, partitioning and a requested port are fixed at creation.
    Raises ``click.UsageError``, and persists nothing, if one of those differs or a port is in use.
    """
    path = data_dir / "cluster.json"
    stored = _load(path) if path.exists() else None
    layout = _make(requested) if stored is None else _adapt(stored, requested, data_dir)
    _check_ports(layout, requested)
    if requested.reservations is not None:
        requested.reservations.keep_only([node.endpoint.port for node in layout.nodes])
    if layout != stored:
        _save(path, layout)
    return layout


def check_layout_options(requested: LayoutOptions) -> None:
    """Raise ``click.UsageError`` if a new cluster would need a port that is taken."""
    _check_ports(_make(requested), requested)


def parts_of(data_dir: Path) -> set[Path]:
    """Return the files and directories in ``data_dir`` that belong to the cluster. Others must not be deleted."""
    name = r"(host|learner)-\d+"
    logs = {path for path in data_dir.glob("logs/*") if re.fullmatch(rf"{name}\.log(\.1)?", path.name)}
    return logs | {path for path in data_dir.glob("*") if re.fullmatch(rf"{name}|cluster\.json", path.name)}


def remove(parts: set[Path]) -> None:
    """Delete these files and directories of a cluster.

    The layout file is deleted last, so that the remains of an interrupted deletion are still recognized as a cluster.
    """
    for path in sorted(parts, key=lambda path: path.name == "cluster.json"):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()


def _check_ports(layout: Layout, requested: LayoutOptions) -> None:
    for node in layout.nodes:
        if not _is_available(node.endpoint.port, requested.reservations):
            raise click.UsageError(f"{node.name} needs the address {node.endpoint}, but another program listens there")


def _make(requested: LayoutOptions) -> Layout:
    count = requested.hosts or DEFAULT_HOSTS
    counts = DEFAULT_LEARNERS if requested.learners is None else requested.learners
    ports = _ports_from(_first_port(requested, count + sum(counts)), requested)
    hosts = tuple(LocalNode(number, 0, NO_HOST, Endpoint(LOOPBACK, next(ports))) for number in range(1, count + 1))
    learners = _learners(counts, hosts, {}, ports)
    return Layout(
        requested.shards or DEFAULT_SHARDS, secrets.token_hex(8), hosts, learners, requested.partitioning or "hash"
    )


def _adapt(stored: Layout, requested: LayoutOptions, data_dir: Path) -> Layout:
    for what, wanted, made in (
        ("--hosts", requested.hosts, len(stored.hosts)),
        ("--shards", requested.shards, stored.shards),
        ("--partitioning", requested.partitioning, stored.partitioning),
        ("--port", requested.port if _has_requested_port(stored) else None, stored.hosts[0].endpoint.port),
    ):
        if wanted is not None and wanted != made:
            raise click.UsageError(
                f"the cluster in {data_dir} was made with {what} {made}; give another --data-dir, "
                "or --fresh to delete its data"
            )
    layout = stored
    if requested.learners is not None:
        known = {node.host: node.endpoint for node in stored.learners}
        ports = free_ports([node.endpoint.port for node in stored.nodes], requested.reservations)
        layout = attrs.evolve(stored, learners=_learners(requested.learners, stored.hosts, known, ports))
    return layout if _has_requested_port(stored) else _with_best_ports(layout, requested)


def _has_requested_port(layout: Layout) -> bool:
    """Returns whether the cluster was made with a ``--port`` other than ``PREFERRED_PORT``. The file does not say."""
    first, *others = [node.endpoint.port for node in layout.nodes]
    return first != PREFERRED_PORT and (first not in FREE_PORTS or others[:1] == [first + 1])


def _with_best_ports(layout: Layout, requested: LayoutOptions) -> Layout:
    """Return ``layout``, moved to other ports if necessary. The hosts adopt the addresses of their command lines."""
    current = layout.hosts[0].endpoint.port
    if requested.port is not None:
        return layout if requested.port == current else _moved(layout, requested.port, requested)
    if current == PREFERRED_PORT:
        # All clusters prefer these ports, so another one may have taken them while this one was stopped.
        is_usable = requested.prefers_port and all(
            _is_available(node.endpoint.port, requested.reservations) for node in layout.nodes
        )
        return layout if is_usable else _moved(layout, None, requested)
    first = _first_port(requested, len(layout.nodes)) if requested.moves_to_preferred else None
    return layout if first is None else _moved(layout, first, requested)


def _moved(layout: Layout, first_port: int | None, requested: LayoutOptions) -> Layout:
    ports = _ports_from(first_port, requested)
    nodes = tuple(attrs.evolve(node, endpoint=Endpoint(LOOPBACK, next(ports))) for node in layout.nodes)
    return attrs.evolve(layout, hosts=nodes[: len(layout.hosts)], learners=nodes[len(layout.hosts) :])


def _first_port(requested: LayoutOptions, count: int) -> int | None:
    """Return the first of ``count`` consecutive ports to use, or None to choose each port at random."""
    if requested.port is not None or not requested.prefers_port:
        return requested.port
    ports = range(PREFERRED_PORT, PREFERRED_PORT + count)
    return PREFERRED_PORT if all(_is_available(port, requested.reservations) for port in ports) else None


def _ports_from(first: int | None, requested: LayoutOptions) -> Iterator[int]:
    return free_ports((), requested.reservations) if first is None else iter(range(first, 65_536))


def _learners(
    counts: Sequence[int], hosts: tuple[LocalNode, ...], known: dict[HostId, Endpoint], ports: Iterator[int]
) -> tuple[LocalNode, ...]:
    """Lay out ``counts[0]`` learners in tier 1, ``counts[1]`` in tier 2, and so on.

    Learners in ``known`` keep their addresses. Ids encode the tier: 203 is the third learner of tier 2.
    """
    above = hosts
    learners: list[LocalNode] = []
    for tier, count in enumerate(counts, start=1):
        row = []
        for position in range(count):
            number = 100 * tier + position + 1
            endpoint = known.get(number) or Endpoint(LOOPBACK, next(ports))
            row.append(LocalNode(number, tier, above[position % len(above)].host, endpoint))
        learners.extend(row)
        above = tuple(row)
    return tuple(learners)


def is_cluster_ready(layout: Layout, replies: Sequence[StatusReply]) -> bool:
    """Returns whether the status ``replies`` show that the cluster is ready.

    Every process must have replied and caught up with its leaders, every shard must have a leader, and the feature
    level must have risen as far as it can.
    """
    view = view_of(replies)
    following = {learner.host for learner in view.learners if learner.lag_entries == 0}
    level = min((min(host.level.known, host.level.hold) for host in view.hosts), default=0)
    return (
        {node.host for node in layout.hosts} == {host.host for host in view.hosts}
        and view.all_led
        and all(host.level.in_use >= level for host in view.hosts)
        and len(view.shards) >= layout.shards  # Splits add shards.
        and all(entries == 0 for shard in view.shards for _, entries in shard.behind)
        and {node.host for node in layout.learners} <= following
    )


def free_ports(taken: Sequence[int], reservations: PortReservations | None = None) -> Iterator[int]:
    """Yield free loopback ports that are not in ``taken``, and add each to ``reservations``.

    The order is random, so that a new cluster is unlikely to choose a port of one that is stopped.
    """
    for port in random.SystemRandom().sample(FREE_PORTS, len(FREE_PORTS)):
        if port not in taken and _is_available(port, reservations):
            yield port
    raise OSError(errno.EADDRINUSE, "no free port is left on loopback")


class PortReservations:
    """The ports that one local cluster has reserved against all others.

    A TCP port looks free until its host listens, and again while that host restarts, so two clusters could choose it.
    The UDP port of the same number serves as a lock: it works across users, and ends with the process.
    """

    def __init__(self) -> None:
        self._locks: dict[int, socket.socket] = {}

    def reserve(self, port: int) -> bool:
        """Reserve ``port``. Returns False if another cluster has reserved it."""
        if port not in self._locks:
            lock = socket.socket(type=socket.SOCK_DGRAM)
            try:
                lock.bind((LOOPBACK, port))
            except OSError:
                lock.close()
                return False
            self._locks[port] = lock
        return True

    def keep_only(self, ports: Sequence[int]) -> None:
        """Release all ports but ``ports``."""
        for port in self._locks.keys() - set(ports):
            self._locks.pop(port).close()

    def close(self) -> None:
        self.keep_only(())


def _is_available(port: int, reservations: PortReservations | None) -> bool:
    """Returns whether ``port`` is free, and no other cluster has reserved it. Adds the port to ``reservations``."""
    with closing(PortReservations()) as temporary:
        # The probe listens for a moment, which could make the host of the port's owner fail. So it comes second.
        return (reservations or temporary).reserve(port) and port_is_free(port)


def port_is_free(port: int) -> bool:
    """Returns whether a listener can be opened on this loopback port. A port in TIME_WAIT counts as free."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((LOOPBACK, port))
            probe.listen(1)
        except OSError:
            return False
    return True


def write_json(path: Path, value: object) -> None:
    """Replace a file that other programs may be reading."""
    path.parent.mkdir(parents=True, exist_ok=True)
    replace_file(path, json.dumps(value, indent=2).encode() + b"\n", 0o666, f".{path.name}.")


def _save(path: Path, layout: Layout) -> None:
    value = {
        "format": FORMAT_VERSION,
        "shards": layout.shards,
        "partitioning": layout.partitioning,
        "cluster": layout.cluster_token,
        "hosts": [{"id": node.host, "endpoint": str(node.endpoint)} for node in layout.hosts],
        "learners": [
            {"id": node.host, "tier": node.tier, "parent": node.parent, "endpoint": str(node.endpoint)}
            for node in layout.learners
        ],
    }
    write_json(path, value)


def _load(path: Path) -> Layout:
    try:
        value = json.loads(path.read_text())
        if value["format"] > FORMAT_VERSION:
            raise click.UsageError(f"{path} has format {value['format']}, which a newer shardraft wrote")
        return Layout(
            int(value["shards"]),
            str(value["cluster"]),
            tuple(_node_of(each, 0) for each in value["hosts"]),
            tuple(_node_of(each, int(each["tier"])) for each in value["learners"]),
            str(value.get("partitioning", "hash")),
        )
    except (ValueError, KeyError, TypeError):
        raise click.UsageError(f"{path} is damaged; restore it, or remove {path.parent} to give up its data") from None


def _node_of(value: dict[str, Any], tier: int) -> LocalNode:
    return LocalNode(int(value["id"]), tier, int(value.get("parent", NO_HOST)), Endpoint.of(value["endpoint"]))
