"""Acquisitions that the caller names with an id, so that it can repeat them (docs/protocol/locks.md).

All attempts of one acquisition share one key. They may overlap, and run in different routers. Another attempt may have
granted the lock at any time, so an attempt must never remove the key of a first claim, or make it expire sooner.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from hashlib import sha256
from typing import Final

from shardraft.errors import Conflict, InvalidArgument, LockHeld, ShardraftError
from shardraft.kv.commands import ABSENT, ANY_REVISION, DELETE, KEEP, PUT_EXPIRING, TTL_MS_MAX, with_ttl
from shardraft.requests import Consistency
from shardraft.requests.locks import CLAIM_ID_BYTES, REPEATABLE_ID_PREFIX, LockReply
from shardraft.shards.keyspace import LOCKS, RENEWAL_MARKER_SUFFIX
from shardraft.types import Revision
from shardraft_router.core.calls import Call, WriteCall
from shardraft_router.core.locks.claims import Claim, Locks, Phase, Terms
from shardraft_router.core.locks.queries import LocalWaiters
from shardraft_router.core.paused_puts import may_lack_space
from shardraft_router.core.tasks import Steps

REPEAT_US_MAX: Final = 5_000_000
"""How long a waiting claim keeps its place for a repeat, after an attempt has ended without a decision."""
_LEAVING: Final = b"leaving"
"""The value of the marker during that time. The claim is withdrawn only if no other attempt changes the marker."""
_FULL_LEASE_PERCENT: Final = 99
"""After a wait, a claim with less of its lease left is renewed before the grant, so that the caller gets it all."""


class RepeatableClaim(Claim):
    """One attempt of the acquisition ``acquisition_id``. Its owner detaches it once it has acquired the lock."""

    def __init__(self, locks: Locks, terms: Terms, on_change: Callable[[], object], acquisition_id: bytes) -> None:
        bytes_max = locks.exchange.limits.key_bytes_max - len(LOCKS + b"/" + RENEWAL_MARKER_SUFFIX) - CLAIM_ID_BYTES
        if len(terms.lock) > bytes_max:
            raise InvalidArgument(f"with an id, the name of a lock has at most {bytes_max} bytes, with the braces")
        super().__init__(locks, terms, on_change)
        self._claim_id = (REPEATABLE_ID_PREFIX + sha256(acquisition_id).hexdigest().encode())[:CLAIM_ID_BYTES]
        self._renewals_running = 0

    def release(self) -> None:
        """End this attempt. Its caller does not wait for the withdrawal, which a repeat can still prevent."""
        if self.fencing and not (self.is_released or self.is_acquired or isinstance(self.error, LockHeld)):
            self._tasks.spawn(self._leave_queue())
        self.detach()

    # --- waiting in the queue

    def _enqueue(self, waiters: LocalWaiters) -> Steps:
        if self.key:
            # The caller may have held and released the lock meanwhile. A new claim would then be for nobody.
            self._fail(self.loss("the claim of this id has expired, or was withdrawn or released"))
            return
        sent_us, put = self._tasks.now_us, self._put_key(self._locks.claim_key(self.lock, self._claim_id), ABSENT, True)
        yield from self._await(put)
        if self.is_ended:
            return
        if put.error is None:
            self._joined(put.revision, sent_us, sent_us + self._lease_us)
        elif isinstance(put.error, Conflict) and put.error.found_revision:
            self._joined(put.error.found_revision, sent_us, 0)  # The key may be about to expire.
            yield from self._extend(self.fencing)
        else:
            self._fail(put.error)

    def _wait_in_queue(self, waiters: LocalWaiters) -> Steps:
        self._tasks.spawn(self._prevent_withdrawals())
        # Attempts share a fencing number, which ``waiters`` cannot represent. So each one queries the leader itself.
        while self._continues(Phase.WAITING):
            yield from self._check_position()

    def _prevent_withdrawals(self) -> Steps:
        """Delete the marker of any attempt that ends while this one waits. The next renewal could come too late."""
        marker = self.key + RENEWAL_MARKER_SUFFIX
        yield self._tasks.sleep(REPEAT_US_MAX // 3)
        while not self.is_ended:
            read = self._locks.core.read(marker, Consistency.LINEARIZABLE, self._request_deadline_us)
            yield from self._await(read)
            if read.error is None and read.values[0] == _LEAVING:
                yield self._locks.write(DELETE, marker, b"", read.revisions[0], self._request_deadline_us)
            yield self._tasks.sleep(REPEAT_US_MAX // 3)

    def _act_on(self, reply: LockReply) -> Steps:
        needed_us = 0 if self._never_waits else self._lease_us * _FULL_LEASE_PERCENT // 100
        if reply.holder_revision == self.fencing and self.until_us - self._tasks.now_us <= needed_us:
            error = yield from self._extend(self.fencing)
            if not self.is_in(Phase.WAITING):
                return
            if error is not None:
                yield from self._back_off_or_fail(error)
                return
        yield from Claim._act_on(self, reply)

    # --- the lease

    def _keep(self, fencing: Revision) -> Steps:
        if not self._renewals_running:  # Overlapping renewals would replace each other's marker.
            yield from self._extend(fencing)

    def _extend(self, fencing: Revision) -> Generator[Call, None, ShardraftError | None]:
        """Renew the key, and retry while other renewals interfere. Returns the error of the last try, if any."""
        self._renewals_running += 1
        deadline_us, conflicts = self._request_deadline_us, 0
        error = yield from self._try_to_extend(fencing, deadline_us)
        while isinstance(error, Conflict) and self._should_renew(fencing):
            conflicts += 1
            yield self._tasks.sleep(min(self._tasks.conflict_wait_us(conflicts), deadline_us - self._tasks.now_us))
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
        mark = self._put_marker(b"", deadline_us)
        yield from self._await(mark)
        if mark.error is not None or self.is_ended:
            return mark.error
        read = core.read(self.key, Consistency.LINEARIZABLE, deadline_us)
        read.wants_ttl = True
        yield from self._await(read)
        if read.error is not None or self.is_ended:
            return read.error
        ttl_ms = min(max(self._terms.ttl_ms, (read.ttl_ms or 0) + 1), TTL_MS_MAX)  # The read may have rounded down.
        sent_us = self._tasks.now_us
        writes = [(KEEP, self.key, with_ttl(ttl_ms), fencing), (DELETE, marker, b"", mark.revision)]
        keep = core.write_atomic(writes, deadline_us)
        yield from self._await(keep)
        if keep.error is None:
            self.until_us = max(self.until_us, sent_us + self._lease_us)
        elif keep.conflict_at == 0:
            self.key_is_gone()
        return keep.error

    def _put_marker(self, value: bytes, deadline_us: int) -> WriteCall:
        value = with_ttl((self._terms.timeout_us + REPEAT_US_MAX) // 1000, value)
        return self._locks.write(PUT_EXPIRING, self.key + RENEWAL_MARKER_SUFFIX, value, ANY_REVISION, deadline_us)

    def _leave_queue(self) -> Steps:
        """Delete the key if no other attempt takes it over, and a claim is still ahead. Otherwise it may expire."""
        mark = self._put_marker(_LEAVING, self._tasks.now_us + max(self._terms.timeout_us, REPEAT_US_MAX))
        yield mark
        marker, is_due = self.key + RENEWAL_MARKER_SUFFIX, True
        if mark.error is None:
            yield self._tasks.sleep(REPEAT_US_MAX)
        elif not may_lack_space(mark.error.__cause__):  # A shard without space has refused all repeats meanwhile.
            return
        deadline_us = self._tasks.now_us + self._terms.timeout_us
        unmark = (DELETE, marker, b"", mark.revision or ABSENT)
        yield self._locks.core.read(marker, Consistency.LINEARIZABLE, deadline_us)  # Unlike a query, finds the leader.
        while is_due:
            reply = yield from self._locks.read_position(self.lock, self._claim_id, self.fencing, deadline_us)
            if reply is None or reply.claim_revision != self.fencing or not reply.previous:
                return
            withdrawal = self._delete_behind(reply.previous, reply.previous_revision, deadline_us, [unmark])
            yield withdrawal
            is_due = withdrawal.conflict_at == 0  # The preceding claim has left first.
