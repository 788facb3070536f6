"""A key that exists for as long as its program runs; ``core.locks.renewals`` has the rules."""

from __future__ import annotations

import logging
import os
from typing import TYPE_CHECKING

from shardraft.errors import InvalidArgument
from shardraft_router.core.arguments import Duration
from shardraft_router.core.limits import ttl_ms_of
from shardraft_router.core.locks.renewals import KeyRenewal
from shardraft_router.runtime.dispatcher import now_us
from shardraft_router.wrong_client import async_only

if TYPE_CHECKING:
    from shardraft_router.router import Router


@async_only
class Registration:
    """A self-renewing key: ``async with router.register(key, value)``, or ``start`` and ``aclose``.

    If the key expires in an outage or is deleted, it is written again. If another client overwrites it, it is left
    alone until it is absent again. Neither raises an error or cancels anything.
    """

    def __init__(
        self, router: Router, key: bytes, value: bytes, ttl_seconds: Duration, timeout_seconds: Duration | None
    ) -> None:
        self._router = router
        self._driver = router._driver
        self._key = key
        self._value = value
        self._ttl_seconds = ttl_seconds
        self._timeout_seconds = timeout_seconds
        self._process = os.getpid()
        self._renewal: KeyRenewal | None = None
        self._finished = self._driver.signal()
        if ttl_ms_of(ttl_seconds) < (ttl_ms_min := self._driver.limits.lock_ttl_ms_min):
            raise InvalidArgument(f"the ttl_seconds of a registration must be at least {ttl_ms_min / 1000:g}")

    def __repr__(self) -> str:
        return f"<Registration {self._key!r}, {'registered' if self.is_registered else 'not registered'}>"

    @property
    def is_registered(self) -> bool:
        """Whether the last renewal found the key, and its TTL has not run out since. This sends no request."""
        renewal = self._renewal
        return renewal is not None and not renewal.is_stopped and now_us() < renewal.until_us

    async def start(self) -> Registration:
        """Write the key, replacing any value, and return this registration.

        The key is renewed until the registration or the router is closed.
        """
        if self._renewal is not None:
            raise RuntimeError("a Registration starts once; call router.register again for another")
        driver, key, value, sent_us = self._driver, self._key, self._value, now_us()
        revision = await self._router.put(
            key, value, ttl_seconds=self._ttl_seconds, timeout_seconds=self._timeout_seconds
        )
        driver.begin(None)  # The router may have been closed meanwhile.
        ttl_ms = ttl_ms_of(self._ttl_seconds)
        self._renewal = KeyRenewal(driver.core.locks, key, value, ttl_ms, revision, sent_us, self._changed)
        driver.renewals.add(self._renewal)
        driver.dispatcher.flush_soon()
        driver.run_until(self._finished, self._renewal.due_us)
        return self

    async def aclose(self) -> None:
        """Stop renewing and delete the key. In an outage it is left to expire. It may be called more than once."""
        if self._renewal is None or self._process != os.getpid():
            return
        if not self._driver.can_call():
            self._close_soon()
            return
        self._renewal.stop()
        await self._driver.wait_for_cleanup(lambda: self._finished.is_set)

    async def __aenter__(self) -> Registration:
        return await self.start()

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    def _close_soon(self) -> None:
        if self._renewal is not None and not self._renewal.is_stopped:
            self._driver.call_soon(self._renewal.stop)

    def _changed(self, renewal: KeyRenewal) -> None:
        if renewal.is_finished:
            self._driver.renewals.discard(renewal)
            self._finished.set()
        elif renewal.problem:
            self._driver.log(logging.WARNING, "cannot renew the registered key %r: %s", self._key, renewal.problem)
        else:
            self._driver.log(logging.INFO, "the key %r is registered again", self._key)
