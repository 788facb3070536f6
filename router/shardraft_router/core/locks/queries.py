"""How a claim finds its position in the queue of a lock."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Sequence

import attrs

from shardraft.errors import ErrorCode, ProtocolError, ShardraftError
from shardraft.reporting import shown
from shardraft.requests import ClientReply, ErrorReply, PollProgress
from shardraft.requests.locks import CLAIM_ID_BYTES, LockReply
from shardraft.types import NO_HOST, HostId, Revision
from shardraft_router.core.routing.links import Link


@attrs.frozen(slots=True)
class Contender:
    """A holder of a lock or a waiter: the ``name`` it gave, its fencing number, and the key of its claim.

    ``client_name`` is that of the router that last wrote or renewed the claim; empty if the shard's leader has not seen
    such a write.
    """

    name: bytes
    fencing: Revision
    key: bytes
    client_name: str = attrs.field(default="", eq=False)


def _unpickle_contender(contender: object, state: dict[str, object]) -> None:
    """Pickles of version 0.6.0 and earlier lack ``client_name``."""
    for name, value in {"client_name": "", **state}.items():
        object.__setattr__(contender, name, value)


setattr(Contender, "__setstate__", _unpickle_contender)  # noqa: B010 (The compiled build replaces it with its own.)


class LockQuery:
    """One ``LockRequest`` to ``host``. It is not retried. The host may delay its reply until ``timeout_from_us``."""

    def __init__(self, on_done: Callable[[], object]) -> None:
        self.host: HostId = NO_HOST
        self.sent_us = self.timeout_from_us = 0
        self.reply: LockReply | None = None
        self.error: ShardraftError | None = None
        self.period_us = 0
        """The longest time between two progress reports, if the query stands."""
        self._on_done = on_done

    @property
    def is_done(self) -> bool:
        return self.reply is not None or self.error is not None

    def answered(self, link: Link, reply: ClientReply, now_us: int) -> None:
        if isinstance(reply, LockReply):
            self.reply = reply
        elif isinstance(reply, ErrorReply):
            self.error = reply.error
        else:
            raise ProtocolError(ErrorCode.INVALID_ARGUMENT, f"{type(reply).__name__} is not a reply to a lock request")
        self._on_done()

    def progressed(self, link: Link, progress: PollProgress, now_us: int) -> None:
        self.timeout_from_us = now_us + self.period_us

    def lost(self, link: Link, now_us: int, reason: ShardraftError) -> None:
        self.error = reason
        self._on_done()


def describe_holder(reply: LockReply) -> str:
    """Name the holder for the text of ``LockHeld``."""
    name, client = shown(reply.holder_name), reply.holder_client
    if not client or client == name:
        return name or "somebody else"
    return f"{name} (client {client})" if name else f"client {client}"


def reply_from_scan(contenders: Sequence[Contender], key: bytes, revision: Revision) -> LockReply:
    """Build the reply about the claim ``key`` from a scan of the queue, for hosts that do not support
    ``LockRequest``.
    """
    for position, own in enumerate(contenders):
        if own.key == key:
            holder, previous = contenders[0], contenders[position - 1] if position else Contender(b"", 0, b"")
            holder_id, previous_id = holder.key[-CLAIM_ID_BYTES:], previous.key[-CLAIM_ID_BYTES:]
            return LockReply(
                0, revision, own.fencing, holder_id, holder.fencing, holder.name, previous_id, previous.fencing
            )
    return LockReply(0, revision, 0, b"", 0, b"", b"", 0)


class LocalWaiters:
    """One router's waiters for one lock.

    Only the first of them can be the next holder, so only it queries the leader.
    """

    def __init__(self) -> None:
        self.count = 0
        """The number of waiters, including those whose put is in flight and that have no fencing number yet."""
        self._fencings: list[Revision] = []
        self._wakers: dict[Revision, Callable[[], object]] = {}

    def is_first(self, fencing: Revision) -> bool:
        return self._fencings[0] == fencing

    def add(self, fencing: Revision, wake: Callable[[], object]) -> None:
        insort(self._fencings, fencing)
        self._wakers[fencing] = wake

    def remove(self, fencing: Revision) -> None:
        position = bisect_left(self._fencings, fencing)
        del self._fencings[position]
        del self._wakers[fencing]
        if position == 0 and self._fencings:
            self._wakers[self._fencings[0]]()
