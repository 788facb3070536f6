"""Certificates for the processes of a local cluster."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path

from shardraft.local.layout import LOOPBACK, Layout
from shardraft.tls.authority import CA_KEY, Authority


def certify_local_cluster(folder: Path, layout: Layout, begins: datetime | None = None) -> None:
    """Issue new certificates for each host and learner, for ``gateway`` and for ``admin``. An existing CA is reused."""
    authority = Authority(folder) if (folder / CA_KEY).exists() else Authority.create(folder, "dev", begins=begins)
    for node in layout.nodes:
        authority.issue(node.name, "learner" if node.tier else "host", host=node.host, begins=begins)
    # The status page needs the admin role for shard sizes and the planner. HTTP clients still get only their own roles.
    authority.issue("gateway", "admin", serves=(LOOPBACK, "::1", "localhost"), begins=begins)
    authority.issue("admin", "admin", begins=begins)
