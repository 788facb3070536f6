"""What a client asks of a host and what it is answered: one frozen class each.

``request_id`` is the client's own number, unique on its connection; the reply echoes it.
Deadlines travel as remaining milliseconds, never as a time of day. Keys are routing keys.
"""

from typing import TypeAlias

from shardraft.requests.admin import (
    UNKNOWN_LEVELS,
    UNKNOWN_MEMBERSHIP,
    ChangeMembersReply,
    ChangeMembersRequest,
    ChildStatus,
    FollowerStatus,
    HoldLevelReply,
    HoldLevelRequest,
    LearnerPlace,
    LevelStatus,
    MapReply,
    MapRequest,
    PlaceReply,
    PlaceRequest,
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
from shardraft.requests.placement import MoveRequest, SurveyReply, SurveyRequest, TellMapRequest
from shardraft.requests.recovery import RescueReply, RescueRequest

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
    "LearnerPlace",
    "LevelStatus",
    "MapReply",
    "MapRequest",
    "NO_KEYS",
    "PlaceReply",
    "PlaceRequest",
    "ReadReply",
    "ReadRequest",
    "Refused",
    "RoomStatus",
    "ScanReply",
    "ScanRequest",
    "ShardChanges",
    "ShardCursor",
    "ShardStatus",
    "SnapshotReply",
    "SnapshotRequest",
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
    WriteRequest
    | ReadRequest
    | ScanRequest
    | ChangesRequest
    | MapRequest
    | StatusRequest
    | TransferRequest
    | SnapshotRequest
    | RescueRequest
    | ChangeMembersRequest
    | PlaceRequest
    | HoldLevelRequest
    | SurveyRequest
    | TellMapRequest
    | MoveRequest
)
ClientReply: TypeAlias = (
    WriteReply
    | ReadReply
    | ScanReply
    | ChangesReply
    | MapReply
    | StatusReply
    | TransferReply
    | SnapshotReply
    | RescueReply
    | ChangeMembersReply
    | PlaceReply
    | HoldLevelReply
    | SurveyReply
    | ErrorReply
)
