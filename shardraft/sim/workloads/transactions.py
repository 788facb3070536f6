"""Drives the router's real ``TransactionRun`` from a task of a simulated client, as ``Router.transact`` does."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.errors import ShardraftError
from shardraft.shards.keyspace import KeyRange
from shardraft.sim.checks.deadlines import GRACE_US, overdue
from shardraft.sim.client import SimClient
from shardraft_router.core import RouterLimits
from shardraft_router.core.calls import Call
from shardraft_router.core.tasks import Steps
from shardraft_router.core.transactions.runs import Pause, TransactionRun

_KEYS_MAX: Final = RouterLimits().batch_operations_max


class SimTransaction:
    """One call of ``transact``. After ``perform``, either ``run.committed`` or ``error`` is set."""

    def __init__(self, client: SimClient, timeout_us: int, is_nested: bool = False) -> None:
        self.error: ShardraftError | None = None
        self.guards_other_reads = True
        """Whether the function may rely on a key while it reads outside the transaction. Any read is then validated."""
        self._core = client.core
        self._sleep: Call | None = None
        clock = client.clock
        self.run = TransactionRun(
            client.core.transactions, clock.now_us() + timeout_us, clock.now_us, self._wake, is_nested
        )

    def perform(self, function: Callable[[TransactionRun], Steps]) -> Steps:
        tasks = self._core.tasks
        try:
            for call in self._attempts(function):
                due_us = max(tasks.now_us, self.run.deadline_us)
                if isinstance(call, Pause):
                    self._sleep = tasks.sleep(call.deadline_us - tasks.now_us)
                    yield self._sleep
                else:
                    yield call
                # Only the function's own work, which is a timer, may take time after the deadline.
                if type(call) is not Call and tasks.now_us > due_us + GRACE_US:
                    raise overdue("a transaction")
        except ShardraftError as error:
            self.error = error
        self.run.leave_queues()

    def _attempts(self, function: Callable[[TransactionRun], Steps]) -> Steps:
        run = self.run
        known = self._core.await_map(run.deadline_us)
        yield known
        if known.error is not None:
            raise known.error
        while not run.committed:
            if run.attempts:
                yield from run.prepare_retry()
            run.begin()
            yield from function(run)
            if run.workspace.is_single_read and not self.guards_other_reads:
                run.committed = True
                return
            if not self.guards_other_reads:
                run.allow_time_to_confirm()
            yield from run.commit()

    def _wake(self) -> None:
        if self._sleep is not None:
            self._core.transactions.exchange.complete(self._sleep)


def scan_into(
    pairs: list[tuple[bytes, bytes]],
    run: TransactionRun,
    wanted: KeyRange,
    limit: int | None = None,
    reverse: bool = False,
    keys_only: bool = False,
    keys_max: int = _KEYS_MAX,
) -> Steps:
    """Scan as ``Transaction.scan`` does, and append the result to ``pairs``."""
    workspace = run.workspace
    scan = workspace.begin_scan(wanted, reverse, limit, keys_max, keys_only)
    if not workspace.fetch_from_snapshot(scan):
        yield from run.fetch(scan)
    pairs.extend(workspace.finish_scan(scan, keys_max))


def simulated_work(client: SimClient, duration_us: int) -> Call:
    """Return a call that a transaction's function yields to spend ``duration_us`` of simulated time."""
    return client.core.tasks.sleep(duration_us)
