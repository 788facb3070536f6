"""Logs who requests administrative changes and backups (docs/operate/monitoring.md, "The audit trail").

``name`` and ``serial`` are ``none`` without TLS, on outbound connections, and for a certificate that is expired or
from an unknown CA. Control characters in names are escaped. One command causes several lines if it changes
several shards, or retries. The planner's requests carry the certificate of the host on which it runs, which logs
their reasons as ``planner-step``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import attrs

from shardraft.requests import ClientRequest, admin, archive, placement, recovery, splits
from shardraft.requests.table import REQUEST_KINDS
from shardraft.shards.marks import Mark, MarkKind, without_remaining_time
from shardraft.shards.shard_map import ShardMap
from shardraft.shards.splits import SHARDS_MAX
from shardraft.transport.connection import Connection
from shardraft.transport.log_events import AdminRequested, Record
from shardraft.types import LEVEL_NOT_HELD, NO_SHARD, ShardId

ACTIONS: Final[dict[type, tuple[str, tuple[str, ...]]]] = {
    admin.TransferRequest: ("transfer", ("shard", "host")),
    admin.CompactRequest: ("compact", ("shard",)),
    admin.ChangeMembersRequest: ("change-members", ("shard", "add", "remove")),
    admin.AddressRequest: ("set-address", ("host", "endpoint")),
    admin.HoldLevelRequest: ("hold-level", ("level",)),
    placement.PushMapRequest: ("update-map", ()),
    placement.MoveRequest: ("move", ("shard", "add", "remove", "lead")),
    splits.RecordSplitRequest: ("record-split", ()),
    splits.SplitRequest: ("split", ("shard",)),
    recovery.FetchRequest: ("backup", ()),
    archive.ArchivedRequest: ("archive", ()),
    archive.EntriesRequest: ("archive", ()),
    recovery.ReplayRequest: ("replay-log", ("shard", "child")),
    recovery.FenceRequest: ("fence", ("hosts",)),
    recovery.ForceRecoverRequest: ("recover", ("shard",)),
}
"""The action and the logged fields of each audited request. Other fields may contain users' keys or values."""
UNAUDITED: Final = frozenset(REQUEST_KINDS.keys() - ACTIONS.keys() - {recovery.InventoryRequest})

_SETTINGS: Final = {
    MarkKind.DRAIN: ("host {} not drained", "host {} drained"),
    MarkKind.AWAY: ("host {} not away", "host {} away"),
    MarkKind.PLANNER_OFF: ("planner on", "planner off"),
    MarkKind.RESHAPE: ("reshaping off", "reshaping on"),
    MarkKind.EXPECTED_LEARNER: ("learner {} not expected", "learner {} expected"),
    MarkKind.EXPECTED_ARCHIVE: ("archive not expected", "archive expected within {1} s"),
}
"""The descriptions of a cleared and of a set mark."""


class ConnectionAudit:
    """Logs the authorized requests of one client before they are carried out.

    A host's planner is not exempt, because a stolen host certificate can make the same requests.
    """

    def __init__(self, connection: Connection, shard_map: Callable[[], ShardMap | None], record: Record) -> None:
        self._connection = connection
        self._shard_map = shard_map
        self._record = record
        self._fetched: set[ShardId] = set()
        """The shards that the logged backup has begun to fetch."""
        self._replayed: tuple[ShardId, ShardId] | None = None
        self._is_archiver = False
        self._steps: dict[tuple[type, ShardId], object] = {}
        """The last planner step that was logged, by the kind of its request and its shard."""

    def log(self, request: ClientRequest) -> None:
        """Log ``request``, whose class must not be in ``UNAUDITED``."""
        if not self._begins_action(request):
            return
        action, fields = ACTIONS[type(request)]
        details = [f"{name} {_text_of(getattr(request, name))}" for name in fields]
        if isinstance(request, admin.HoldLevelRequest) and request.level == LEVEL_NOT_HELD:
            details = ["released"]
        if isinstance(request, placement.PushMapRequest) and (marks := self._new_marks(request.shard_map)):
            action = "change-settings"
            details = [_SETTINGS[mark.kind][bool(mark.value)].format(mark.host, mark.value) for mark in marks]
        self._record(AdminRequested(action, ", ".join(details), self._connection.remote, *self._connection.holder))

    def _begins_action(self, request: ClientRequest) -> bool:
        """Returns False for a trial, and for a request that continues an action that was logged already."""
        if isinstance(request, recovery.InventoryRequest):  # Each backup begins with one.
            self._fetched.clear()
            return False
        if isinstance(request, recovery.FetchRequest):
            is_resumed = request.fetch_id != 0 and not self._fetched
            return (request.number == 0 or is_resumed) and self._begins_backup(request.shard)
        if isinstance(request, archive.ArchivedRequest | archive.EntriesRequest):
            was_archiver, self._is_archiver = self._is_archiver, True
            return not was_archiver
        if isinstance(request, recovery.ReplayRequest):
            previous, self._replayed = self._replayed, (request.shard, request.child)
            return previous != self._replayed
        if (step := _step_of(request)) is not None:
            return self._begins_step(type(request), *step)
        return not (isinstance(request, recovery.FenceRequest) and request.is_trial)

    def _begins_step(self, kind: type, shard: ShardId, step: object) -> bool:
        """The planner repeats a refused step in each round, for example a split for as long as a backup runs."""
        if self._steps.get((kind, shard)) == step:
            return False
        if len(self._steps) >= SHARDS_MAX:
            self._steps.clear()
        self._steps[kind, shard] = step
        return True

    def _begins_backup(self, shard: ShardId) -> bool:
        """A backup fetches each shard once, so a repeated shard belongs to the next backup."""
        if shard in self._fetched or len(self._fetched) >= SHARDS_MAX:
            self._fetched.clear()
        self._fetched.add(shard)
        return len(self._fetched) == 1

    def _new_marks(self, pushed: ShardMap) -> list[Mark]:
        own = self._shard_map()
        versions = {} if own is None else {(mark.kind, mark.host): mark.version for mark in own.marks}
        return [mark for mark in pushed.marks if mark.version > versions.get((mark.kind, mark.host), -1)]


def _step_of(request: ClientRequest) -> tuple[ShardId, object] | None:
    """Return the shard of a planner step, and a value that is equal for all its attempts. None for other requests.

    At most one attempt takes effect, so omitting the others hides no change. That does not hold for a leadership
    transfer, which the planner retries with a backoff instead.
    """
    if isinstance(request, splits.RecordSplitRequest):
        return request.shard, request.previous_epoch  # The boundary may differ between attempts.
    if isinstance(request, splits.SplitRequest):
        return request.shard, hash(request.intent)
    if isinstance(request, placement.MoveRequest) and not request.lead:
        return request.shard, (request.membership_index, request.add, request.remove)
    if isinstance(request, placement.PushMapRequest):
        marks = tuple(without_remaining_time(request.shard_map.marks))
        return NO_SHARD, attrs.evolve(request.shard_map, marks=marks)
    return None


def _text_of(value: object) -> str:
    text = ",".join(map(str, value)) if isinstance(value, tuple) else str(value)
    return text or "none"
