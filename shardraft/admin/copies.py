"""The snapshot transfers that a cluster reports, and the deadline of a command that waits for them."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import Any, Final

import attrs

from shardraft.reporting import named, size_in_words
from shardraft.requests.admin import StatusReply
from shardraft.types import HostId, ShardId

WAIT_SECONDS_DEFAULT: Final = 600
"""How long a command without an explicit timeout waits after the last progress of a copy."""
REPORT_SECONDS: Final = 5
"""The time between two reports of a waiting command about its copies."""
IDLE_SECONDS_MAX: Final = 30
"""A copy that has received no chunk for longer than this is reported as stalled."""


@attrs.frozen(slots=True)
class Copy:
    """A snapshot of ``shard`` that ``host`` receives or waits for. None means unknown."""

    host: HostId
    is_learner: bool
    shard: ShardId
    copied_bytes: int = 0
    total_bytes: int | None = None
    idle_seconds: int | None = None

    @property
    def receiver(self) -> str:
        return f"{'learner' if self.is_learner else 'host'} {self.host}"

    @property
    def is_advancing(self) -> bool:
        return self.idle_seconds is not None and self.idle_seconds <= IDLE_SECONDS_MAX

    def progress_in_words(self) -> str:
        if not self.copied_bytes:
            return "waiting for the sender"
        total = "an unknown total" if self.total_bytes is None else size_in_words(self.total_bytes)
        amount = f"{size_in_words(self.copied_bytes)} of {total}"
        if self.copied_bytes == self.total_bytes:
            return f"{amount}, installing"
        return amount if self.is_advancing else f"{amount}, stalled for {self.idle_seconds:,} s"


def copies_in(replies: Sequence[StatusReply]) -> list[Copy]:
    """Return the copies that ``replies`` report, sorted by receiver and shard."""
    reporting = {reply.host for reply in replies}
    copies = {(reply.host, shard): Copy(reply.host, reply.tier > 0, shard) for reply, shard in _awaited(replies)}
    for reply in replies:
        for each in reply.snapshots:
            # A sender only estimates the bytes, so the receiver's own report takes precedence.
            if each.host == reply.host or each.host not in reporting:
                is_child = any(child.host == each.host for child in reply.children)
                progress = each.copied_bytes, each.total_bytes, each.idle_ms // 1000
                copies[each.host, each.shard] = Copy(each.host, is_child or reply.tier > 0, each.shard, *progress)
    return [copies[key] for key in sorted(copies)]


def _awaited(replies: Sequence[StatusReply]) -> Iterator[tuple[StatusReply, ShardId]]:
    """Yield each process that has answered and needs a snapshot, with the shard."""
    answered = {reply.host: reply for reply in replies}
    for reply in replies:
        for status in reply.shards:
            if status.following == "copying":
                yield reply, status.shard
            hosts = [status.membership.host_of(each.replica) for each in status.followers if each.copying]
            yield from ((answered[host], status.shard) for host in hosts if host in answered)


def copies_to_hosts(replies: Sequence[StatusReply]) -> list[Copy]:
    return [each for each in copies_in(replies) if not each.is_learner]


def may_be_queued(copies: Sequence[Copy]) -> bool:
    """Return whether ``copies`` may be waiting for others, because a sender runs only ``snapshots_max`` at once."""
    return bool(copies) and not any(each.is_advancing for each in copies)


def copies_as_value(replies: Sequence[StatusReply]) -> list[dict[str, Any]]:
    return [attrs.asdict(each) for each in copies_in(replies)]


def grouped_copies(copies: Iterable[Copy]) -> list[tuple[Copy, str]]:
    """Return each copy with the name of its shard. A receiver may wait for hundreds, so one stands for all of those."""
    groups: dict[tuple[HostId, ShardId | None], list[Copy]] = {}
    for each in copies:
        groups.setdefault((each.host, each.shard if each.copied_bytes else None), []).append(each)
    return [(group[0], named("shard", [each.shard for each in group])) for group in groups.values()]


def copy_lines(copies: Iterable[Copy]) -> list[str]:
    """Return a line for each receiver, such as "host 4 is copying shard 1 (3 MiB of 8 MiB)"."""
    parts: dict[str, list[str]] = {}
    for copy, shards in grouped_copies(copies):
        parts.setdefault(copy.receiver, []).append(f"{shards} ({copy.progress_in_words()})")
    return [f"{receiver} is copying {', '.join(each)}" for receiver, each in parts.items()]


def with_copies(text: str, copies: Iterable[Copy]) -> str:
    return "; ".join([text, *copy_lines(copies)])


class CopyDeadline:
    """The end of a wait. An explicit timeout is fixed; the default one restarts with each progress of a copy."""

    def __init__(self, timeout_seconds: float | None, now_seconds: float) -> None:
        self._is_fixed = timeout_seconds is not None
        self.timeout_seconds = WAIT_SECONDS_DEFAULT if timeout_seconds is None else timeout_seconds
        self._since_seconds = now_seconds
        self._furthest_bytes: dict[Hashable, int] = {}
        """Only bytes beyond these are progress, or a copy that keeps starting again would prolong the wait forever."""

    def observe(self, copies: Iterable[Copy], now_seconds: float) -> None:
        for each in copies:
            self.observe_bytes((each.host, each.shard), each.copied_bytes, now_seconds)

    def observe_bytes(self, key: Hashable, copied_bytes: int | None, now_seconds: float) -> None:
        if not self._is_fixed and copied_bytes and copied_bytes > self._furthest_bytes.get(key, 0):
            self._furthest_bytes[key], self._since_seconds = copied_bytes, now_seconds

    def has_passed(self, now_seconds: float) -> bool:
        return now_seconds - self._since_seconds >= self.timeout_seconds
