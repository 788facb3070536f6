"""How a transaction queues for its keys at the leaders of their shards (docs/protocol/fairness.md).

Reservations are advisory: one that is refused, lost or expired costs only another attempt.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, Protocol

from shardraft.errors import DeadlineExceeded, NotLeader, ShardraftError
from shardraft.requests import ClientReply, ErrorReply
from shardraft.requests.reservations import ReserveReply, ReserveRequest
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import ShardMap
from shardraft.types import NEVER_US, ShardId
from shardraft_router.core.calls import Call
from shardraft_router.core.exchange import Exchange
from shardraft_router.core.routing.links import Link
from shardraft_router.core.routing.route import ShardRoute
from shardraft_router.core.tasks import Steps
from shardraft_router.core.transactions.key_queues import READS, WRITES
from shardraft_router.core.transactions.ranges import parts_of
from shardraft_router.core.writes import WriteLane

_HOLD_US_MAX: Final = 10_000_000
_MARGIN_US_MAX: Final = 100_000
_SESSION_PREFIX_BYTES: Final = 8
"""A router's session ids count up from a random number, so they share their first half."""
IN_TURN_SHARDS_MAX: Final = 4
"""More shards than this are reserved together. One at a time, the first grant could expire before the last arrives.

The transaction then asks all shards at once, without queueing, as it does to block writes. If one is contended, it
releases the later ones, renews the earlier ones while it queues there, and asks all again.
"""


class Pause(Call):
    """A step that makes the caller wait until ``deadline_us``, or until the transaction calls ``wake``.

    It must not occupy a call slot, or queued transactions would use up the slots that the first in the queue needs.
    """


class LeaderAccess(Protocol):
    """The part of ``RouterCore`` that reservations use."""

    @property
    def shard_map(self) -> ShardMap | None: ...

    def write_lane(self, routing_key: bytes) -> WriteLane: ...

    def commit_session(self, routing_key: bytes) -> bytes: ...


class ReserveAttempt:
    """One ``ReserveRequest``.

    The host may delay its reply until ``timeout_from_us``. After an error, ``reply`` is None.
    """

    def __init__(self, on_done: Callable[[], object] | None, route: ShardRoute | None = None) -> None:
        self.sent_us = self.timeout_from_us = 0
        self.shard: ShardId = 0 if route is None else route.shard.shard
        self._route = route
        self.is_done = False
        self.reply: ReserveReply | None = None
        self._on_done = on_done

    @property
    def is_granted(self) -> bool:
        return self.reply is not None and self.reply.granted

    def answered(self, link: Link, reply: ClientReply, now_us: int) -> None:
        if isinstance(reply, ReserveReply):
            self.reply = reply
            if reply.granted and self._route is not None:
                self._route.reached(link)
        elif isinstance(reply, ErrorReply) and isinstance(reply.error, NotLeader) and self._route is not None:
            # If the transaction only writes in this shard, no other request of the router would find the leader.
            self._route.refused(link, reply.error, now_us)
        self._finish()

    def lost(self, link: Link, now_us: int, reason: ShardraftError) -> None:
        self._finish()

    def _finish(self) -> None:
        self.is_done = True
        if self._on_done is not None:
            self._on_done()


