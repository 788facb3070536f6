"""Scan pages at a replica: a range of user keys in every slot, the lowest keys, and ranges beyond the shard's end."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardraft.config import Limits
from shardraft.host.reads.scans import scan_page
from shardraft.kv.commands import PUT, Batch
from shardraft.kv.state_machine import MachineState, ShardStateMachine
from shardraft.requests import NO_KEYS, Consistency, ScanRequest
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.sim.store import SimStore


def machine_with(keys: Iterable[bytes], end: bytes = b"") -> ShardStateMachine:
    """Return a machine whose key index is still incomplete, so that scans go from slot to slot."""
    store = SimStore(bytes(16), 1, ShardMap.bootstrap(bytes(16), (HostAddress(1, "h:1"),), 1))
    store.states[1].is_indexed = False
    machine, written = ShardStateMachine(MachineState(1, KeyRange(b"", end), 1), store, Limits()), list(keys)
    machine.apply_batch(
        1, 1, 0, 0, Batch(bytes(16), 1, 1, True, False, 1, bytes([PUT]) * len(written), written, written)
    )
    return machine


def request(start: bytes, within: KeyRange | None, limit: int = 100) -> ScanRequest:
    return ScanRequest(1, 1, 1, 1000, Consistency.STALE, start, b"", limit, within=within)


WORDS = [b"\0", b"\0\0", b"a", b"a\0", b"aa", b"a\xff", b"\xff", b"\xff\xff"]
words = st.sampled_from([b"", *WORDS])
slots = st.sampled_from([b"\0\0", b"\0\1", b"\0\xff", b"\1\0", b"\xff\xff"])


@pytest.mark.heavy
@settings(max_examples=150, deadline=None, derandomize=True)
@given(
    keys=st.sets(st.tuples(slots, st.sampled_from(WORDS)).map(b"".join), min_size=1),
    within=st.builds(KeyRange, words, words),
    limit=st.integers(1, 5),
    bytes_max=st.sampled_from([1, 1000]),
)
def test_pages_contain_the_requested_range_of_user_keys_from_every_slot(
    keys: set[bytes], within: KeyRange, limit: int, bytes_max: int
) -> None:
    machine, found = machine_with(keys), []
    start: bytes | None = b""
    while start is not None:
        page = scan_page(machine, request(start, within, limit), 100, bytes_max)
        assert page is not None
        assert len(page.rows) <= limit
        assert page.next_start is None or page.next_start > start
        found += [key for key, _ in page.rows]
        start = page.next_start
    assert found == sorted(key for key in keys if within.holds(key[2:]))


def test_a_page_that_reaches_its_slot_limit_has_a_continuation_only_if_more_keys_exist() -> None:
    for last, next_start in ((b"\3\xffa", None), (b"\4\0a", b"\4\0a")):
        page = scan_page(machine_with([b"\0\0a", last]), request(b"", KeyRange(b"a", b"b")), 100, 1 << 20)
        assert page is not None
        assert page.next_start == next_start


def test_a_scan_beyond_the_end_of_the_shard_reports_that_there_is_more() -> None:
    machine = machine_with([b"\0\0a"], end=b"\1\0")
    for within in (None, KeyRange(b"a", b"b"), NO_KEYS):
        page = scan_page(machine, request(b"", within), 100, 1 << 20)
        assert page is not None
        assert page.next_start == b"\1\0"
        assert scan_page(machine, request(b"\1\0", within), 100, 1 << 20) is None
