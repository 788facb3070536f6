"""The steps of ``bench.size`` that measure a used store: one with finished jobs, expired sessions and unmerged runs."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from bench.harness.saved import Figure
from bench.harness.spread import markdown_table, spread
from shardraft_router.blocking import Router, Transaction

PREFIXES = (b"jobs/", b"{jobs}/")
LIVE_KEYS, DEAD_KEYS, OTHER_KEYS = 3_000, 100_000, 20_000
VALUE = bytes(100)
TRIES = 9
SETTLE_SECONDS = 5
"""The pause before the measured calls, in which the host does the flushes and merges that the first calls caused."""
QUEUE_JOBS, UNFINISHED_JOBS = 1_000, 5


def live_keys(prefix: bytes) -> list[bytes]:
    return sorted(b"%s5%02d/%05d" % (prefix, number % 30, number) for number in range(LIVE_KEYS))


def calls_on(router: Router, prefix: bytes) -> dict[str, Callable[[], bool]]:
    """Return each kind of call by its name. A call returns whether its result was correct."""
    live = live_keys(prefix)

    def open_replica() -> bool:
        with router.open_replica(prefix) as replica:
            return sorted(replica.get_all()) == live

    def rewrite_head(transaction: Transaction) -> bool:
        [(key, value)] = transaction.scan(prefix=prefix, limit=1)
        transaction.put(key, value)
        return key == live[0]

    return {
        "get_many": lambda: router.get_many(live) == dict.fromkeys(live, VALUE),
        "scan": lambda: [key for key, _ in router.scan(prefix=prefix)] == live,
        "first ten": lambda: [key for key, _ in router.scan(prefix=prefix, limit=10)] == live[:10],
        "count": lambda: router.count(prefix=prefix) == LIVE_KEYS,
        "children": lambda: len(router.children(prefix)) == 30,
        "open_replica": open_replica,
        "transaction": lambda: router.transact(rewrite_head),
    }


def use_store(router: Router) -> None:
    """Leave deleted and expired keys around the live keys, and other keys in runs and in the write buffer."""
    for prefix in PREFIXES:
        jobs = [b"%s0/%06d" % (prefix, number) for number in range(DEAD_KEYS)]
        sessions = [b"%s-%d" % (key, number) for key in live_keys(prefix) for number in range(DEAD_KEYS // LIVE_KEYS)]
        router.put_many(dict.fromkeys(jobs, VALUE))
        router.admin.compact(1, 1)
        router.put_many(dict.fromkeys(sessions, VALUE), ttl_seconds=1)
        router.delete_many(jobs)
        while router.count(prefix=prefix) > LIVE_KEYS:
            time.sleep(1)
    for batch in range(4):
        router.admin.compact(1, 1)
        router.put_many({b"orders/%d/%d" % (batch, number): VALUE for number in range(OTHER_KEYS)})


def cost_ms(call: Callable[[], bool], pid: int) -> float:
    """Return the CPU time of a host's main thread for one call."""
    statistics_file = Path(f"/proc/{pid}/schedstat")
    before_ns = int(statistics_file.read_text().split()[0])
    if not call():
        raise SystemExit("a call returned a wrong result")
    time.sleep(0.002)  # The kernel updates the figure when the thread sleeps.
    return (int(statistics_file.read_text().split()[0]) - before_ns) / 1e6


def repeated_costs_ms(router: Router, pid: int) -> dict[str, list[float]]:
    calls = {f"{name} {each.decode()}": call for each in PREFIXES for name, call in calls_on(router, each).items()}
    for _ in ("a flush", "a merge"):
        for call in calls.values():
            cost_ms(call, pid)
        time.sleep(SETTLE_SECONDS)
    return {name: [cost_ms(call, pid) for _ in range(TRIES)] for name, call in calls.items()}


def compare_with_fresh(router: Router, pid: int) -> Figure:
    """Print what each call costs the empty host ``pid`` on the same live keys, before and after ``use_store``.

    Returns the worst ratio.
    """
    router.put_many({key: VALUE for prefix in PREFIXES for key in live_keys(prefix)})
    router.admin.compact(1, 1)
    fresh = repeated_costs_ms(router, pid)
    use_store(router)
    used = repeated_costs_ms(router, pid)
    ratios = {name: [cost / statistics.median(fresh[name]) for cost in used[name]] for name in fresh}
    rows = [
        [name, spread(fresh[name], ".2f"), spread(used[name], ".2f"), spread(ratios[name], ".1f")] for name in fresh
    ]
    print(markdown_table(["call", "fresh ms", "used ms", "ratio"], rows), end="")
    worst = max(ratios, key=lambda name: statistics.median(ratios[name]))
    print(f"worst ratio: {spread(ratios[worst], '.1f')}, for {worst}", flush=True)
    return Figure.of(ratios[worst], ".1f", "times")


def replace_job(prefix: bytes, taken: int, transaction: Transaction) -> bool:
    """Delete the first job behind the unfinished ones, and append a job. Returns whether it was the expected job."""
    key = transaction.scan(prefix=prefix, limit=UNFINISHED_JOBS + 1)[-1][0]
    transaction.delete(key)
    transaction.put(b"%s%09d" % (prefix, QUEUE_JOBS + taken), VALUE)
    return key == b"%s%09d" % (prefix, UNFINISHED_JOBS + taken)


class Queue:
    """A queue with one worker."""

    def __init__(self, router: Router, prefix: bytes) -> None:
        self.router, self.prefix, self.taken = router, prefix, 0
        router.put_many({b"%s%09d" % (prefix, number): VALUE for number in range(QUEUE_JOBS)})

    def work(self) -> float:
        """Take jobs for a second, and return their rate."""
        began, before = time.monotonic(), self.taken
        while (elapsed := time.monotonic() - began) < 1:
            if not self.router.transact(partial(replace_job, self.prefix, self.taken)):
                raise SystemExit("the queue returned a wrong job")
            self.taken += 1
        return (self.taken - before) / elapsed


def run_queues(router: Router, fresh_router: Router, minutes: int) -> None:
    """Print the jobs per second in each minute, alternating between the queues every second.

    A machine's speed drifts over minutes, so the last minute is interleaved with the first minute of a fresh host.
    """
    queues = [Queue(router, prefix) for prefix in PREFIXES]
    print("minute  queue      jobs/s  of a fresh host's first minute")
    for minute in range(1, minutes + 1):
        fresh = [Queue(fresh_router, prefix) for prefix in PREFIXES] if minute == minutes else []
        rounds = [[queue.work() for queue in queues + fresh] for _ in range(60 // len(queues))]
        rates = [statistics.mean(column) for column in zip(*rounds, strict=True)]
        for offset, prefix in enumerate(PREFIXES):
            ratio = f"{rates[offset] / rates[len(queues) + offset]:6.2f}" if fresh else ""
            print(f"{minute:6}  {prefix.decode():8}{rates[offset]:9.0f}{ratio}", flush=True)
