"""The validated command-line options of one host or learner process."""

from __future__ import annotations

import socket
from pathlib import Path

import attrs

from shardraft.config import HostConfig
from shardraft.placement.draft import VOTERS
from shardraft.server.startup.http_access import HttpAccess
from shardraft.shards.labels import LEADER_PRIORITY_DEFAULT
from shardraft.shards.shard_map import Partitioning
from shardraft.tls.credentials import Credentials
from shardraft.tunnel.urls import TunnelUrl
from shardraft.types import LEVEL_NOT_HELD, Endpoint, HostId


@attrs.frozen(slots=True)
class LocalSockets:
    """The listening sockets of a local store. Either is None if it could not be opened."""

    unix: socket.socket | None
    port: socket.socket | None


@attrs.frozen(slots=True, kw_only=True)
class ServerOptions:
    """The options for ``shardraft.server.app.run``.

    Exactly one of ``peers``, ``join`` and ``parents`` is given. ``shards``, ``voters``, ``partitioning`` and
    ``cluster_token`` are used to create a cluster and derive its id, and must be equal on all its hosts.
    """

    data_dir: Path
    host: HostId
    listen: Endpoint
    advertise: Endpoint | None = None
    """The address that others connect to, if it differs from ``listen``."""
    peers: tuple[tuple[HostId, Endpoint], ...] = ()
    """All voter hosts that the cluster was created with, including this one."""
    join: tuple[Endpoint, ...] = ()
    """The hosts from which a voter host that is added later fetches the shard map on its first start."""
    joins_founders: bool = False
    """Whether ``join`` has the addresses of a ``--peer`` list that does not name this host."""
    parents: tuple[Endpoint, ...] = ()
    """The parents that a learner may attach to, in order of preference."""
    compress: bool = False
    """Whether a learner asks its parents to compress what they send."""
    shards: int = 8
    voters: int = VOTERS
    """The number of voters per shard at the founding, unless there are fewer founders."""
    partitioning: Partitioning = Partitioning.HASH
    cluster_token: str = "shardraft"
    http: Endpoint | None = None
    """The listen address of the process's HTTP gateway, or None for no gateway."""
    http_allowed_hosts: tuple[str, ...] = ()
    http_processes: int = attrs.field(default=1, kw_only=True)
    http_drain_seconds: float = attrs.field(default=0.0, kw_only=True)
    http_tunnel: bool = False
    """Whether the gateway serves the WebSocket tunnel."""
    http_tunnel_allowed: tuple[str, ...] = ()
    via: TunnelUrl | None = None
    """The proxy or gateway through which this process connects to the others."""
    domain: str = ""
    """The host's failure domain. If empty, the host's address is used."""
    leader_priority: int = LEADER_PRIORITY_DEFAULT
    insecure: bool = False
    """Whether the process may listen on a non-loopback address without requiring TLS."""
    credentials: Credentials | None = None
    tls: str = "require"
    """The TLS mode if there are ``credentials``: "allow", "prefer" or "require".

    "allow" and "prefer" accept both TLS and plain connections. "allow" dials without TLS, and the other two with it.
    """
    http_tokens: Path | None = None
    http_tokens_only: bool = False
    https_certificate: Path | None = None
    https_key: Path | None = None
    http_certificates: Path | None = None
    http_credentials: Credentials | None = attrs.field(default=None, kw_only=True)
    """Loaded from ``http_certificates`` at the start, so that the status can report on the gateway's files."""
    log_level: str = "info"
    log_format: str = "text"
    level_hold: int = LEVEL_NOT_HELD
    """The feature level above which this process does not raise its data directory."""
    no_bootstrap: bool = False
    """Whether a voter host with an empty directory takes no part in founding a cluster (``host.identity``)."""
    rejoin_if_empty: bool = False
    """Whether a voter host whose directory was emptied rejoins its cluster instead of exiting (``host.identity``)."""
    require_permit: bool = attrs.field(default=False, kw_only=True)
    """Whether an empty directory must contain a permit, which then sets the two fields above (``permits``)."""
    exit_with_parent: bool = False
    """Whether the process stops gracefully when its standard input, a pipe from its supervisor, closes.

    ``supervision`` watches the pipe and sends the process SIGTERM.
    """
    local: LocalSockets | None = None
    """Set only for the host of ``open_local`` (``local_store``). No command-line option corresponds to it."""
    config: HostConfig = attrs.field(factory=HostConfig)
    processes: int = 1
    """The number of processes of this machine. With several, their supervisor runs the gateway."""
    process_index: int = 0
    parts: int = 0
    """The number of parts of a divided learner, whether or not this command runs them all; otherwise 0."""

    @property
    def role(self) -> str:
        return "learner" if self.parents else "host"

    @property
    def dialing(self) -> Credentials | None:
        """The credentials for outbound connections, or None to connect without TLS."""
        return None if self.tls == "allow" else self.credentials

    @property
    def http_access(self) -> HttpAccess:
        return HttpAccess(self.http_tokens, self.http_tokens_only, self.https_certificate, self.https_key)

    @property
    def takes_plain(self) -> bool:
        return self.credentials is None or self.tls != "require"

    @property
    def may_listen_anywhere(self) -> bool:
        return self.insecure or not self.takes_plain

    @property
    def address(self) -> Endpoint:
        """The address at which others reach this process."""
        return self.advertise or self.listen

    @property
    def announced(self) -> str:
        """The address to announce to others, or "" if only a wildcard address is known."""
        address = dict(self.peers).get(self.host, self.address) if self.address.is_wildcard else self.address
        return "" if address.is_wildcard else str(address)
