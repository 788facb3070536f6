"""Clients that check their results, and record when they make progress. Each step involves every shard."""

import threading
import time
from collections import defaultdict
from itertools import count, pairwise

_PAUSE_SECONDS = 0.05
_BALANCE = 1_000


def key_in_each_shard(router, prefix, shards):
    found, numbers = {}, count()
    while len(found) < shards:
        key = b"%s/{%d}" % (prefix, next(numbers))
        found.setdefault(router.admin.shard_of(key), key)
    return list(found.values())


class Workloads:
    """The methods ``put``, ``transact``, ``lock`` and ``watch`` each run in a thread until ``stop``.

    No call may fail: the routers' timeout is longer than any partition, so a slow call shows as an outage.
    """

    def __init__(self, router, shards):
        self.progress = defaultdict(list)
        """For each kind of work, the times at which a step ended."""
        self.stop = threading.Event()
        self.is_watching = threading.Event()
        self._keys, self._accounts, self._locks = (
            key_in_each_shard(router, prefix, shards) for prefix in (b"puts", b"accounts", b"locks")
        )
        self._last_put = None
        self._holders = defaultdict(list)
        router.put_many(dict.fromkeys(self._accounts, b"%d" % _BALANCE))

    def _steps(self, kind):
        for number in count(1):
            if self.stop.wait(_PAUSE_SECONDS):
                return
            yield number
            self.progress[kind].append(time.monotonic())

    def longest_outage(self, kind, start, end):
        """Return the longest time without a finished step between ``start`` and ``end``."""
        times = [start, *sorted(each for each in self.progress[kind] if start < each < end), end]
        return max(later - earlier for earlier, later in pairwise(times))

    def put(self, router):
        number = 0
        try:
            for number in self._steps("puts"):
                router.put_many(dict.fromkeys(self._keys, b"%d" % number))
            assert [router.get(key) for key in self._keys] == [b"%d" % number] * len(self._keys)
        finally:
            self._last_put = number

    def transact(self, router):
        """Move money from the first account to all others. The balances show that each transfer was applied once."""
        gains = [1 - len(self._accounts)] + [1] * (len(self._accounts) - 1)

        def transfer(transaction):
            found = transaction.get_many(self._accounts)
            balances = [int(found[key]) for key in self._accounts]
            for key, balance, gain in zip(self._accounts, balances, gains, strict=True):
                transaction.put(key, b"%d" % (balance + gain))
            return balances

        for number in self._steps("transactions"):
            assert router.transact(transfer) == [_BALANCE + (number - 1) * gain for gain in gains]

    def lock(self, router):
        """Increment a counter under each lock. Two holders at once would read the same value."""
        for _ in self._steps("locks"):
            for key in self._locks:
                with router.lock(key, ttl_seconds=30) as lease:
                    value = int(router.get(b"counter/" + key) or 0)
                    lease.put(b"counter/" + key, b"%d" % (value + 1))
                    self._holders[key].append(value)
                    assert self._holders[key] == list(range(value + 1))

    def watch(self, router):
        """Expect every put once and in order. A step ends when its puts have arrived from all shards."""
        seen = dict.fromkeys(self._keys, 0)
        with router.watch(prefix=b"puts/") as changes:
            self.is_watching.set()
            while self._last_put is None or min(seen.values()) < self._last_put:
                change, complete = changes.next(1), min(seen.values())
                if change is None:
                    assert self._last_put is None or self._is_recent(), f"the watch ended at {seen}"
                    continue
                seen[change.key] += 1
                assert change.value == b"%d" % seen[change.key]
                if min(seen.values()) > complete:
                    self.progress["watch"].append(time.monotonic())

    def _is_recent(self):
        return time.monotonic() - max(self.progress["puts"], default=0) < 30
