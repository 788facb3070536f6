"""Lists the keys of a watch a few pages at a time. The HTTP gateway uses it, because ``follow`` holds all keys."""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import Final, TypeAlias

from shardraft.shards.keyspace import KeyRange
from shardraft.types import Revision
from shardraft_router.core.arguments import Duration
from shardraft_router.core.calls import PageCall, detached
from shardraft_router.core.scans.cursors import PAGE_BYTES_MAX, span_of
from shardraft_router.core.watches.positions import UNWATCHED, check_token_keys, encode_token, position_of
from shardraft_router.router import Router
from shardraft_router.values import ReadPolicy, consistency_of
from shardraft_router.watch import Watch, watched_keys

ListedKey: TypeAlias = tuple[bytes, bytes, Revision]
"""A key, its value and its revision."""

PAGES_AT_ONCE_MAX: Final = 4
"""The most shards from which one ``read`` requests a page. Any of those pages may be unexpectedly large."""
_READ_BYTES: Final = 256 << 10
"""``read`` requests as many pages as would have this size, if they were like its previous pages."""


def check_token(router: Router, key: bytes | None, prefix: bytes, token: str) -> None:
    """Raise ``InvalidArgument`` unless ``token`` is from a watch of these keys, in any cluster."""
    check_token_keys(token, watched_keys(router._driver, key, prefix, None, None))


class PagedListing:
    """One listing, in no order. After ``start``, call ``read`` and ``advance`` until it ``is_finished``.

    Each page has its own revision, and ``token`` resumes each key at the revision of its page. So a watch from that
    token neither repeats nor skips a change.
    """

    def __init__(
        self, router: Router, key: bytes | None, prefix: bytes, policy: ReadPolicy, timeout_seconds: Duration | None
    ) -> None:
        self._driver = router._driver
        self.keys = watched_keys(self._driver, key, prefix, None, None)
        self._policy = policy
        self._timeout_seconds = timeout_seconds
        self.cluster_id = b""
        self._within: KeyRange | None = None
        self._slot_bytes = 0
        self._pages_at_once = 1
        self._unread: deque[KeyRange] = deque()
        """The ranges of routing keys that remain."""
        self._last_read: list[tuple[bytes | None, Revision]] = []
        """For each of the first ranges in ``_unread``, where its next page starts, and the revision of its last."""
        self._reached: list[tuple[KeyRange, Revision]] = []

    async def start(self) -> None:
        """Wait until every shard can serve the read policy. This transfers no keys."""
        watch = Watch(
            self._driver,
            self.keys,
            None,
            self._timeout_seconds,
            None,
            follows=False,
            policy=self._policy,
            is_whole=False,
        )
        async with watch:
            self.cluster_id = watch._entered().cluster_id
        shard_map = self._driver.core.shard_map
        assert shard_map is not None, "a watch starts only with a shard map"
        span, self._within = span_of(shard_map, self.keys)
        self._slot_bytes = shard_map.partitioning.slot_bytes
        self._unread.extend(span.overlap(shard.key_range) for shard in shard_map.shards_over(span))

    @property
    def is_finished(self) -> bool:
        return not self._unread

    @property
    def token(self) -> str:
        assert self.is_finished, "a watch from an unfinished listing would ignore the unread keys"
        return encode_token(self.cluster_id, self.keys, position_of(self._reached, UNWATCHED))

    async def read(self) -> list[ListedKey]:
        """Return the keys of the next pages. Without ``advance``, the next call starts at the same place."""
        driver, timeout_seconds = self._driver, self._timeout_seconds
        deadline_us = driver.dispatcher.begin(timeout_seconds) or await driver.wait_for_slot(timeout_seconds)
        pages = [self._request(part, deadline_us) for part in islice(self._unread, self._pages_at_once)]
        listed: list[ListedKey] = []
        self._last_read, size_bytes = [], 0
        try:
            for page in pages:
                if not page.done:
                    await driver.wait(page)
                if page.error is not None:
                    raise detached(page.error)
                keys = [key[self._slot_bytes :] for key in page.found_keys]
                listed += zip(keys, page.found_values, page.found_revisions, strict=True)
                self._last_read.append((page.next_start, page.revision))
                size_bytes += sum(map(len, page.found_values))
                if size_bytes >= PAGE_BYTES_MAX:
                    break  # These shards have far more data than the previous ones.
        finally:
            for page in pages:
                if not page.done:
                    driver.core.cancel(page)
        return listed

    def advance(self, size_bytes: int) -> None:
        """Move past the pages of the last ``read``, whose keys took ``size_bytes`` of the caller's memory."""
        pages = len(self._last_read)
        self._pages_at_once = max(1, min(PAGES_AT_ONCE_MAX, 2 * pages, pages * _READ_BYTES // max(1, size_bytes)))
        for next_start, revision in self._last_read:
            part = self._unread.popleft()
            self._reached.append((KeyRange(part.start, next_start or part.end), revision))
            if next_start is not None:
                self._unread.append(KeyRange(next_start, part.end))
        self._last_read = []

    def _request(self, part: KeyRange, deadline_us: int) -> PageCall:
        core = self._driver.core
        freshness = consistency_of(self._policy, core)
        page = PageCall(part.start, part.end, core.limits.page_entries_max, False, freshness, deadline_us)
        page.within, page.continues = self._within, bool(self._reached)
        core.submit_page(page)
        return page
