"""Runs the procedures of ``shardraft.admin`` over a router's connections."""

from __future__ import annotations

from shardraft.admin.procedure import (
    Effect,
    GetDeadline,
    GetFoundingId,
    GetMap,
    Invoke,
    Outcome,
    Procedure,
    Receive,
    Result,
    Send,
    Sleep,
)
from shardraft.errors import Applied, Unavailable
from shardraft.requests.error_texts import with_reason
from shardraft.types import NEVER_US
from shardraft.wire.errors import reason_in
from shardraft_router.core import HostCall
from shardraft_router.core.arguments import Duration
from shardraft_router.runtime.dispatcher import now_us
from shardraft_router.runtime.driver import Driver


class ProcedureRunner:
    """Carries out the effects of one procedure. ``timeout_seconds`` applies to each operation within it."""

    def __init__(self, driver: Driver, timeout_seconds: Duration | None) -> None:
        self._driver = driver
        self._timeout_us = max(1, driver.begin(timeout_seconds) - now_us())
        self._calls: dict[Send, HostCall] = {}
        self._pinned: set[str] = set()
        self._applied: Applied = "no"

    async def run(self, procedure: Procedure[Result]) -> Result:
        try:
            effect = next(procedure)
            while True:
                try:
                    value = await self._perform(effect)
                except Exception as error:
                    if self._driver.dispatcher.closed:
                        raise  # Bypass the procedure, whose retries would all fail on a closed router.
                    effect = procedure.throw(error)
                else:
                    effect = procedure.send(value)
        except StopIteration as stop:
            result: Result = stop.value
            return result
        finally:
            for call in self._calls.values():
                self._driver.core.cancel(call)
            for endpoint in self._pinned:
                self._driver.core.unpin(endpoint)

    async def _perform(self, effect: Effect) -> object:
        driver = self._driver
        match effect:
            case Send():
                self._send(effect)
                return None
            case Receive():
                return await self._receive(effect)
            case Sleep():
                if effect.duration_us:
                    await driver.sleep(effect.duration_us / 1e6)
                return now_us()
            case GetDeadline():
                return now_us() + self._timeout_us
            case GetMap():
                await driver.await_map(effect.deadline_us)
                return driver.core.shard_map
            case GetFoundingId():
                return driver.core.founding_id
            case Invoke():
                return await driver.run_blocking(effect.function)

    def _send(self, send: Send) -> None:
        core = self._driver.core
        call = self._calls[send] = core.call_host(send.endpoint, send.with_id, send.deadline_us, send.changes)
        if send.deadline_us == NEVER_US:
            call.timeout_us = self._timeout_us
            if send.endpoint not in self._pinned:
                self._pinned.add(send.endpoint)
                core.pin(send.endpoint)

    async def _receive(self, receive: Receive) -> list[Outcome]:
        calls = [self._calls.pop(send) for send in receive.sent]
        await self._driver.wait_for_hosts(calls, self._applied)
        if any(call.error is not None and call.error.applied == "unknown" for call in calls):
            self._applied = "unknown"
        for call in calls:
            if isinstance(call.error, Unavailable):  # The core has only the text of a refused connection.
                with_reason(reason_in(str(call.error)), call.error)
        return [call.error or call.reply or Unavailable(f"{call.endpoint} did not reply") for call in calls]
