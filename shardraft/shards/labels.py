"""Host labels: the failure domain and leader priority with which each host was started.

They are stored with the shard map, because they matter most while their host is down and cannot report them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import attrs

from shardraft.types import HostId

LEADER_PRIORITY_DEFAULT: Final = 1
LEADER_PRIORITY_MAX: Final = 100


@attrs.frozen(slots=True)
class HostLabel:
    """What ``host`` last reported. A host that has only ever had the defaults needs no label in the map."""

    host: HostId
    version: int = 0
    """Orders the labels of one host: the highest version wins."""
    domain: str = ""
    """The value of ``--domain``; empty if the host has none."""
    leader_priority: int = LEADER_PRIORITY_DEFAULT


def newest_labels(labels: Iterable[HostLabel]) -> tuple[HostLabel, ...]:
    """Return the newest label of each host, sorted by host. Ties are broken by value, so that all hosts agree."""
    ordered = sorted(labels, key=lambda each: (each.host, each.version, each.domain, each.leader_priority))
    return tuple({label.host: label for label in ordered}.values())
