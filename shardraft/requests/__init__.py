"""What a client asks of a host and what it is answered: one frozen class each.

``request_id`` is the client's own number, unique on its connection; the reply echoes it.
Deadlines travel as remaining milliseconds, never as a time of day. Keys are routing keys.
"""

from typing import TypeAlias

from shardraft.requests.admin import (
    UNKNOWN_LEVELS,
    UNKNOWN_MEMBERSHIP,
    AddressReply,
    AddressRequest,
    AdminReply,
    AdminRequest,
    ChangeMembersReply,
    ChangeMembersRequest,
    ChildStatus,
    CompactReply,
    CompactRequest,
    DiskStatus,
    FollowerStatus,
    HoldLevelReply,
    HoldLevelRequest,
    LearnerAddress,
    LearnerPlace,
    LevelStatus,
    MapReply,
    MapRequest,
    PlaceReply,
    PlaceRequest,
    Readiness,
    Refused,
    RoomStatus,
    ShardStatus,
    SnapshotReply,
    SnapshotRequest,
    StatusReply,
    StatusRequest,
    TransferReply,
    TransferRequest,
)
from shardraft.requests.data import (
    NO_KEYS,
    ChangesReply,
    ChangesRequest,
    ChangesStatus,
    Consistency,
    ErrorReply,
    ReadReply,
    ReadRequest,
    ScanReply,
    ScanRequest,
    ShardChanges,
    ShardCursor,
    WriteReply,
    WriteRequest,
)
from shardraft.requests.locks import LockReply, LockRequest
from shardraft.requests.reservations import ReserveReply, ReserveRequest

__all__ = [
    "ChangeMembersReply",
    "ChangeMembersRequest",
    "ChangesReply",
    "ChangesRequest",
    "ChangesStatus",
    "ChildStatus",
    "ClientReply",
    "ClientRequest",
    "Consistency",
    "ErrorReply",
    "FollowerStatus",
    "HoldLevelReply",
    "HoldLevelRequest",
    "LearnerAddress",
    "LevelStatus",
    "LockReply",
    "LockRequest",
    "MapReply",
    "MapRequest",
    "NO_KEYS",
    "AddressReply",
    "AddressRequest",
    "ReadReply",
    "ReadRequest",
    "Readiness",
    "Refused",
    "ReserveReply",
    "ReserveRequest",
    "DiskStatus",
    "ScanReply",
    "ScanRequest",
    "ShardChanges",
    "ShardCursor",
    "ShardStatus",
    "CompactReply",
    "CompactRequest",
    "StatusReply",
    "StatusRequest",
    "TransferReply",
    "TransferRequest",
    "UNKNOWN_LEVELS",
    "UNKNOWN_MEMBERSHIP",
    "WriteReply",
    "WriteRequest",
]

ClientRequest: TypeAlias = (
    WriteRequest | ReadRequest | ScanRequest | ChangesRequest | LockRequest | ReserveRequest | AdminRequest
)
ClientReply: TypeAlias = (
    WriteReply | ReadReply | ScanReply | ChangesReply | LockReply | ReserveReply | ErrorReply | AdminReply
)

# The names in 0.2.0.
__all__ += ["LearnerPlace", "PlaceReply", "PlaceRequest", "RoomStatus", "SnapshotReply", "SnapshotRequest"]
