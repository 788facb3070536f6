"""Keeps a registered key alive: renews its TTL, and writes it again when it is gone."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.errors import Conflict
from shardraft.kv.commands import ABSENT, DELETE, KEEP, PUT_EXPIRING, with_ttl
from shardraft.requests import Consistency
from shardraft.types import Revision
from shardraft_router.core.calls import Call
from shardraft_router.core.locks.claims import Locks
from shardraft_router.core.tasks import Steps

_RENEWALS_PER_TTL: Final = 3


class KeyRenewal:
    """Renews a key whose put was sent at ``sent_us`` and got ``revision``. It never touches another writer's value.

    ``on_change`` is called inside the core when ``problem`` or ``is_finished`` changes.
    """

    def __init__(
        self,
        locks: Locks,
        key: bytes,
        value: bytes,
        ttl_ms: int,
        revision: Revision,
        sent_us: int,
        on_change: Callable[[KeyRenewal], object],
    ) -> None:
        self.key = key
        self.problem = ""
        """Why the last renewal failed; empty if it succeeded."""
        self.until_us = sent_us + 1000 * ttl_ms
        """The time before which the key cannot expire; 0 while the key is known to be deleted or replaced."""
        self.is_stopped = False
        self.is_finished = False
        self._locks = locks
        self._value = value
        self._ttl_ms = ttl_ms
        self._revision = revision
        self._sent_us = sent_us
        self._on_change = on_change
        self._may_have_written = False
        self._sleep = Call(0)
        self._sleep.done = True
        locks.tasks.spawn(self._run())

    @property
    def due_us(self) -> int:
        """When the next renewal must be sent."""
        return self._sent_us + 1000 * self._ttl_ms // _RENEWALS_PER_TTL

    def stop(self) -> None:
        """Stop renewing, and delete the key."""
        self.is_stopped = True
        self._locks.exchange.complete(self._sleep)

    def _run(self) -> Steps:
        tasks = self._locks.tasks
        while not self.is_stopped:
            if tasks.now_us < self.due_us:
                self._sleep = tasks.sleep(self.due_us - tasks.now_us)
                yield self._sleep
                continue
            self._sent_us = tasks.now_us
            if self._may_have_written:
                yield from self._find_own_write()
            if self._revision:
                yield from self._keep()
            if not self._revision and not self.is_stopped:
                yield from self._write_again()
        if self._revision:
            yield self._locks.write(DELETE, self.key, b"", self._revision, self._deadline_us())
        self.is_finished = True
        self._on_change(self)

    def _keep(self) -> Steps:
        keep = self._locks.write(KEEP, self.key, with_ttl(self._ttl_ms), self._revision, self._deadline_us())
        yield keep
        if isinstance(keep.error, Conflict):
            self._revision, self.until_us = 0, 0
            self._report("it expired, or another client deleted or replaced it")
        else:
            self._report("" if keep.error is None else str(keep.error))

    def _write_again(self) -> Steps:
        value = with_ttl(self._ttl_ms, self._value)
        put = self._locks.write(PUT_EXPIRING, self.key, value, ABSENT, self._deadline_us())
        yield put
        if put.error is None:
            self._revision, self._may_have_written = put.revision, False
            self._report("")
        elif put.error.applied == "unknown":
            self._may_have_written = True

    def _find_own_write(self) -> Steps:
        """Check whether a put with an unknown outcome was applied, and if so adopt its revision.

        Otherwise the key would look like another client's, and be left to expire.
        """
        read = self._locks.core.read(self.key, Consistency.LINEARIZABLE, self._deadline_us())
        yield read
        if read.error is None and read.values[0] is not None:
            self._may_have_written = False
            if read.values[0] == self._value:
                self._revision = read.revisions[0]

    def _deadline_us(self) -> int:
        return self._locks.tasks.now_us + 1000 * min(self._ttl_ms, self._locks.exchange.limits.timeout_ms_max)

    def _report(self, problem: str) -> None:
        if not problem:
            self.until_us = self._sent_us + 1000 * self._ttl_ms
        if bool(problem) != bool(self.problem):
            self.problem = problem
            self._on_change(self)
