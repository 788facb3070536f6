"""A transaction in the hands of the function that it runs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, NoReturn, TypeVar

from shardraft.errors import Conflict, DeadlineExceeded, InvalidArgument, ShardraftError
from shardraft.requests import Consistency
from shardraft_router.core.limits import check_key, check_value, ttl_ms_of
from shardraft_router.core.transactions import Workspace
from shardraft_router.dispatcher import now_us

if TYPE_CHECKING:
    from shardraft_router.driver import Driver

Result = TypeVar("Result")


class Transaction:
    """One attempt of ``Router.transact``. Reads see its own writes; nothing is written until the function returns."""

    def __init__(self, driver: Driver, deadline_us: int) -> None:
        self._driver = driver
        self._deadline_us = deadline_us
        self._workspace = Workspace()
        self._is_over = False

    async def get(self, key: bytes) -> bytes | None:
        """The value of ``key``, None when it is absent. The commit fails unless it still is so."""
        return (await self.get_many((key,))).get(key)

    async def get_many(self, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        """The values of those ``keys`` that exist, as ``get`` of each but in one round trip."""
        wanted, workspace = list(keys), self._workspace
        for key in wanted:
            self._check(key)
        if unread := [key for key in dict.fromkeys(wanted) if not workspace.has(key)]:
            await self._take_turn()
            group = self._driver.core.read_many(unread, Consistency.LINEARIZABLE, self._deadline_us)
            await self._driver.wait(group)
            if group.error is not None:
                raise group.error
            found = group.found()
            for key, revision in zip(unread, group.revisions(), strict=True):
                workspace.note_read(key, found.get(key), revision)
        return {key: value for key in wanted if (value := workspace.value_of(key)) is not None}

    def put(self, key: bytes, value: bytes, *, ttl_seconds: float | None = None) -> None:
        """Write ``value`` at the commit. Without ``ttl_seconds`` a key that expires keeps the time it has left."""
        self._check(key)
        check_value(value, self._driver.limits)
        self._workspace.put(key, value, 0 if ttl_seconds is None else ttl_ms_of(ttl_seconds))

    def delete(self, key: bytes) -> None:
        """Remove ``key`` at the commit."""
        self._check(key)
        self._workspace.delete(key)

    def scan(self, *_: object, **__: object) -> NoReturn:
        """Refused: the commit could not tell that a key has appeared in the range."""
        raise InvalidArgument(
            "a transaction cannot scan, since keys that appear later would go unnoticed: keep a guard key that "
            "every writer of the range also writes, get it here, and then use router.scan"
        )

    def _check(self, key: bytes) -> None:
        if self._is_over:
            raise RuntimeError("this Transaction is over: use it only inside the function given to transact")
        check_key(key, self._driver.limits)

    async def _take_turn(self) -> None:
        left_seconds = (self._deadline_us - now_us()) / 1e6
        if left_seconds <= 0:
            raise DeadlineExceeded("the deadline passed before the transaction could commit; it was not applied")
        if not self._driver.dispatcher.begin(left_seconds):
            await self._driver.take_turn(left_seconds)

    async def _commit(self) -> bool:
        """False when something that was read has changed."""
        self._is_over = True
        operations = self._workspace.operations()
        if not operations:
            return True
        await self._take_turn()
        call = self._driver.core.write_atomic(operations, self._deadline_us, strict=True)
        await self._driver.wait(call)
        if call.error is not None and not isinstance(call.error, Conflict):
            raise call.error
        return call.error is None

    async def _has_read_stale(self) -> bool:
        self._workspace.forget_writes()
        try:
            return not await self._commit()
        except ShardraftError:
            return False


async def transact(
    driver: Driver, function: Callable[[Transaction], Awaitable[Result]], timeout_seconds: float | None
) -> Result:
    """See ``Router.transact``."""
    deadline_us = driver.begin(timeout_seconds)
    await driver.await_map(deadline_us)
    conflicts = 0
    while True:
        transaction = Transaction(driver, deadline_us)
        try:
            result = await function(transaction)
        except Exception:  # It may have met values that never stood together; then its error means nothing.
            if not await transaction._has_read_stale():
                raise
        else:
            if await transaction._commit():
                return result
        conflicts += 1
        wait_us = driver.core.tasks.conflict_wait_us(conflicts)
        if now_us() + wait_us >= deadline_us:
            raise DeadlineExceeded(f"others changed what the transaction read, {conflicts} times; it was not applied")
        await driver.sleep(wait_us / 1e6)
