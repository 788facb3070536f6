"""The requests of the placement coordinator, and the hosts' reports.

See docs/protocol/placement.md, "The placement coordinator".
"""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.config import PlannerConfig
from shardraft.requests.admin import AddressReply, AdminReply, AdminRequest, ChangeMembersReply, TransferReply
from shardraft.requests.kinds import RequestKind, Right
from shardraft.shards.labels import LEADER_PRIORITY_DEFAULT
from shardraft.shards.shard_map import ShardMap
from shardraft.shards.splits import Split
from shardraft.types import HostId, Index, Membership, ReplicaId, Revision, ShardId, Term


@attrs.frozen(slots=True)
class HostReportRequest(AdminRequest):
    """Requests a ``HostReport`` from a voter host.

    ``shard`` is the lowest-numbered shard that the sender leads, or 0. It shows the receiver whether the sender takes
    precedence as the placement coordinator.
    """

    shard: ShardId = 0


REJOIN_REPORT_REQUEST: Final = HostReportRequest(1, 0xFFFF_FFFF)
"""The request with which a host collects reports to rejoin after its disk was emptied.

Its ``shard`` tells the receiver that the sender is no placement coordinator.
"""


@attrs.frozen(slots=True)
class PushMapRequest(AdminRequest):
    """Merge the newer host addresses, committed configurations and operator settings of this map into the host's map.

    The host replies once the result is durable.
    """

    shard_map: ShardMap


@attrs.frozen(slots=True)
class MoveRequest(AdminRequest):
    """One step of a plan: transfer the leadership to host ``lead`` or, if that is 0, add and remove voters in one
    change.

    Only the leader accepts this request, and it replies with ``Conflict`` unless its configuration has the index
    ``membership_index``. Otherwise the reply is a ``TransferReply`` or a ``ChangeMembersReply``.
    """

    shard: ShardId
    timeout_ms: int
    membership_index: Index
    add: tuple[HostId, ...] = ()
    remove: tuple[HostId, ...] = ()
    lead: HostId = 0


@attrs.frozen(slots=True)
class LastContact:
    """The time since the last contact with a host. For a follower, also the last index known to be in its log."""

    host: HostId
    silent_ms: int
    match_index: Index = 0


@attrs.frozen(slots=True)
class FailedMove:
    """Moves of a replica to ``host`` have failed ``times`` times in a row, most recently ``ago_ms`` ago."""

    host: HostId
    times: int
    ago_ms: int


@attrs.frozen(slots=True)
class ReplicaReport:
    """The state of one replica, as reported to the planner."""

    shard: ShardId
    replica: ReplicaId
    term: Term
    leads: bool
    is_stopped: bool
    membership: Membership
    membership_index: Index
    commit_index: Index
    revision: Revision
    size_bytes: int
    """An estimate of the replica's size."""
    chunks: int = 0
    """The number of snapshot chunks that the replica has received."""
    sends_copy: bool = False
    """Whether the replica is sending a snapshot to a voter host."""
    heir: HostId = 0
    """From a leader: the host to which it is about to transfer the leadership, or 0."""
    followers: tuple[LastContact, ...] = ()
    """From a leader: its last contact with each other replica."""
    last_replica: ReplicaId = 0
    """From a leader: the highest replica id that the shard has assigned."""
    epoch: int = 0
    """The epoch of the last split that the replica has carried out or cancelled."""
    end: bytes = b""
    """The end of the replica's key range."""
    is_splitting: bool = False
    """From a leader: whether a split is in its log and the new shard has not committed an entry yet."""
    measured_bytes: int = 0
    """From a leader: the shard's size if it may be due for a split, and otherwise 0."""
    middle: bytes = b""
    """From a leader: the boundary at which to split the shard because of its size.

    Empty if the shard is not too large, or has no boundary that is worth a split.
    """
    is_measuring: bool = False
    """Only from hosts of 0.11.0, which read a shard to find its middle."""
    operations_per_second: int | None = None
    """From a leader: the shard's load in the last complete ``load_window_ms``; None if unknown."""
    load_boundary: bytes = b""
    """From a leader: a boundary at which a split would have spread the recent load; empty if there is none."""
    together_ms: int = 0
    """The remaining time for which the shard stays on the same hosts as the other half of its split."""
    retry_ms: int = 0
    """The remaining time before the planner may split the shard again after a cancelled split."""
    split_obstacle: str = ""
    """Why the replica cancelled the last split that it attempted as the leader; empty if that split succeeded."""
    reads: int = 0
    """The keys and the pages of scans that clients have requested from this replica."""


@attrs.frozen(slots=True)
class HostReport(AdminReply):
    """The state of one voter host, as reported to the planner."""

    host: HostId
    uptime_ms: int
    domain: str
    disk_bytes: int
    free_bytes: int
    manual_ms: int
    """The remaining time for which rebalancing is paused because of an operator's manual change at this host."""
    shard_map: ShardMap
    config: PlannerConfig
    replicas: tuple[ReplicaReport, ...]
    heard: tuple[LastContact, ...]
    """The last contact with each host that this host has been in contact with since it started."""
    setbacks: tuple[FailedMove, ...]
    """The failed moves that this host has recorded as the placement coordinator."""
    intent: tuple[Split, ...] = ()
    """The *split intent* that this host's replica of shard 1 stores: all completed splits, then the latest planned
    split.
    """
    level: int = 0
    """The feature level in use."""
    leader_priority: int = LEADER_PRIORITY_DEFAULT
    busy_percent: int | None = None
    """The share of the last ``load_window_ms`` for which the main loop was busy; None if unknown."""
    sustained_percent: int = 0
    """The share of CPU time that may justify a split (``BusyTime.sustained_percent``)."""
    is_throttled: bool = False
    """Whether the host gets too little CPU time to lead, or is busy with its restart."""
    has_slow_disk: bool = False
    """Whether recent log syncs took longer than ``election_timeout_ms``."""


KINDS: Final[list[RequestKind]] = [
    RequestKind("survey", HostReportRequest, HostReport, Right.PLAN),
    RequestKind("tellMap", PushMapRequest, AddressReply, Right.PLAN),
    RequestKind("move", MoveRequest, ChangeMembersReply, Right.PLAN, (TransferReply,)),
]
