"""Builds the requests of a scan at a cut."""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from shardraft.requests import Consistency, OrderedScanRequest, ScanPart
from shardraft.requests.cuts import FIRST_ROUND, CutRequest, encode_cut_request
from shardraft.requests.scans import ONLY_KEYS_MAX
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import ShardMap
from shardraft_router.core.exchange import Exchange
from shardraft_router.core.scans.ordered_pages import HostPage, OrderedPage, ScanOptions

ATTEMPTS_PER_REPLICA: Final = 2
"""After this many attempts, a read prefers other replicas. The first may only make a host record plain writes."""


class NamedKeys:
    """The routing keys of a ``get_many``."""

    def __init__(self, keys: list[bytes], slot_bytes: int) -> None:
        self.keys = sorted(keys)
        self._slot_bytes = slot_bytes
        self._by_parts: dict[tuple[tuple[bytes, bytes], ...], list[bytes]] = {}
        """The keys of the parts of each request so far, in the order of user keys."""

    def _user_key(self, key: bytes) -> bytes:
        return key[self._slot_bytes :]

    def next_of(self, parts: list[ScanPart], start: bytes) -> tuple[list[bytes], bool]:
        """Return the first keys of ``parts`` from the user key ``start`` on, and whether more follow."""
        spans = tuple([(part.start, part.end) for part in parts])
        if spans not in self._by_parts:
            own: list[bytes] = []
            for low, high in spans:
                first, end = bisect_left(self.keys, low), bisect_left(self.keys, high) if high else len(self.keys)
                own += self.keys[first:end]
            self._by_parts[spans] = sorted(own, key=self._user_key)
        keys = self._by_parts[spans]
        first = bisect_left(keys, start, key=self._user_key)
        # A split may leave the parts without keys, and an empty list would select the whole range.
        return keys[first : first + ONLY_KEYS_MAX] or self.keys[:1], first + ONLY_KEYS_MAX < len(keys)


class ScanRequests:
    """What all requests of one scan have in common."""

    def __init__(self, options: ScanOptions, by_routing_key: bool, named: NamedKeys | None) -> None:
        self.options = options
        self.by_routing_key = by_routing_key
        self.named = named
        self.attempts: dict[str, int] = {}
        """How many first rounds each endpoint has answered."""

    def build(
        self, asked: CutRequest, parts: list[ScanPart], keys: KeyRange, limit: int, epoch: int, timeout_ms: int,
        continues: bool, request_id: int,
    ) -> OrderedScanRequest:  # fmt: skip
        options, named = self.options, self.named
        only: list[bytes] = []
        if named is not None:
            only, asked.has_more_keys = named.next_of(parts, keys.start)
        return OrderedScanRequest(
            request_id, epoch, timeout_ms, parts, keys.start, keys.end, limit, options.reverse, options.keys_only,
            options.count_only, continues, False, 1, only, options.bare_keys, encode_cut_request(asked),
            self.by_routing_key,
        )  # fmt: skip


class FirstRound(OrderedPage):
    """The first page of a scan. Only this page has to satisfy the read policy, so only it goes through the lanes."""

    def __init__(
        self, requests: ScanRequests, asked: CutRequest, keys: KeyRange, spans: list[KeyRange], limit: int,
        options: ScanOptions, deadline_us: int,
    ) -> None:  # fmt: skip
        super().__init__(keys, spans, limit, options, deadline_us)
        self.needs_only_rows = False
        """Whether neither a stream nor another scan will use the cut."""
        self._requests = requests
        self._asked = asked
        self.avoided = [endpoint for endpoint, count in requests.attempts.items() if count >= ATTEMPTS_PER_REPLICA]

    def add_reply(self, reply: HostPage) -> None:
        attempts = self._requests.attempts
        if self._asked.stage == FIRST_ROUND and all(each.endpoint != reply.endpoint for each in self.replies):
            attempts[reply.endpoint] = attempts.get(reply.endpoint, 0) + 1
        super().add_reply(reply)

    def request(
        self, parts: list[ScanPart], limit: int, epoch: int, exchange: Exchange, now_us: int
    ) -> OrderedScanRequest:
        self._asked.is_alone = self.needs_only_rows and len(parts) >= len(self.parts)
        return self._requests.build(
            self._asked, parts, self.keys, limit, epoch, exchange.remaining_ms(self.deadline_us, now_us),
            self.options.continues or bool(self.replies), exchange.take_request_id(),
        )  # fmt: skip


def parts_of(spans: list[KeyRange], shard_map: ShardMap) -> list[ScanPart]:
    """Divide ``spans`` among their shards. The first round has satisfied the policy, so the parts are stale reads."""
    parts: list[ScanPart] = []
    for span in spans:
        for shard in shard_map.shards_over(span):
            own = span.overlap(shard.key_range)
            parts.append(ScanPart(shard.shard, own.start, own.end, Consistency.STALE))
    return parts
