"""Keeps a registered key alive: renews its TTL, and writes it again when it is gone."""

from __future__ import annotations

from collections.abc import Callable, Generator

from shardraft.errors import Applied, Conflict
from shardraft.kv.commands import ABSENT, DELETE, KEEP, PUT_EXPIRING, with_ttl
from shardraft.requests import Consistency
from shardraft.types import Revision
from shardraft_router.core.calls import Call, WriteCall
from shardraft_router.core.locks.claims import RENEWALS_PER_TTL, Locks
from shardraft_router.core.tasks import Steps


class KeyRenewal:
    """Renews a key whose first ``put`` was sent at ``sent_us``. It never touches another writer's value.

    ``on_change`` is called inside the core when ``problem`` or ``is_finished`` changes.
    """

    def __init__(
        self,
        locks: Locks,
        key: bytes,
        value: bytes,
        ttl_ms: int,
        put: WriteCall,
        sent_us: int,
        on_change: Callable[[KeyRenewal], object],
    ) -> None:
        self.key = key
        self.problem = ""
        """Why the last renewal failed; empty if it succeeded."""
        self.until_us = sent_us + 1000 * ttl_ms
        """The time before which the key cannot expire; 0 while the key is known to be deleted or replaced."""
        self.revision = put.revision
        """The revision of the last own write; ``ABSENT`` while the key is known to be deleted or replaced."""
        self.is_writing = False
        """Whether a put of the key is running. There is one at a time, and it is conditional on ``revision``."""
        self.is_stopped = False
        self.is_finished = False
        self._locks = locks
        self._value = value
        self._ttl_ms = ttl_ms
        self._sent_us = sent_us
        self._on_change = on_change
        self._unresolved: set[int] = set()
        """The hashes of the values whose puts have had an unknown outcome since ``revision`` was written."""
        self._sleep = Call(0)
        self._sleep.done = True
        locks.tasks.spawn(self._run(put))

    @property
    def due_us(self) -> int:
        """When the next renewal must be sent."""
        return self._sent_us + 1000 * self._ttl_ms // RENEWALS_PER_TTL

    def stop(self) -> None:
        """Stop renewing, and delete the key."""
        self.is_stopped = True
        self._locks.exchange.complete(self._sleep)

    def begin_put(self) -> None:
        """Reserve the key for a put. Renewals continue meanwhile, because the put may wait for long."""
        assert not self.is_writing, "two puts of a registered key overlap"
        self.is_writing = True

    def put_succeeded(self, value: bytes, revision: Revision, sent_us: int) -> None:
        self._end_put()
        self._adopt(value, revision)
        self._renewed(sent_us)

    def put_failed(self, value: bytes, applied: Applied) -> None:
        self._end_put()
        if applied == "unknown":
            self._unresolved.add(hash(value))

    def recognize(self, value: bytes | None, revision: Revision) -> bool:
        """Return whether a read of the key has found an own write. One with an unknown outcome is adopted.

        Otherwise the key would look like another client's, and be left to expire.
        """
        if value is not None and revision > self.revision and hash(value) in self._unresolved:
            self._adopt(value, revision)
        return revision == self.revision

    def _adopt(self, value: bytes, revision: Revision) -> None:
        self._value, self.revision = value, revision
        self._unresolved.clear()

    def _end_put(self) -> None:
        self.is_writing = False
        self._locks.exchange.complete(self._sleep)

    def _run(self, first_put: WriteCall) -> Steps:
        tasks = self._locks.tasks
        if first_put.sent and not self.revision:  # The start was interrupted, but the put may still get its reply.
            yield from self._locks.settle_writes(self.key, self._deadline_us())
            self.revision = first_put.revision
        while not self.is_stopped:
            if tasks.now_us < self.due_us:
                self._sleep = tasks.sleep(self.due_us - tasks.now_us)
                yield self._sleep
                continue
            self._sent_us = tasks.now_us
            if self.revision or (self._unresolved and (yield from self._find_own_write())):
                yield from self._keep()
            if not (self.revision or self.is_stopped or self.is_writing):
                yield from self._write_again()
        yield from self._delete()
        self.is_finished = True
        self._on_change(self)

    def _keep(self) -> Steps:
        keep = self._locks.write(KEEP, self.key, with_ttl(self._ttl_ms), self.revision, self._deadline_us())
        yield keep
        if keep.error is None:
            self._renewed(self._sent_us)
        elif not isinstance(keep.error, Conflict):
            self._report(str(keep.error))
        elif self._unresolved and (yield from self._find_own_write()):
            yield from self._keep()  # An update with an unknown outcome has caused the conflict.
        elif keep.condition == self.revision and not self.is_writing:  # Otherwise an update may explain the conflict.
            self.revision, self.until_us = ABSENT, 0
            self._report("it expired, or another client deleted or replaced it")

    def _write_again(self) -> Steps:
        value = self._value
        self.begin_put()
        put = self._locks.write(PUT_EXPIRING, self.key, with_ttl(self._ttl_ms, value), ABSENT, self._deadline_us())
        yield put
        if put.error is None:
            self.put_succeeded(value, put.revision, self._sent_us)
        else:
            self.put_failed(value, put.error.applied)

    def _find_own_write(self) -> Generator[Call, None, bool]:
        """Read the key after a put with an unknown outcome, and return whether it has an own value."""
        read = self._locks.core.read(self.key, Consistency.LINEARIZABLE, self._deadline_us())
        yield read
        if read.error is not None or not read.revisions[0]:
            return False
        if self.recognize(read.values[0], read.revisions[0]):
            return True
        self._unresolved.clear()  # Another client has the key, and may later write an equal value.
        return False

    def _delete(self) -> Steps:
        while self.is_writing:
            self._sleep = self._locks.tasks.sleep(1000 * self._ttl_ms)
            yield self._sleep
        if self._unresolved:
            yield from self._locks.settle_writes(self.key, self._deadline_us())  # The put may still be in flight.
            yield from self._find_own_write()
        if self.revision:
            yield self._locks.write(DELETE, self.key, b"", self.revision, self._deadline_us())

    def _deadline_us(self) -> int:
        return self._locks.tasks.now_us + 1000 * min(self._ttl_ms, self._locks.exchange.limits.timeout_ms_max)

    def _renewed(self, sent_us: int) -> None:
        self.until_us = max(self.until_us, sent_us + 1000 * self._ttl_ms)
        self._report("")

    def _report(self, problem: str) -> None:
        if bool(problem) != bool(self.problem):
            self.problem = problem
            self._on_change(self)
