"""What one process of a cluster is started with: the whole of the command line, checked, as one value."""

from __future__ import annotations

from pathlib import Path

import attrs

from shardraft.config import HostConfig
from shardraft.shards.shard_map import Partitioning
from shardraft.tls.credentials import Credentials
from shardraft.tunnel.urls import TunnelUrl
from shardraft.types import LEVEL_NOT_HELD, Endpoint, HostId


@attrs.frozen(slots=True, kw_only=True)
class ServerOptions:
    """Everything that ``shardraft.server.app.run`` needs to know.

    ``host`` is the process's own id and ``listen`` where it accepts connections; ``advertise`` is
    what others are told instead when it is behind another address. ``peers`` names every voter
    host with which the cluster was made, itself among them; ``join`` is where a voter host that came
    later hears of the cluster, at its first start; ``parents`` is where a learner may attach, best
    first. One of the three is given. ``shards``, ``partitioning`` and
    ``cluster_token`` matter when a cluster is made and must not differ between its hosts: the
    cluster's id comes from the token. ``insecure`` allows to listen off loopback without TLS.
    With ``credentials``, ``tls`` is "allow" (takes both, dials plain), "prefer" (dials TLS) or "require".
    ``http`` is where the process's HTTP gateway listens, if it has one; ``http_tunnel`` enables its tunnel.
    ``via`` is the proxy or gateway through which this process connects to the others.
    ``domain`` names what this host fails together with; without one, that is its address.
    ``level_hold`` is the feature level above which this process does not raise its data directory.
    ``no_bootstrap`` and ``rejoin_if_empty`` say what a voter host does on an empty directory (``host.identity``).
    ``exit_with_parent``: the process stops gracefully when its standard input ends, because that is
    the pipe which its supervisor holds; ``cli`` watches it and sends the process SIGTERM.
    """

    data_dir: Path
    host: HostId
    listen: Endpoint
    advertise: Endpoint | None = None
    peers: tuple[tuple[HostId, Endpoint], ...] = ()
    join: tuple[Endpoint, ...] = ()
    parents: tuple[Endpoint, ...] = ()
    shards: int = 8
    partitioning: Partitioning = Partitioning.HASH
    cluster_token: str = "shardraft"
    http: Endpoint | None = None
    http_allowed_hosts: tuple[str, ...] = ()
    http_tunnel: bool = False
    http_tunnel_allowed: tuple[str, ...] = ()
    via: TunnelUrl | None = None
    domain: str = ""
    insecure: bool = False
    credentials: Credentials | None = None
    tls: str = "require"
    http_certificates: Path | None = None
    log_level: str = "info"
    log_format: str = "text"
    level_hold: int = LEVEL_NOT_HELD
    no_bootstrap: bool = False
    rejoin_if_empty: bool = False
    exit_with_parent: bool = False
    config: HostConfig = attrs.field(factory=HostConfig)

    @property
    def dialing(self) -> Credentials | None:
        """What this process connects to others with; None for plain text."""
        return None if self.tls == "allow" else self.credentials

    @property
    def takes_plain(self) -> bool:
        return self.credentials is None or self.tls != "require"

    @property
    def may_listen_anywhere(self) -> bool:
        return self.insecure or not self.takes_plain

    @property
    def place(self) -> Endpoint:
        """Where others reach this process."""
        return self.advertise or self.listen

    @property
    def told(self) -> str:
        """What others are told of that; nothing where they could not connect to it."""
        place = dict(self.peers).get(self.host, self.place) if self.place.is_everywhere else self.place
        return "" if place.is_everywhere else str(place)
