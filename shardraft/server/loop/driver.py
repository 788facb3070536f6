"""The main loop: connects one host to the inbox, the network and the disk."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, Protocol

import trio

from shardraft.config import Limits
from shardraft.host.disk import jobs
from shardraft.host.events import ChunkStaged, MergeAdvanced, StateFlushed
from shardraft.host.host import Host
from shardraft.host.ports import Store
from shardraft.host.turn import FenceHosts, HostLogEvent, LevelTurn, StageChunk, StateBatch, Turn
from shardraft.requests import ClientReply
from shardraft.server.loop.disk import STOP_SECONDS_MAX, DiskThread
from shardraft.server.loop.inbox import Inbox
from shardraft.server.loop.turns import Network, Turns
from shardraft.shards.shard_map import HostAddress
from shardraft.storage.log.clock import now_us
from shardraft.storage.log.commits import LEARNER_LINGER_US, LogCommits, LogStore, nothing
from shardraft.storage.log.writers import make_writer
from shardraft.storage.pacing import LoopPace
from shardraft.wire.client import encode_reply

MERGE_SLICE_US: Final = 100_000
"""A merge runs for about this long at a time, unless other jobs are queued. The host then learns its progress."""
MERGE_TIME_RATIO: Final = 4
"""A merge yields to other jobs once it has run this many times as long as it has just waited for the thread.

