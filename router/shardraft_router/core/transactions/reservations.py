"""How a transaction queues for its keys at the leaders of their shards (docs/protocol/fairness.md).

Reservations are advisory: one that is refused, lost or expired costs only another attempt.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, Protocol

from shardraft.errors import DeadlineExceeded, ShardraftError
from shardraft.requests import ClientReply
from shardraft.requests.reservations import ReserveReply, ReserveRequest
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import ShardMap
from shardraft.types import ShardId
from shardraft_router.core.calls import Call
from shardraft_router.core.exchange import Exchange
from shardraft_router.core.routing.links import Link
from shardraft_router.core.tasks import Steps
from shardraft_router.core.transactions.key_queues import READS, WRITES
from shardraft_router.core.transactions.ranges import parts_of
from shardraft_router.core.writes import WriteLane

_HOLD_US_MAX: Final = 10_000_000
_MARGIN_US_MAX: Final = 100_000


class Pause(Call):
    """A step that makes the caller wait until ``deadline_us``, or until the transaction calls ``wake``.

    It must not occupy a call slot, or queued transactions would use up the slots that the first in the queue needs.
    """


class LeaderAccess(Protocol):
    """The part of ``RouterCore`` that reservations use."""

    @property
    def shard_map(self) -> ShardMap | None: ...

    def write_lane(self, routing_key: bytes) -> WriteLane: ...


class ReserveAttempt:
    """One ``ReserveRequest``.

    The host may delay its reply until ``timeout_from_us``. After an error, ``reply`` is None.
    """

    def __init__(self, on_done: Callable[[], object] | None) -> None:
        self.sent_us = self.timeout_from_us = 0
        self.is_done = False
        self.reply: ReserveReply | None = None
        self._on_done = on_done

    def answered(self, link: Link, reply: ClientReply, now_us: int) -> None:
        if isinstance(reply, ReserveReply):
            self.reply = reply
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
        self._accesses: dict[bytes, int] = {}
        self._ranges: Sequence[KeyRange] = ()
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
        Shards are reserved one at a time in order of shard id, to avoid deadlock.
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
        for keys in self._keys_by_shard(shard_map):
            while True:
                attempt = self._send_request(keys, duration_us, only_if_contended and not self.is_granted, blocks)
                while not attempt.is_done and self._clock() < self._deadline_us:
                    yield Pause(self._deadline_us)
                reply = attempt.reply
                if reply is None and attempt.is_done:
                    self.release()  # Refused or lost: a read-only certificate, an older host, or a change of leader.
                    return
                if reply is not None and (reply.granted or not reply.contended):
                    self.is_granted = self.is_granted or reply.granted
                    break
                if self._hold_ms() == 0:
                    raise DeadlineExceeded(
                        "the transaction timed out behind others that use the same keys; it was not applied: "
                        "run fewer at once, or raise timeout_seconds"
                    )

    def release(self) -> None:
        """Release the reservation, or leave the leaders' queues, without waiting for replies."""
        exchange = self._exchange
        for shard, link in self._links.items():
            if link.up:
                request = ReserveRequest(exchange.take_request_id(), shard, self._ticket)
                exchange.send(link, ReserveAttempt(None), request, self._clock())
        self._links, self.is_granted = {}, False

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
        self, keys: dict[bytes, int], duration_us: int, only_if_contended: bool, blocks: bool
    ) -> ReserveAttempt:
        attempt, now_us = ReserveAttempt(self._wake), self._clock()
        route = self._core.write_lane(next(iter(keys))).route
        link = route.link(now_us)
        if link is None:
            attempt.is_done = True
            return attempt
        request = ReserveRequest(
            self._exchange.take_request_id(),
            route.shard.shard,
            self._ticket,
            tuple([key for key, access in keys.items() if not access & WRITES]),
            tuple([key for key, access in keys.items() if access & WRITES]),
            (now_us - self._began_us) // 1000,
            self._hold_ms(),
            duration_us // 1000,
            only_if_contended,
            blocks,
            tuple([bound for keys in self._ranges for bound in (keys.start, keys.end)]),
        )
        self._links[request.shard] = link
        self._exchange.send(link, attempt, request, now_us)
        attempt.timeout_from_us += 1000 * request.hold_ms
        return attempt
