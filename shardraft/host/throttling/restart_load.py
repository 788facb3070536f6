"""Detects that a host is still busy with its restart, so that it asks for no leaderships yet."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.host.context import HostContext
from shardraft.types import Index, ShardId

ADMITTING_US_MAX: Final = 60_000_000
"""For at most this long after its start, a host that cannot admit its clients yet counts as busy."""
APPLYING_US_MAX: Final = 600_000_000
"""For at most this long after its start, a host that has committed entries left to apply counts as busy."""
RECOVERED_US: Final = 30_000_000
"""That time ends once the host has caught up and leads a shard, or else this long after it has caught up."""


class RestartLoad:
    """The driver calls both checks about once a second, from the start of the host.

    They call ``publish`` with the time while the host is busy, and once more afterwards.
    """

    def __init__(self, context: HostContext, publish: Callable[[int], None]) -> None:
        self._is_admitting = False
        """Whether the host's time goes into the handshakes of waiting clients."""
        self._admitting_until_us: int | None = None
        self._is_applying = False
        """Whether the host is at least a second behind in applying committed entries."""
        self._applying_until_us: int | None = None
        self._commit_indexes: dict[ShardId, Index] = {}
        """Each voter's commit index at the last ``check_unapplied``."""
        self._voters = context.voters
        self._publish = publish

    @property
    def is_busy(self) -> bool:
        return self._is_admitting or self._is_applying

    def report_admission(self, is_behind: bool, now_us: int) -> bool:
        """Record whether clients wait to be admitted. Returns whether the host needs a turn."""
        if self._admitting_until_us is None:
            self._admitting_until_us = now_us + ADMITTING_US_MAX
        was_admitting = self._is_admitting
        self._is_admitting = is_behind and now_us < self._admitting_until_us
        if not was_admitting and not self._is_admitting:
            return False
        self._publish(now_us)
        return True

    def check_unapplied(self, now_us: int) -> bool:
        """Check whether the entries that the host has missed are applied. Returns whether the host needs a turn.

        A leader sees only that this host has stored its entries. As a leader, this host would make all calls wait
        until it has applied them.
        """
        if self._applying_until_us is None:
            self._applying_until_us = now_us + APPLYING_US_MAX
        is_recent = now_us < self._applying_until_us
        voters = [each for each in self._voters.values() if not each.stopped] if is_recent else []
        was_applying, earlier = self._is_applying, self._commit_indexes
        self._is_applying = any(each.machine.last_applied < earlier.get(each.shard, 0) for each in voters)
        self._commit_indexes = {each.shard: each.raft.commit_index for each in voters}
        if voters and not self._is_applying and all(each.has_applied_backlog for each in voters):
            # The host has recovered. A load may delay it again, and each change of the flag would wake all its groups.
            leads = any(each.raft.leading is not None for each in voters)
            self._applying_until_us = min(self._applying_until_us, now_us + (0 if leads else RECOVERED_US))
        if not was_applying and not self._is_applying:
            return False
        self._publish(now_us)
        return True
