"""Makes calls for a duration, either as fast as they return or at a fixed rate, and measures them."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final

import attrs
import trio

from shardraft.errors import ShardraftError
from shardraft.reporting import line_of

PAUSE_AFTER_ERROR_SECONDS: Final = 0.05
"""Without a pause, calls that fail at once would flood a cluster that is already in trouble."""
_BUCKET_WIDTH: Final = math.log(1.01)
_UNSENT_SAMPLES: Final = 1000


@attrs.define
class Problems:
    """The failed calls and wrong values of a workload, including those of its warm-up and its final check."""

    errors: int = 0
    wrong_values: int = 0
    first_error: str | None = None
    first_wrong_key: str | None = None

    def add(self, other: Problems) -> None:
        self.errors += other.errors
        self.wrong_values += other.wrong_values
        self.first_error = self.first_error or other.first_error
        self.first_wrong_key = self.first_wrong_key or other.first_wrong_key

    def add_error(self, error: Exception) -> None:
        self.add(Problems(errors=1, first_error=line_of(error)))


@attrs.define
class Measurement:
    """The result of one workload. ``calls`` excludes failed calls, and ``cpu_share`` is that of the busiest process."""

    calls: int = 0
    unsent_calls: int = 0
    seconds: float = 0.0
    cpu_share: float = 0.0
    problems: Problems = attrs.Factory(Problems)
    accesses_by_shard: Counter[int] = attrs.Factory(Counter)
    latencies: Counter[int] = attrs.Factory(Counter)
    """A histogram with buckets that are 1 % wide, so that a long run needs no more memory than a short one."""

    def record(self, latency_seconds: float, count: int = 1) -> None:
        self.latencies[round(math.log(latency_seconds + 1e-9) / _BUCKET_WIDTH)] += count

    def percentile_ms(self, percent: int) -> float | None:
        """Return the latency that ``percent`` of the calls did not exceed, or None if no call succeeded."""
        remaining = self.latencies.total() * percent / 100
        for bucket, count in sorted(self.latencies.items()):
            remaining -= count
            if remaining <= 0 and self.calls:
                return round(1000 * math.exp(bucket * _BUCKET_WIDTH), 3)
        return None

    def add(self, other: Measurement) -> None:
        """Include the result of another process that ran at the same time."""
        self.calls += other.calls
        self.unsent_calls += other.unsent_calls
        self.seconds = max(self.seconds, other.seconds)
        self.cpu_share = max(self.cpu_share, other.cpu_share)
        self.problems.add(other.problems)
        self.accesses_by_shard.update(other.accesses_by_shard)
        self.latencies.update(other.latencies)


@attrs.define
class Load:
    """Keeps up to ``in_flight`` calls in flight. With a ``rate``, a call's latency counts from when it was due."""

    in_flight: int
    rate: float | None
    clock: Callable[[], float] = time.perf_counter
    is_stopped: bool = False
    """Ends a run early. Calls in flight still finish, because a cancelled write could apply after the cleanup."""

    async def run(self, call: Callable[[], Awaitable[None]], seconds: float, problems: Problems) -> Measurement:
        result, clock, rate = Measurement(problems=problems), self.clock, self.rate
        started_at, cpu_before = clock(), time.process_time()
        due_calls, taken_calls = math.ceil(seconds * (rate or 0)), 0

        async def make_calls() -> None:
            nonlocal taken_calls
            while (due_at := clock()) < started_at + seconds or not taken_calls:
                taken_calls += 1
                if rate:
                    if taken_calls > due_calls:
                        return
                    due_at = started_at + (taken_calls - 1) / rate
                    while (wait_seconds := due_at - clock()) > 0 and not self.is_stopped:
                        await trio.sleep(min(wait_seconds, 1.0))
                if self.is_stopped:
                    return
                try:
                    await call()
                except (ShardraftError, TimeoutError) as error:
                    result.record(clock() - due_at)
                    problems.add_error(error)
                    await trio.sleep(PAUSE_AFTER_ERROR_SECONDS)
                else:
                    result.record(clock() - due_at)
                    result.calls += 1

        async with trio.open_nursery() as nursery:
            for _ in range(self.in_flight):
                nursery.start_soon(make_calls)
        result.seconds = max(seconds, clock() - started_at)
        result.cpu_share = (time.process_time() - cpu_before) / result.seconds
        if rate and taken_calls < due_calls:
            # These calls count with their wait so far. Omitting them would hide a stall at the end of the run.
            result.unsent_calls = due_calls - taken_calls
            step = math.ceil(result.unsent_calls / _UNSENT_SAMPLES)
            for number in range(taken_calls, due_calls, step):
                result.record(result.seconds - number / rate, min(step, due_calls - number))
        return result
