"""Packing, searching and merging leaves, including corrupt ones, in Python and, where compiled, in C."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from shardraft.octets import plain
from tests.octets.test_functions import BOTH

Records = dict[bytes, bytes | None]
KEYS = st.binary(max_size=10)
RUN = st.dictionaries(KEYS, st.none() | st.binary(min_size=1, max_size=9), max_size=20)
PREFIX = b"\0\0\0\1"


def leaves_of(octets: Any, records: Records, leaf_bytes_max: int, bytes_max: int = 1 << 20) -> list[Any]:
    keys, values = tuple(records), tuple(records.values())
    indexes = octets.sort_places(keys)
    start, leaves = 0, []
    while start < len(keys):
        start, some = octets.pack_leaves(PREFIX, keys, values, indexes, start, leaf_bytes_max, bytes_max)
        assert some, "each call packs one leaf at least"
        assert sum(len(leaf) for _, leaf in some[:-1]) < bytes_max
        leaves += some
    assert octets.pack_leaves(PREFIX, keys, values, indexes, start, leaf_bytes_max, bytes_max) == (start, [])
    return leaves


def rows_of(records: Records) -> list[tuple[bytes, bytes]]:
    return [(PREFIX + key, record or b"") for key, record in sorted(records.items(), key=lambda item: item[0])]


@given(st.lists(KEYS))
@example([b"a", b"", b"a\0", b"", b"a"] * 60)
@example([number.to_bytes(9, "big") for number in range(2000, 0, -7)])
@example([b"same begin" + bytes(number) for number in range(20, 0, -1)])
def test_sort_places_returns_the_indexes_in_key_order(keys: list[bytes]) -> None:
    for octets in BOTH:
        indexes = memoryview(octets.sort_places(tuple(keys))).cast("I")
        assert list(indexes) == sorted(range(len(keys)), key=keys.__getitem__)


def test_sort_places_refuses_a_key_beyond_its_limit() -> None:
    for octets in BOTH:
        assert len(octets.sort_places((bytes(plain.SORTED_KEY_BYTES_MAX),) * 2)) == 8
        with pytest.raises(OverflowError):
            octets.sort_places((bytes(plain.SORTED_KEY_BYTES_MAX + 1),))


@pytest.mark.heavy
@given(RUN, st.integers(0, 120), st.integers(1, 300))
def test_each_row_is_in_the_first_leaf_whose_last_key_is_not_smaller(
    records: Records, leaf_bytes_max: int, bytes_max: int
) -> None:
    for octets in BOTH:
        leaves = leaves_of(octets, records, leaf_bytes_max, bytes_max)
        assert leaves == leaves_of(plain, records, leaf_bytes_max, bytes_max)
        assert [last for last, _ in leaves] == sorted({last for last, _ in leaves})
        for key, record in rows_of(records):
            leaf = next(leaf for last, leaf in leaves if last >= key)
            assert octets.find_row(leaf, key) == octets.find_row(memoryview(leaf), key) == record
            assert octets.find_row(leaf, key + b"\0" * 11) is None
        for _, leaf in leaves:
            rows = octets.merge_leaves(((leaf,),), b"", b"", 100, 1 << 20)
            assert len(rows) == 1 or len(leaf) <= leaf_bytes_max


@pytest.mark.heavy
@given(st.lists(RUN, max_size=4), KEYS, KEYS, st.integers(1, 30), st.integers(1, 200), st.integers(0, 120))
def test_a_merge_takes_a_duplicate_key_from_the_first_run(
    runs: list[Records], after: bytes, end: bytes, rows_max: int, bytes_max: int, leaf_bytes_max: int
) -> None:
    newest: Records = {}
    for records in reversed(runs):
        newest |= records
    expected = []
    for row in rows_of(newest):
        is_wanted = row[0] > PREFIX + after and (not end or row[0] <= PREFIX + end)
        if is_wanted and len(expected) < rows_max and bytes_max > 0:
            expected.append(row)
            bytes_max -= len(row[0]) + len(row[1])
    bytes_max += sum(len(key) + len(record) for key, record in expected)
    for octets in BOTH:
        leaves = tuple(tuple(leaf for _, leaf in leaves_of(octets, records, leaf_bytes_max)) for records in runs)
        last = PREFIX + end if end else b""
        assert octets.merge_leaves(leaves, PREFIX + after, last, rows_max, bytes_max) == expected


@pytest.mark.heavy
@given(RUN, st.data())
def test_a_corrupt_leaf_is_rejected_or_read_within_its_bounds(records: Records, data: st.DataObject) -> None:
    leaves = leaves_of(plain, {b"key": b"record"} | records, 4_080)
    leaf = bytearray(leaves[0][1])
    for _ in range(data.draw(st.integers(0, 3))):
        leaf[data.draw(st.integers(0, len(leaf) - 1))] = data.draw(st.integers(0, 255))
    changed = bytes(leaf[: data.draw(st.integers(0, len(leaf)))])
    for octets in BOTH:
        for key in (PREFIX + b"key", b"", b"\xff"):
            with suppress(ValueError):
                found = octets.find_row(changed, key)
                assert found is None or found in changed
        with suppress(ValueError):
            assert octets.hash_rows(changed) == plain.hash_rows(changed)
        with suppress(ValueError):
            rows = octets.merge_leaves(((changed,), (changed,)), b"", b"", 1000, 1 << 20)
            assert all(key in changed and record in changed for key, record in rows)


@pytest.mark.parametrize("leaf", [b"", b"\0\0\0", bytes(4), b"\1\0\0\0" + bytes(7), b"\1\0\0\0" + b"\1\0\0\0" * 2])
def test_a_malformed_leaf_is_rejected(leaf: bytes) -> None:
    for octets in BOTH:
        with pytest.raises(ValueError, match="these bytes are no leaf"):
            octets.find_row(leaf, b"key")
        with pytest.raises(ValueError, match="these bytes are no leaf"):
            octets.merge_leaves(((leaf,),), b"", b"", 1, 1)
        with pytest.raises(ValueError, match="these bytes are no leaf"):
            octets.hash_rows(leaf)


@given(RUN, st.integers(0, 7), st.integers(0, 4), KEYS)
def test_a_filter_names_the_run_of_each_key(records: Records, bit: int, doublings: int, other: bytes) -> None:
    results = []
    for octets in BOTH:
        plane = bytearray(plain.FILTER_BLOCK_CELLS << doublings)
        for _, leaf in leaves_of(octets, records, 100):
            octets.add_to_filter(plane, bit, octets.hash_rows(memoryview(leaf)))
        for key in records:
            assert octets.probe_filter((plane, bytearray(), plane * 2), PREFIX + key) == 0x10001 << bit
        results.append((plane, octets.probe_filter((plane,), other)))
    assert results[0] == results[-1]


def test_a_malformed_filter_is_rejected() -> None:
    for octets in BOTH:
        for cells, bit, hashes in (63, 0, bytes(4)), (64, 8, bytes(4)), (64, -1, bytes(4)), (64, 0, bytes(3)):
            with pytest.raises(ValueError, match="a plane has at least one block"):
                octets.add_to_filter(bytearray(cells), bit, hashes)
        for planes, key in ([], b""), ((bytearray(),) * 5, b""), ((), ""), ((None,), b""):
            with pytest.raises(TypeError):
                octets.probe_filter(planes, key)


def test_columns_of_different_lengths_are_refused() -> None:
    for octets in BOTH:
        for keys, records, indexes, start in (((b"a",), (), bytes(4), 0), ((b"a",), (b"",), b"", 0), ((), (), b"", -1)):
            with pytest.raises(ValueError, match="each key has a record and a place in the order"):
                octets.pack_leaves(b"", keys, records, indexes, start, 1, 1)


def test_columns_of_the_wrong_type_are_rejected() -> None:
    for octets in BOTH:
        for keys in ([b"a"], ("a",), (None,)):
            with pytest.raises(TypeError):
                octets.sort_places(keys)
        for key, record in (("a", b""), (b"a", "record")):
            with pytest.raises(TypeError):
                octets.pack_leaves(b"", (key,), (record,), bytes(4), 0, 1, 1)
        with pytest.raises(TypeError):
            octets.find_row(None, b"")
