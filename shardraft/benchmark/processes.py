"""The client processes. The parent starts each step in all of them, and waits for all their replies.

A workload has three steps: preparation, measurement and check. A process stops when its pipe closes, so it also stops
if the parent is killed.
"""

from __future__ import annotations

import multiprocessing
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.connection import Connection, wait
from typing import Final, cast

import trio

from shardraft.benchmark.load import Load, Measurement
from shardraft.benchmark.workloads import READ_KEY_SET, WORKLOADS, Settings, Workload
from shardraft.errors import ShardraftError
from shardraft_router import open_router

WARM_UP_SECONDS_MAX: Final = 0.5
_POLL_SECONDS: Final = 0.1
_EXIT_SECONDS: Final = 2.0


@contextmanager
def client_processes(settings: Settings) -> Iterator[list[Connection]]:
    """Start the processes, and yield their pipes. After the block, none of them is running."""
    context = multiprocessing.get_context("spawn")
    pipes, processes = [], []
    with ExitStack() as stack:
        try:
            for number in range(settings.processes):
                pipe, child_pipe = context.Pipe()
                pipes.append(pipe)
                process = context.Process(target=_main, args=(settings, number, child_pipe))
                with child_pipe, _ignoring("SIGINT"):  # The child inherits this, so Ctrl-C spares its imports too.
                    process.start()
                    stack.callback(process.kill)
                    processes.append(process)
            yield pipes
        finally:
            for pipe in pipes:
                pipe.close()
            deadline = time.monotonic() + settings.timeout_seconds + _EXIT_SECONDS
            for process in processes:
                process.join(max(0, deadline - time.monotonic()))


def run_step(pipes: list[Connection], on_wait: Callable[[float, int], None] = lambda *_: None) -> Measurement:
    """Run the next step, and return the sum of its results.

    At intervals, ``on_wait`` receives the elapsed time and the number of keys that the step has created.
    """
    total, started_at, created_keys = Measurement(), time.monotonic(), 0
    replies: dict[Connection, Measurement | ShardraftError] = {}
    try:
        for pipe in pipes:
            pipe.send(None)
        while waiting := [pipe for pipe in pipes if pipe not in replies]:
            for pipe in cast(list[Connection], wait(waiting, _POLL_SECONDS)):
                if isinstance(message := pipe.recv(), int):
                    created_keys += message
                else:
                    replies[pipe] = message
            on_wait(time.monotonic() - started_at, created_keys)
    except (EOFError, ConnectionError):
        raise ChildProcessError("a client process exited unexpectedly; if memory ran out, use fewer --keys") from None
    for reply in (replies[pipe] for pipe in pipes):
        if isinstance(reply, ShardraftError):
            raise reply
        total.add(reply)
    return total


@contextmanager
def _ignoring(*signal_names: str) -> Iterator[None]:
    with ExitStack() as stack:
        for number in (getattr(signal, name) for name in signal_names if hasattr(signal, name)):
            stack.callback(signal.signal, number, signal.signal(number, signal.SIG_IGN))
        yield


def _main(settings: Settings, number: int, pipe: Connection) -> None:
    # A signal often reaches the whole process group, but writes must finish before the parent deletes the keys.
    with _ignoring("SIGINT", "SIGTERM", "SIGHUP"):
        trio.run(_Client(settings, pipe).run, number)


class _Client:
    def __init__(self, settings: Settings, pipe: Connection) -> None:
        self._settings, self._pipe = settings, pipe
        self._load = Load(0, settings.rate and settings.rate / settings.processes)
        self._steps = trio.Semaphore(0)

    async def run(self, number: int) -> None:
        settings = self._settings
        threading.Thread(target=self._receive, args=(trio.lowlevel.current_trio_token(),), daemon=True).start()
        async with open_router(settings.endpoints, timeout_seconds=settings.timeout_seconds) as router:
            for name, in_flight in settings.in_flight.items():
                self._load.in_flight = in_flight
                async with trio.open_nursery() as nursery:
                    try:
                        await self._run_workload(name, WORKLOADS[name](router, settings, number), nursery)
                    except ShardraftError as error:
                        self._reply(error)
                    except EOFError:
                        return
                    finally:
                        nursery.cancel_scope.cancel()

    async def _run_workload(self, name: str, workload: Workload, nursery: trio.Nursery) -> None:
        seconds = self._settings.seconds
        await self._begin_step()
        for batch in workload.batches() if self._settings.creates_keys(name) else ():
            self._raise_if_stopped()
            await workload.create_keys(batch)
            self._reply(len(batch))
        await workload.start(nursery)
        await self._load.run(workload.call, min(WARM_UP_SECONDS_MAX, seconds / 5), workload.problems)
        workload.accesses = [0] * len(workload.keys)
        self._reply(Measurement())

        await self._begin_step()
        result = await self._load.run(workload.call, seconds, workload.problems)
        self._reply(Measurement())

        await self._begin_step()
        try:
            result.accesses_by_shard = await workload.accesses_by_shard()
            for batch in () if workload.key_set == READ_KEY_SET else workload.batches():
                self._raise_if_stopped()
                await workload.check_keys(batch)
        except ShardraftError as error:
            workload.problems.add_error(error)
        self._reply(result)

    async def _begin_step(self) -> None:
        await self._steps.acquire()
        self._raise_if_stopped()

    def _receive(self, token: trio.lowlevel.TrioToken) -> None:
        """Pass the parent's messages to the event loop, which cannot wait for a pipe on every platform."""
        with suppress(trio.RunFinishedError):
            while not self._load.is_stopped:
                try:
                    self._pipe.recv()
                except (EOFError, OSError):
                    self._load.is_stopped = True
                token.run_sync_soon(self._steps.release)

    def _raise_if_stopped(self) -> None:
        if self._load.is_stopped:
            raise EOFError

    def _reply(self, reply: Measurement | ShardraftError | int) -> None:
        """Send the outcome of a step, or the number of keys in a batch that was just created."""
        with suppress(OSError):  # ``_receive`` handles a closed pipe.
            self._pipe.send(reply)