So the short jobs of a split hardly wait, and the many chunks of a snapshot do not starve the merge.
"""
STOP_MERGE_US_MAX: Final = 1_000_000
"""A stopping process merges for at most this long. Without any merging, a store that is opened only briefly would
collect runs, which slow its reads.
"""
ENCODING_REPLIES_MAX: Final = 16
"""The most long replies that wait to be encoded. The main loop encodes further ones itself, so they cannot pile up."""


class LoopStore(Store, LogStore, Protocol):
    """A store whose log is committed from the main loop."""

    def flush_in_steps(self, batch: StateBatch) -> Iterator[int]:
        """Do ``commit_state``. Once ``batch`` is durable, yield the remaining percentage of its merging, if any."""
        ...

    def sweep(self) -> bool:
        """Do a step of deleting unowned data, indexing or merging, on the state thread. Returns whether to go on."""
        ...

    def on_merge_request(self, callback: Callable[[], object]) -> None:
        """Set the function that any thread calls when reads have given ``sweep`` work to do."""
        ...

    def cancel_background_work(self) -> None:
        """Make ``spool_snapshot`` fail soon, and flushes do no more than they must. Any thread may call this."""
        ...

    def maintain(self) -> float:
        """Do a step of merging or scrubbing, on the state thread. Returns the seconds until the next call."""
        ...


class Driver:
    """Runs a host's turns and executes their output, without interpreting the messages or data.

    - ``on_log_events`` receives the host's log events.
    - ``on_failure`` is called once if a disk fails. The caller must then end the process (docs/internals/protocol.md,
      "Promises").
    - ``on_addresses`` receives the addresses of the peers to stay connected to.
    - ``on_levels`` must send the host's feature level notice on all links.
    - ``on_dial`` receives the endpoint of a parent to connect to.
    """

    def __init__(
        self,
        host: Host,
        store: LoopStore,
        network: Network,
        inbox: Inbox,
        limits: Limits,
        on_log_events: Callable[[tuple[HostLogEvent, ...]], None],
        on_failure: Callable[[BaseException], None],
        on_addresses: Callable[[tuple[HostAddress, ...]], None],
        on_levels: Callable[[], None] = nothing,
        on_dial: Callable[[str], None] = lambda endpoint: None,
    ) -> None:
        self._host = host
        self._store = store
        self._network = network
        self._inbox = inbox
        self._on_log_events = on_log_events
        self._on_addresses = on_addresses
        self._on_levels = on_levels
        self._on_dial = on_dial
        self.on_state_written: Callable[[], object] = nothing
        self.on_fence: Callable[[FenceHosts], None] = lambda command: None
        self._log_thread = DiskThread("shardraft-log", on_failure, inbox.call_soon)
        self._writer = make_writer()
        linger_us = LEARNER_LINGER_US if host.tier else 0
        self._log = LogCommits(
            store, self._writer, self._log_thread.submit, inbox.arrivals.put_committed, on_failure, linger_us=linger_us
        )
        inbox.add(self._writer.fileno(), self._log.poll_writer)
        self._state = DiskThread("shardraft-state", on_failure, inbox.call_soon, maintain=store.maintain)
        self._merge_steps: Iterator[int] | None = None
        """The rest of the last flush's merging, if any. Used only on the state thread."""
        self._stopping_since_us: int | None = None
        """When background work was cancelled, or None before that. The disk threads read this."""
        self._pace = LoopPace()
        self._is_sweeping = False
        """Whether a ``_sweep`` job is queued or running."""
        self._must_sweep_again = False
        store.on_merge_request(lambda: inbox.call_soon(self._start_sweep))
        self._snapshots = DiskThread("shardraft-copies", on_failure, inbox.call_soon)
        self._encoder = DiskThread("shardraft-replies", on_failure, inbox.call_soon)
        self._encoding_replies = 0
        network.encode_later = self._encode_later
        self._turns = Turns(
            host, network, inbox.arrivals, limits.turn_events_max, self._log, self._execute, self._execute_levels
        )

    async def run(self, until: Callable[[], bool]) -> None:
        """Take turns until ``until()`` returns True.

        ``until`` is checked whenever the loop is about to yield to the other tasks, and ``Inbox.wake`` forces a turn.
        This method may be cancelled between turns and called again.
        """
        self._log.advance()  # Delete any unneeded log segments that were found at startup.
        self._start_sweep()
        while not until():
            await self._take_turn()
            self._turns.run_while_busy()

    async def flush(self) -> None:
        """Prepare to stop: cancel background work, and take turns until all applied state is flushed, if it fits."""
        self._cancel_background_work()
        flushing = self._host.flusher
        while not flushing.idle and not flushing.lacks_space:
            flushing.want()
            self._turns.begin([])
            await self._take_turn()

    def _cancel_background_work(self) -> None:
        """Abandon snapshots, sweeps, the scrub and soon the merge, as a crash would. The next start resumes them."""
        if self._stopping_since_us is None:
            self._stopping_since_us = now_us()
            self._state.end_maintenance()
            self._store.cancel_background_work()

    def _is_cancelled(self, job: jobs.Job) -> bool:
        return self._stopping_since_us is not None and jobs.is_snapshot_transfer(job)

    async def _take_turn(self) -> None:
        await self._inbox.wait(self._turns.next_deadline_us)
        self._turns.take()

    def _execute(self, turn: Turn) -> None:
        if turn.state_batch is not None:
            self._flush(turn.state_batch)
        if turn.shard_map is not None:
            self._submit(turn.shard_map)
        for command in turn.snapshots:
            self._submit(command)
        for change in turn.replicas:
            self._submit(change)
        if turn.addresses is not None:
            self._on_addresses(turn.addresses)
        for connection in turn.closes:
            self._network.close(connection)
        for endpoint in turn.dials:
            self._on_dial(endpoint)
        for fence in turn.fences:
            self.on_fence(fence)
        if turn.log_events:
            self._on_log_events(turn.log_events)

    def _execute_levels(self, levels: LevelTurn) -> None:
        if levels.notice is not None:
            self._on_levels()
        for command in levels.commands:
            self._submit(command)

    def _submit(self, job: jobs.Job) -> None:
        thread = self._snapshots if jobs.uses_snapshot_thread(job) else self._state
        thread.submit(partial(self._run_job, job))
        if jobs.needs_sweep(job):
            self._start_sweep()

    def _run_job(self, job: jobs.Job) -> Callable[[], None]:
        if self._is_cancelled(job):
            return nothing
        result = jobs.run(self._store, job)
        if isinstance(job, StageChunk):
            self._yield_to_loop()
        if isinstance(result, jobs.LogJob):
            return partial(self._log.submit, partial(self._run_log_job, result))
        if result is None or self._is_cancelled(job):  # The host would log a cancelled snapshot as a failure.
            return nothing
        return partial(self._answer, result)

    def _run_log_job(self, job: jobs.LogJob) -> Callable[[], None]:
        return partial(self._answer, jobs.run_on_log(self._store, job))

    def _answer(self, answer: jobs.Answer) -> None:
        event = answer(now_us())
        if isinstance(event, ChunkStaged):
            self._state_written(event)
        else:
            self._inbox.put(event)

    def _encode_later(self, connection: int, reply: ClientReply) -> bool:
        if self._encoding_replies >= ENCODING_REPLIES_MAX:
            return False

        def send(frame: bytes) -> None:
            self._encoding_replies -= 1
            self._network.send_encoded(connection, frame)

        self._encoding_replies += 1
        self._encoder.submit(lambda: partial(send, encode_reply(reply)))
        return True

    def _flush(self, batch: StateBatch) -> None:
        self._state.submit(partial(self._run_flush, batch.number, self._store.flush_in_steps(batch)))

    def _run_flush(self, number: int, steps: Iterator[int]) -> Callable[[], None]:
        self._merge_steps = steps  # The store adds the rest of the previous flush's merging to these steps.
        is_merging = self._take_steps(steps, 0, 0) > 0
        return lambda: self._state_written(StateFlushed(now_us(), number, is_merging))

    def _run_merge(self, steps: Iterator[int], queued_us: int) -> Callable[[], None]:
        if steps is not self._merge_steps:
            return nothing
        if self._stopping_since_us is not None and now_us() - self._stopping_since_us >= STOP_MERGE_US_MAX:
            self._merge_steps, remaining_percent = None, 0
        else:
            remaining_percent = self._take_steps(steps, MERGE_SLICE_US, MERGE_TIME_RATIO * (now_us() - queued_us))
        return lambda: self._state_written(MergeAdvanced(now_us(), remaining_percent))

    def _take_steps(self, steps: Iterator[int], duration_us: int, yield_after_us: int) -> int:
        """Do at least one of ``steps``, and queue the rest. Returns the remaining percentage of the merging.

        It stops after ``duration_us``, or already after ``yield_after_us`` if another job is queued.
        """
        began_us = now_us()
        while remaining_percent := next(steps, 0):
            elapsed_us = now_us() - began_us
            if elapsed_us >= duration_us or (elapsed_us >= yield_after_us and self._state.has_queued_jobs):
                break
        if remaining_percent:
            self._state.submit(partial(self._run_merge, steps, now_us()))
        else:
            self._merge_steps = None
        return remaining_percent

    def _state_written(self, event: StateFlushed | MergeAdvanced | ChunkStaged) -> None:
        self.on_state_written()  # First, because the event lets the host write more.
        self._inbox.put(event)

    def _start_sweep(self) -> None:
        """Sweep the state after the jobs that are queued, one piece at a time, each behind the other jobs.

        This does not wait until the thread is idle. A replica may have been removed to free disk space, and the halves
        of a split read each other's expiry rows until the sweep has moved them. The sweep also builds the key index,
        and does the merges that reads request.
        """
        # A sweep job that is already queued runs before the caller's job, so it may find nothing to do.
        self._must_sweep_again = self._is_sweeping
        if not self._is_sweeping:
            self._is_sweeping = True
            self._state.submit(self._sweep)

    def _sweep(self) -> Callable[[], None]:
        has_more = self._stopping_since_us is None and self._store.sweep()
        if has_more:
            self._yield_to_loop()

        def go_on() -> None:
            self._is_sweeping = False
            if has_more or self._must_sweep_again:
                self._start_sweep()

        return go_on

    def _yield_to_loop(self) -> None:
        if self._merge_steps is None:  # A pause would also hold up the merge, which writes may wait for.
            self._pace.yield_to_loop()

    async def close(self) -> bool:
        """Cancel background work, finish the other disk jobs, and stop the threads. Returns False if one hangs.

        Close the store only if this returns True, because a hanging thread is still using it.
        """
        self._cancel_background_work()
        with trio.CancelScope(shield=True):
            ended = [await thread.stop() for thread in (self._log_thread, self._state, self._snapshots, self._encoder)]
            ended.append(await trio.to_thread.run_sync(self._writer.stop, STOP_SECONDS_MAX))
        if not all(ended):
            return False
        self._inbox.close()
        return True