class Reservation:
    """The reservation of keys for one call of ``transact``."""

    def __init__(
        self,
        core: LeaderAccess,
        exchange: Exchange,
        deadline_us: int,
        clock: Callable[[], int],
        wake: Callable[[], object],
    ) -> None:
        self._core = core
        self._exchange = exchange
        self._clock = clock
        self._wake = wake
        self._began_us = clock()
        self._deadline_us = deadline_us
        self._ticket = 0
        self._epoch = 0
        self._duration_us = 0
        self._blocks = False
        self._accesses: dict[bytes, int] = {}
        self._ranges: Sequence[KeyRange] = ()
        self._lowest_key = b""
        """Its shard coordinates the commit, in a session that may be from before the router replaced its ids."""
        self._links: dict[ShardId, Link] = {}
        """For each shard, the link to the leader at which this reservation may be queued or granted."""
        self.is_granted = False
        """Whether every leader that had to grant the reservation has done so."""

    def acquire(
        self,
        accesses: dict[bytes, int],
        duration_us: int,
        only_if_contended: bool,
        blocks: bool,
        ranges: Sequence[KeyRange] = (),
    ) -> Steps:
        """Acquire or renew the reservation of the keys in ``accesses``. Raises ``DeadlineExceeded``.

        With ``blocks``, the leaders refuse other writes to these keys, and to the user keys in ``ranges``.
        To avoid deadlock, the reservation waits in a shard only while it has none with a higher id.
        """
        shard_map = self._core.shard_map
        assert shard_map is not None
        ranges = tuple(ranges) if blocks else ()
        if accesses != self._accesses or ranges != self._ranges or shard_map.epoch != self._epoch:
            # Start again if the keys or the shard map have changed. After a split, this reservation would otherwise
            # wait in the child shard behind its own earlier request to the parent.
            self.release()
        self._epoch = shard_map.epoch
        self._accesses, self._ranges, self.is_granted = accesses, ranges, False
        self._ticket = self._ticket or self._exchange.take_request_id()
        self._duration_us, self._blocks = duration_us, blocks
        parts = self._keys_by_shard(shard_map)
        if blocks and parts:
            self._lowest_key = min([min(keys) for keys in parts])
        if len(parts) > (1 if blocks else IN_TURN_SHARDS_MAX):
            yield from self._acquire_together(parts, only_if_contended, blocks)
            return
        for keys in parts:
            yield from self._wait_in_queue(keys, only_if_contended and not self.is_granted, blocks, [])
            if not self._links:
                return

    def _acquire_together(self, parts: list[dict[bytes, int]], only_if_contended: bool, blocks: bool) -> Steps:
        """Ask all shards without queueing. If one is contended, queue there, and then ask all again."""
        while True:
            attempts = [self._send_request(keys, 0, only_if_contended, blocks) for keys in parts]
            for attempt in attempts:
                yield from self._await_reply(attempt, [])
            replies = [attempt.reply for attempt in attempts if attempt.reply is not None]
            if len(replies) < len(parts):
                self.release()
                return
            busy = [position for position, reply in enumerate(replies) if reply.contended and not reply.granted]
            if busy:
                first = busy[0]
                self._release_shards([attempt.shard for attempt in attempts[first:] if attempt.is_granted])
                yield from self._wait_in_queue(parts[first], False, False, parts[:first])
                if not self._links:
                    return
            elif not only_if_contended or not any(reply.granted for reply in replies):
                self.is_granted = not only_if_contended
                return
            only_if_contended = False

    def _wait_in_queue(
        self, keys: dict[bytes, int], only_if_contended: bool, blocks: bool, renewed: list[dict[bytes, int]]
    ) -> Steps:
        """Queue in one shard until it is this reservation's turn. After a refusal, ``_links`` is empty."""
        while True:
            attempt = self._send_request(keys, self._hold_ms(), only_if_contended, blocks)
            yield from self._await_reply(attempt, renewed)
            reply = attempt.reply
            if reply is None:
                self.release()  # Refused or lost: a read-only certificate, or a change of leader.
                return
            if reply.granted or not reply.contended:
                self.is_granted = self.is_granted or reply.granted
                return
            if self._hold_ms() == 0:
                raise _timeout_error()

    def _await_reply(self, attempt: ReserveAttempt, renewed: list[dict[bytes, int]]) -> Steps:
        """Wait for ``attempt``, and meanwhile keep the shards of ``renewed`` reserved, without blocking writes."""
        renewal_us = 0 if renewed else NEVER_US
        while not attempt.is_done:
            now_us = self._clock()
            if now_us >= self._deadline_us:
                raise _timeout_error()
            if now_us >= renewal_us:
                renewal_us = now_us + self._duration_us // 2
                for keys in renewed:
                    self._send_request(keys, 0, False, False, wakes=False)
            yield Pause(min(renewal_us, self._deadline_us))

    def renew_for_commit(self) -> None:
        """Renew a reservation that blocks writes in several shards, because their commit may outlast the function."""
        if not self._blocks or len(self._links) < 2:
            return
        shard_map = self._core.shard_map
        if shard_map is not None and shard_map.epoch == self._epoch:
            for keys in self._keys_by_shard(shard_map):
                self._send_request(keys, 0, False, True, wakes=False)

    def release(self) -> None:
        """Release the reservation, or leave the leaders' queues, without waiting for replies."""
        if self._links:
            self._release_shards(list(self._links))
        self.is_granted = False

    def _release_shards(self, shards: list[ShardId]) -> None:
        exchange = self._exchange
        for shard in shards:
            link = self._links.pop(shard, None)
            if link is not None and link.up:
                request = ReserveRequest(exchange.take_request_id(), shard, self._ticket)
                exchange.send(link, ReserveAttempt(None), request, self._clock())

    def _keys_by_shard(self, shard_map: ShardMap) -> list[dict[bytes, int]]:
        by_shard: dict[ShardId, dict[bytes, int]] = {}
        for key, access in self._accesses.items():
            owner, routing_key = shard_map.locate(key)
            by_shard.setdefault(owner.shard, {})[routing_key] = access
        for keys in self._ranges:
            # A request needs a key. Every shard of the range gets one, even if it has no rows.
            for part in parts_of(shard_map, keys):
                start = part.span.start
                by_shard.setdefault(shard_map.shard_of(start).shard, {}).setdefault(start, READS)
        return [by_shard[shard] for shard in sorted(by_shard)]

    def _hold_ms(self) -> int:
        """Return how long the leader may defer its reply to the next request; 0 if the transaction should stop waiting.

        This is only a fraction of the timeout, so that a dead leader is noticed in time. Waiting also ends before the
        deadline: under overload, the first transaction in the queue would otherwise time out while it runs.
        """
        third_us = (self._deadline_us - self._began_us) // 3
        left_us = self._deadline_us - min(third_us, _MARGIN_US_MAX) - self._clock()
        return max(0, min(left_us, third_us, _HOLD_US_MAX)) // 1000

    def _send_request(
        self, keys: dict[bytes, int], hold_ms: int, only_if_contended: bool, blocks: bool, wakes: bool = True
    ) -> ReserveAttempt:
        lane, now_us = self._core.write_lane(next(iter(keys))), self._clock()
        attempt, link = ReserveAttempt(self._wake if wakes else None, lane.route), lane.route.link(now_us)
        if link is None:
            attempt.is_done = True
            return attempt
        request = ReserveRequest(
            self._exchange.take_request_id(),
            attempt.shard,
            self._ticket,
            tuple([key for key, access in keys.items() if not access & WRITES]),
            tuple([key for key, access in keys.items() if access & WRITES]),
            (now_us - self._began_us) // 1000,
            hold_ms,
            self._duration_us // 1000,
            only_if_contended,
            blocks,
            tuple([bound for keys in self._ranges for bound in (keys.start, keys.end)]),
            self._core.commit_session(self._lowest_key)[:_SESSION_PREFIX_BYTES] if blocks else b"",
        )
        self._links[request.shard] = link
        self._exchange.send(link, attempt, request, now_us)
        attempt.timeout_from_us += 1000 * request.hold_ms
        return attempt


def _timeout_error() -> DeadlineExceeded:
    return DeadlineExceeded(
        "the transaction timed out behind others that use the same keys; it was not applied: "
        "run fewer at once, or raise timeout_seconds"
    )
