"""A storage for ``limits``, and so for Flask-Limiter and slowapi. It needs the extra ``limits``.

Importing this module registers the scheme ``shardraft://``.
"""

from __future__ import annotations

import time
from contextlib import suppress
from math import floor
from typing import Any, ClassVar, Final

from limits.errors import ConfigurationError
from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage
from limits.storage.base import TimestampedSlidingWindow

from shardraft_router.adapters.common import parse_url, segment, shared_router
from shardraft_router.blocking import BucketTransaction, Conflict, InvalidArgument, ShardraftError

MOVING_WINDOW_STEPS: Final = 500
"""The number of equal time intervals into which a moving window is divided.

Hits in the same interval share an entry, which bounds the stored value's size.
"""
CHECK_TIMEOUT_SECONDS: Final = 1.0
"""The timeout of ``check``. It is short because Flask-Limiter calls ``check`` during a request while it uses its
fallback storage.
"""


class ShardraftStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport, TimestampedSlidingWindow):
    """``uri`` is ``shardraft://HOSTS/NAMESPACE``, and ``options`` are those of ``open_router``.

    Each strategy has its own keys, so changing the strategy never misreads a stored value.

    With ``moving-window``, a request may count for 0.2 % longer than the window: 0.12 s for a window of a minute.
    """

    STORAGE_SCHEME: ClassVar = ["shardraft"]

    def __init__(self, uri: str | None = None, wrap_exceptions: bool = False, **options: Any) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        try:
            endpoints, prefix = parse_url(uri, "limits")
            self._bucket = shared_router(endpoints, options).bucket(prefix)
        except InvalidArgument as error:
            raise ConfigurationError(str(error)) from error

    @property
    def base_exceptions(self) -> type[Exception]:
        return ShardraftError

    def check(self) -> bool:
        """Whether every shard has a leader that answers."""
        try:
            self._bucket.scan_page(prefix="#", limit=1, whole=False, timeout_seconds=CHECK_TIMEOUT_SECONDS)
        except ShardraftError:
            return False
        return True

    def reset(self) -> int:
        """Delete the limits of this namespace, and no other keys."""
        return self._bucket.delete_prefix("")

    def clear(self, key: str) -> None:
        self._bucket.delete_many([segment(key), _moving_key(key)])

    # --- fixed window: one counter that expires

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return self._bucket.add(segment(key), amount, ttl_seconds=expiry)

    def get(self, key: str) -> int:
        return self._bucket.get(segment(key)) or 0

    def get_expiry(self, key: str) -> float:
        return (self._bucket.read(segment(key)).ttl_seconds or 0) + time.time()

    # --- moving window: a list of [time, hits], oldest first

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        name, step = _moving_key(key), expiry / MOVING_WINDOW_STEPS

        def acquire(transaction: BucketTransaction[Any]) -> bool:
            transaction._raw._confirm_reads()  # Refusals can be most of the load, and then take only one request.
            entries = _recent(transaction.get(name), expiry)
            if sum(hits for _, hits in entries) + amount > limit:
                return False
            now = time.time()
            if entries and now // step <= entries[-1][0] // step:
                # Merged hits take the later time, so none leaves the window early.
                entries[-1] = max(now, entries[-1][0]), entries[-1][1] + amount
            else:
                entries.append((now, amount))
            transaction.put(name, entries, ttl_seconds=expiry)
            return True

        return self._bucket.transact(acquire)

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        entries = _recent(self._bucket.get(_moving_key(key)), expiry)
        return entries[0][0] if entries else time.time(), sum(hits for _, hits in entries)

    # --- sliding window counter: one counter per period

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        now = time.time()
        previous, previous_ttl, current, _ = self._sliding_window(key, expiry, now)
        allowed = limit - floor(previous * previous_ttl / expiry)
        if current + amount > allowed:
            return False
        _, name = self.sliding_window_keys(segment(key), expiry, now)
        if self._bucket.add(name, amount, ttl_seconds=2 * expiry) <= allowed:
            return True
        # Concurrent hits used up the limit first. Undo the increment, because a rejected hit must not count.
        with suppress(Conflict):  # The window was cleared meanwhile, and must not come back with a negative count.
            self._bucket.add(name, -amount, if_present=True)
        return False

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        return self._sliding_window(key, expiry, time.time())

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        self._bucket.delete_many(self.sliding_window_keys(segment(key), expiry, time.time()))

    def _sliding_window(self, key: str, expiry: int, now: float) -> tuple[int, float, int, float]:
        names = self.sliding_window_keys(segment(key), expiry, now)
        found = self._bucket.get_many(names, whole=False)
        previous, current = (max(0, found.get(name, 0)) for name in names)
        left = expiry - now % expiry
        return previous, left if previous else 0.0, current, left + expiry


def _moving_key(key: str) -> str:
    return f"{segment(key)}/moving"


def _recent(entries: Any, expiry: int) -> list[tuple[float, int]]:
    start = time.time() - expiry
    return [(at, hits) for at, hits in entries or () if at > start]
