"""A lock in the hands of a program; ``core.locks`` has the rules."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextvars import ContextVar
from copy import copy
from types import TracebackType
from typing import TYPE_CHECKING, Final

from shardraft.errors import InvalidArgument, LeaseLost
from shardraft.types import NEVER_US
from shardraft_router.conditions import UNCONDITIONAL, HasRevision
from shardraft_router.core.keys import Key
from shardraft_router.core.limits import ttl_ms_of
from shardraft_router.core.locks import Claim
from shardraft_router.dispatcher import now_us
from shardraft_router.values import Delete, Keep, Put, operation_of

if TYPE_CHECKING:
    from shardraft_router.driver import Driver

_ENTERED: Final[ContextVar[tuple[Lease, ...]]] = ContextVar("shardraft leases", default=())
"""The leases in whose body the running code is, or was started."""


class Lease:
    """A lock while it is held: ``async with router.lock(...) as lease``.

    It is renewed in the background. Once that cannot be proved, the body is cancelled at its next await, and leaving it
    raises ``LeaseLost`` even if the body swallowed the cancellation.
    """

    def __init__(
        self,
        driver: Driver,
        lock: bytes,
        name: bytes,
        *,
        ttl_seconds: float,
        wait_seconds: float | None,
        timeout_seconds: float | None,
    ) -> None:
        if wait_seconds is not None and not wait_seconds >= 0:
            raise InvalidArgument(f"wait_seconds must be at least 0, or None, not {wait_seconds!r}")
        self._driver = driver
        self._lock = driver.core.locks.tagged(lock)
        self._name = name
        self._ttl_ms = ttl_ms_of(ttl_seconds)
        self._wait_us = NEVER_US if wait_seconds is None else round(min(wait_seconds * 1e6, NEVER_US))
        self._timeout_seconds = timeout_seconds
        self._process = os.getpid()
        self._changed = driver.signal()
        self._ended = driver.signal()
        self._scope = driver.cancel_scope()
        self._claim: Claim | None = None
        self._is_in_body = False

    def __repr__(self) -> str:
        if self._claim is None or not self._claim.is_acquired:
            return f"<Lease {self._lock!r}, not acquired>"
        state = f"held for {left:.1f} s more" if (left := self.seconds_left) else "no longer held"
        return f"<Lease {self._lock!r}, fencing {self.fencing}, {state}>"

    # --- in the body

    @property
    def fencing(self) -> int:
        """A number that grows with each holder of this lock, for other systems to refuse a former one by."""
        return self._acquired().fencing

    @property
    def key(self) -> bytes:
        """The key that stands for this holder; ``fencing`` is its revision."""
        return self._acquired().key

    @property
    def seconds_left(self) -> float:
        """How long nobody else can get the lock, even if no renewal succeeds; 0 once it is lost."""
        claim, now = self._acquired(), now_us()
        return (claim.until_us - now) / 1e6 if claim.holds(now) and self._process == os.getpid() else 0.0

    def check(self) -> None:
        """Raise ``LeaseLost`` unless the lock is held now. It asks no host, and any thread may call it."""
        claim = self._acquired()
        if self._process != os.getpid():
            raise claim.loss("it belongs to the parent process")
        if claim.error is not None:
            raise copy(claim.error)
        if not claim.holds(now_us()):
            raise claim.loss("it was released") if claim.is_ended else claim.loss()

    async def put(
        self,
        key: Key,
        value: bytes,
        *,
        if_unchanged: HasRevision = UNCONDITIONAL,
        if_revision: int | None = UNCONDITIONAL,
        if_absent: bool = False,
        ttl_seconds: float | None = None,
        timeout_seconds: float | None = None,
    ) -> int:
        """As ``Router.put``, but never applied once somebody else has the lock. ``key`` needs the lock's ``{tag}``."""
        write = Put(
            key, value, if_unchanged=if_unchanged, if_revision=if_revision, if_absent=if_absent, ttl_seconds=ttl_seconds
        )
        return (await self.batch([write], timeout_seconds=timeout_seconds))[0]

    async def batch(
        self, writes: Sequence[Put | Delete | Keep], *, timeout_seconds: float | None = None
    ) -> tuple[int, ...]:
        """As ``Router.batch``, but never applied once somebody else has the lock: that raises ``LeaseLost``.

        Raises ``InvalidArgument`` unless all keys have the lock's ``{tag}``.
        """
        self.check()
        operations = [operation_of(write) for write in writes]
        claim, dispatcher = self._acquired(), self._driver.dispatcher
        deadline_us = dispatcher.begin(timeout_seconds) or await self._driver.take_turn(timeout_seconds)
        call = claim.write(operations, deadline_us)
        await dispatcher.wait(call)
        if call.conflict_at == 0:
            claim.key_is_gone()
            self.check()
        if isinstance(call.error, InvalidArgument) and not call.sent:
            tag = self._lock[self._lock.index(b"{") : self._lock.index(b"}") + 1]
            raise InvalidArgument(f"a lease guards only keys with the tag of its lock, such as {tag + b'/state'!r}")
        if call.error is not None:
            raise call.error
        return call.revisions[1:]

    def _acquired(self) -> Claim:
        if self._claim is None or not self._claim.is_acquired:
            raise RuntimeError("take the lock first: async with router.lock(...) as lease")
        return self._claim

    # --- taking and releasing

    async def __aenter__(self) -> Lease:
        claim = await self._acquire()
        self._is_in_body = True
        _ENTERED.set((*_ENTERED.get(), self))
        self._driver.dispatcher.check_leases = _check_entered
        self._driver.run_until(self._ended, claim.renewal_due_us)
        self._scope.__enter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._is_in_body = False
        _ENTERED.set(tuple(lease for lease in _ENTERED.get() if lease is not self))
        if self._process != os.getpid():
            return
        claim = self._acquired()
        loss = None if claim.holds(now_us()) else claim.error or claim.loss()
        try:
            was_cancelled = self._scope.__exit__(kind, error, trace)
        finally:
            await self._release(claim)
        if loss is not None and (error is None or was_cancelled or _says_only_lost(error)):
            raise loss from None

    async def acquire_detached(self) -> tuple[bytes, int]:
        """Take the lock without a body, for a holder that lives elsewhere; its ``key`` and ``fencing``.

        Nothing renews it. The holder calls ``keep`` with that revision, counts its lease from before each such call,
        and deletes the key to release.
        """
        claim = await self._acquire()
        claim.detach()
        return claim.key, claim.fencing

    async def find_detached(self, fencing: int) -> bytes | None:
        """The key of the holder with this fencing number, or None if that number does not hold the lock.

        The holder may lose the lock at any time, so use the key only with ``if_revision=fencing``, or to delete it.
        """
        dispatcher, timeout_seconds = self._driver.dispatcher, self._timeout_seconds
        deadline_us = dispatcher.begin(timeout_seconds) or await self._driver.take_turn(timeout_seconds)
        call = self._driver.core.locks.queue(self._lock, deadline_us, fencing)
        await dispatcher.wait(call)
        if call.error is not None:
            raise call.error
        return call.contenders[0].key if call.contenders and call.contenders[0].fencing == fencing else None

    async def _acquire(self) -> Claim:
        if self._claim is not None:
            raise RuntimeError("a Lease is entered once; call router.lock again for another")
        driver, now = self._driver, now_us()
        timeout_us = driver.begin(self._timeout_seconds) - now
        claim = self._claim = driver.core.locks.claim(
            self._lock, self._name, self._ttl_ms, timeout_us, now + self._wait_us, self._claim_changed
        )
        driver.dispatcher.flush_soon()
        try:
            while not claim.is_acquired:
                if claim.error is not None:
                    raise claim.error
                await self._changed.wait()
            self.check()
        except BaseException:
            await self._release(claim)
            raise
        return claim

    async def _release(self, claim: Claim) -> None:
        """Wait a little for the release, even when cancelled. It goes on in the background, or the key expires."""
        driver = self._driver
        if claim.is_released:
            return
        claim.release()
        driver.dispatcher.flush_soon()
        deadline_us = now_us() + 1000 * driver.limits.release_ms_max
        with driver.cancel_scope(shield=True):
            while not claim.is_released and await driver.wait_until(self._changed, deadline_us):
                pass

    def _claim_changed(self) -> None:
        assert self._claim is not None
        self._changed.set()
        if self._claim.is_released:
            self._ended.set()
        if self._claim.error is not None and self._is_in_body:
            self._scope.cancel()


def _check_entered() -> None:
    """No call begins in the body of a lost lease, although the timer that cancels it may not have run yet."""
    for lease in _ENTERED.get():
        if lease._is_in_body and lease._process == os.getpid():
            lease.check()


def _says_only_lost(error: BaseException) -> bool:
    """Whether tasks of the body found the lease lost, and nothing else went wrong."""
    return isinstance(error, BaseExceptionGroup) and error.split(LeaseLost)[1] is None
