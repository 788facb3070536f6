"""The state of a host's subscriptions and polls, and of their searches through each shard's history."""

from __future__ import annotations

from typing import Final

from shardraft.config import Limits
from shardraft.host.replica import Replica
from shardraft.host.watches.standing import StandingPoll
from shardraft.requests import ChangesRequest, ChangesStatus, ShardChanges, ShardCursor
from shardraft.requests.data import PageOutline, PagePart
from shardraft.types import Revision, ShardId

_SUBSCRIPTION_BYTES: Final = 4096
"""The approximate memory overhead of a subscription and its poll."""
_BOUND_BYTES: Final = 96
"""The approximate memory overhead of each start or end key of a subscription's ranges, including the index."""


class Subscription:
    """The key ranges that one client watches. The host keeps them between polls, so that they are sent only once."""

    def __init__(self, serial: int, connection: int, request: ChangesRequest) -> None:
        self.serial = serial
        self.connection = connection
        self.number = request.subscription
        self.slot_bytes = request.slot_bytes
        bounds = request.bounds
        self.bounds = bounds
        self.size_bytes = _SUBSCRIPTION_BYTES + _BOUND_BYTES * len(bounds) + sum(map(len, bounds))
        self.poll: HeldPoll | None = None
        self.paced_until_us = 0
        """Before this time, a poll holds back the changes that it has found (``SHARD_PACE_US``)."""


class ShardSearch:
    """One poll's position in the history of one shard, and the changes that it has found there."""

    def __init__(self, cursor: ShardCursor) -> None:
        self.shard = cursor.shard
        self.end = cursor.end
        self.revision = cursor.after
        self.sent_revision = cursor.after
        """The revision up to which the client has been sent the changes."""
        self.applied_index = 0
        self.awaits_fill = False
        self.is_parked = False
        """If true, no watched key has changed between ``revision`` and ``WatchedShard.revision``."""
        self.status = ChangesStatus.BEHIND
        self.keys: list[bytes] = []
        self.values: list[bytes | None] = []
        self.revisions: list[Revision] = []
        self.unfinished = 0
        """How many of the last changes belong to an entry inside which the search has stopped."""
        self.awaited = cursor.awaited
        self.is_full = cursor.is_full
        self.parts: list[PagePart] = []
        self.has_atomic_write = False
        """Whether the poll wants outlines, and the changes include some of an atomic write with several of them."""

    def result(self, is_proved: bool, age_us: int | None, outline: PageOutline | None) -> ShardChanges:
        return ShardChanges(
            self.status, is_proved, self.applied_index, self.revision, self.keys, self.values, self.revisions, age_us,
            self.unfinished if self.status is ChangesStatus.BEHIND else None, outline,
        )  # fmt: skip


class HeldPoll:
    """A ``ChangesRequest`` that has not been answered yet."""

    def __init__(
        self, serial: int, subscription: Subscription, request: ChangesRequest, limits: Limits, window_bytes: int
    ) -> None:
        self.serial = serial
        self.subscription = subscription
        self.request = request
        self.searches = [ShardSearch(cursor) for cursor in request.cursors]
        self.by_shard = {search.shard: search for search in self.searches}
        self.unchecked = dict(self.by_shard)
        """The searches that are behind, or whose shards have changed since they were last checked."""
        self.changes_left = min(request.limit, limits.scan_entries_max)
        self.bytes_left = min(limits.page_bytes_max, window_bytes)
        self.reply_changes = self.changes_left // 2
        self.reply_bytes = self.bytes_left // 2
        """The parts of the limits that pages leave for the reply. Otherwise a limit could divide any small batch."""
        self.changed: dict[ShardId, ShardSearch] = {}
        """The searches that have found changes, which must be streamed or answered."""
        self.is_streaming = False
        """Whether changes may be streamed. This begins when the standing poll first parks.

        A poll that finds changes on arrival is answered. So under steady writes, the client's round trips group them.
        """
        self.is_over = False
        """Whether the poll's ``hold_ms`` has passed."""
        self.arrived_us = 0
        self.over_us = 0
        """When the poll's ``hold_ms`` passes."""
        self.has_error = False
        """Whether a shard has an error status. The reply must not wait: another search would continue after a gap."""
        self.is_paced = False
        """Whether the poll has a result, and waits for ``Subscription.paced_until_us``."""
        self.standing: StandingPoll | None = None

    @property
    def has_result(self) -> bool:
        return bool(self.changed)

    @property
    def is_full(self) -> bool:
        return self.changes_left <= 0 or self.bytes_left <= 0


class WatchedShard:
    """The polls that wait for one shard, and the state of its replica up to which changes have woken them."""

    def __init__(self, replica: Replica | None) -> None:
        self.polls: dict[int, HeldPoll] = {}
        self.awaiting: dict[int, HeldPoll] = {}
        """The polls that await a transaction here. Any entry wakes them, because it may take or release a hold."""
        self.replica: Replica | None = None
        """None if the host had no serving replica."""
        self.applied_index = 0
        self.revision = 0
        self.end = b""
        self.was_matched = False
        """Whether the last applied entries changed a watched key."""
        self.advance(replica)

    def advance(self, replica: Replica | None) -> None:
        """Record the current state of ``replica``. The polls that its changes affect must have been woken."""
        if replica is None or not replica.serving:
            self.replica, self.applied_index, self.revision = None, 0, 0
            return
        machine = replica.machine
        self.replica, self.end = replica, machine.key_range.end
        self.applied_index, self.revision = machine.last_applied, machine.revision

    def is_covered_by_history(self, replica: Replica) -> bool:
        """Return whether the history has all that happened since ``advance``. It lacks splits and snapshots."""
        machine = replica.machine
        if replica.installing or machine.key_range.end != self.end:
            return False
        return replica.history.first_revision() <= self.revision <= machine.revision

    def unpark(self, search: ShardSearch) -> None:
        """Move a parked search past the entries that did not wake it, which may have left the history since."""
        if search.is_parked:
            search.is_parked = False
            search.revision = max(search.revision, self.revision)
            search.applied_index = max(search.applied_index, self.applied_index)
