"""Acquisitions that the caller names with an id, so that it can repeat them (docs/protocol/locks.md).

All attempts of one acquisition share one key. They may overlap, and run in different routers. Another attempt may have
granted the lock at any time, so an attempt must never remove the key of a first claim, or make it expire sooner.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from hashlib import sha256
from typing import Final

from shardraft.errors import Conflict, InvalidArgument, ShardraftError
from shardraft.kv.commands import ABSENT, ANY_REVISION, DELETE, KEEP, PUT_EXPIRING, TTL_MS_MAX, with_ttl
from shardraft.requests import Consistency
from shardraft.requests.locks import CLAIM_ID_BYTES, REPEATABLE_ID_PREFIX, LockReply
from shardraft.shards.keyspace import LOCKS, RENEWAL_MARKER_SUFFIX
from shardraft.types import Revision
from shardraft_router.core.calls import Call
from shardraft_router.core.locks.claims import Claim, Locks
from shardraft_router.core.locks.queries import LocalWaiters
from shardraft_router.core.tasks import Steps

_FULL_LEASE_PERCENT: Final = 99
"""After a wait, a claim with less of its lease left is renewed before the grant, so that the caller gets it all."""


class RepeatableClaim(Claim):
    """One attempt of the acquisition ``acquisition_id``. Its owner detaches it once it has acquired the lock."""

    def __init__(
        self,
        locks: Locks,
        lock: bytes,
        name: bytes,
        ttl_ms: int,
        timeout_us: int,
        give_up_us: int,
        on_change: Callable[[], object],
        acquisition_id: bytes,
    ) -> None:
        super().__init__(locks, lock, name, ttl_ms, timeout_us, give_up_us, on_change)
        bytes_max = locks.exchange.limits.key_bytes_max - len(LOCKS + b"/" + RENEWAL_MARKER_SUFFIX) - CLAIM_ID_BYTES
        if len(lock) > bytes_max:
            raise InvalidArgument(f"with an id, the name of a lock has at most {bytes_max} bytes, with the braces")
        self._claim_id = (REPEATABLE_ID_PREFIX + sha256(acquisition_id).hexdigest().encode())[:CLAIM_ID_BYTES]
        self._renewals_running = 0

    def release(self) -> None:
        """Leave the lock's queue if another claim is ahead. Otherwise the key expires, unless a holder renews it."""
        if not self.is_releasing:
            self.is_releasing = True
            self._end()
            self._tasks.spawn(self._leave_queue())

    # --- waiting in the queue

    def _enqueue(self, waiters: LocalWaiters) -> Steps:
        if self.key:
            # The caller may have held and released the lock meanwhile. A new claim would then be for nobody.
            self._fail(self.loss("the claim of this id has expired, or was withdrawn or released"))
            return
        locks, sent_us = self._locks, self._tasks.now_us
        self.key = locks.claim_key(self.lock, self._claim_id)
        put = locks.write(
            PUT_EXPIRING, self.key, with_ttl(self._ttl_ms, self._name), ABSENT, sent_us + self._timeout_us
        )
        self._early_query = None if locks.core.write_lane(put.key).backoff.is_active else self._query_leader()
        yield from self._await(put)
        error = put.error
        if self.is_ended:
            return
        if error is None:
            fencing = self.fencing = put.revision
            self.until_us = sent_us + self._lease_us
        elif isinstance(error, Conflict) and error.found_revision:
            fencing = self.fencing = error.found_revision
            yield from self._extend(fencing)
        else:
            self._fail(error)
            return
        self._tasks.spawn(self._renew(fencing, sent_us))

    def _wait_in_queue(self, waiters: LocalWaiters) -> Steps:
        # Attempts share a fencing number, which ``waiters`` cannot represent. So each one queries the leader itself.
        while self._is_waiting:
            yield from self._check_position()

    def _act_on(self, reply: LockReply) -> Steps:
        needed_us = 0 if self._never_waits else self._lease_us * _FULL_LEASE_PERCENT // 100
        if reply.holder_revision == self.fencing and self.until_us - self._tasks.now_us <= needed_us:
            error = yield from self._extend(self.fencing)
            if not self._is_waiting:
                return
            if error is not None:
                yield from self._back_off_or_fail(error)
                return
        yield from Claim._act_on(self, reply)

    def _always_leaves_queue(self) -> bool:
        return False

    def _withdrawal_condition(self) -> int:
        return self.fencing

    # --- the lease

    def _keep(self, fencing: Revision) -> Steps:
        if not self._renewals_running:  # Overlapping renewals would replace each other's marker.
            yield from self._extend(fencing)

    def _extend(self, fencing: Revision) -> Generator[Call, None, ShardraftError | None]:
        """Renew the key, and retry while other renewals interfere. Returns the error of the last try, if any."""
        self._renewals_running += 1
        deadline_us, conflicts = self._tasks.now_us + self._timeout_us, 0
        error = yield from self._try_to_extend(fencing, deadline_us)
        while isinstance(error, Conflict) and self._should_renew(fencing):
            conflicts += 1
            yield self._tasks.sleep(self._tasks.conflict_wait_us(conflicts))
            error = yield from self._try_to_extend(fencing, deadline_us)
        self._renewals_running -= 1
        return error

    def _try_to_extend(self, fencing: Revision, deadline_us: int) -> Generator[Call, None, ShardraftError | None]:
        """Set the TTL to this attempt's, or to the remaining one if that is longer.

        A keep does not change the key's revision, so no condition on the key detects a renewal since the read. The
        marker does: each other renewal replaces or deletes it.
        """
        if not self._should_renew(fencing):
            return None
        core, marker = self._locks.core, self.key + RENEWAL_MARKER_SUFFIX
        marker_ttl_ms = min(self._timeout_us // 1000 + 1, TTL_MS_MAX)
        mark = self._locks.write(PUT_EXPIRING, marker, with_ttl(marker_ttl_ms), ANY_REVISION, deadline_us)
        yield from self._await(mark)
        if mark.error is not None or self.is_ended:
            return mark.error
        read = core.read(self.key, Consistency.LINEARIZABLE, deadline_us)
        read.wants_ttl = True
        yield from self._await(read)
        if read.error is not None or self.is_ended:
            return read.error
        ttl_ms = min(max(self._ttl_ms, (read.ttl_ms or 0) + 1), TTL_MS_MAX)  # The read may have rounded down.
        sent_us = self._tasks.now_us
        writes = [(KEEP, self.key, with_ttl(ttl_ms), fencing), (DELETE, marker, b"", mark.revision)]
        keep = core.write_atomic(writes, deadline_us)
        yield from self._await(keep)
        if keep.error is None:
            self.until_us = max(self.until_us, sent_us + self._lease_us)
        elif keep.conflict_at == 0:
            self.key_is_gone()
        return keep.error

    # --- ending the attempt

    def _leave_queue(self) -> Steps:
        deadline_us, conflicts = self._tasks.now_us + self._timeout_us, 0
        is_due = self.fencing != 0 and not self.is_acquired and not self.is_withdrawn
        while is_due and (yield from self._try_to_leave(deadline_us)):
            conflicts += 1
            yield self._tasks.sleep(self._tasks.conflict_wait_us(conflicts))
        self._released()

    def _try_to_leave(self, deadline_us: int) -> Generator[Call, None, bool]:
        """Delete the key if the preceding claim still exists. Returns whether that claim has left first."""
        locks, timer = self._locks, self._tasks.timer(deadline_us)
        query = locks.query_leader(self.lock, self._claim_id, self.fencing, False, lambda: self._tasks.wake(timer))
        if not query.is_done:
            yield timer
        timer.done = True
        reply = query.reply
        if reply is None or reply.claim_revision != self.fencing or not reply.previous:
            return False
        ahead = locks.claim_key(self.lock, reply.previous)
        writes = [(KEEP, ahead, b"", reply.previous_revision), (DELETE, self.key, b"", self.fencing)]
        withdrawal = locks.core.write_atomic(writes, deadline_us)
        withdrawal.is_withdrawal = True
        yield withdrawal
        return withdrawal.conflict_at == 0
