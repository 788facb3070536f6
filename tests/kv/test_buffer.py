"""The write buffer: reads across layers, size accounting, flushes and sorting."""

from __future__ import annotations

import pytest

from shardraft.kv.buffer import ENTRY_BYTES, MISSING, RUN_KEYS_MAX, Layer, WriteBuffer
from shardraft.kv.commands import Stored
from shardraft.kv.records import HEADER_BYTES, encode_record
from tests.kv.replica import Replica, delete, put

ONE, TWO = (encode_record(b"a", Stored(number, b"value")) for number in (1, 2))


def test_a_read_checks_the_active_layer_before_the_flushing_layer() -> None:
    buffer = WriteBuffer()
    buffer.install({b"a": ONE, b"b": ONE, b"c": ONE})
    buffer.begin_flush()
    buffer.install({b"a": TWO, b"b": None})
    assert [buffer.find(key) for key in (b"a", b"b", b"c", b"d")] == [TWO, None, ONE, MISSING]
    buffer.end_flush()
    assert [buffer.find(key) for key in (b"a", b"b", b"c", b"d")] == [TWO, None, MISSING, MISSING]


def test_only_one_flush_is_in_flight() -> None:
    buffer = WriteBuffer()
    with pytest.raises(AssertionError, match="no flush"):
        buffer.end_flush()
    buffer.begin_flush()
    with pytest.raises(AssertionError, match="one flush at a time"):
        buffer.begin_flush()


def test_keys_and_values_are_counted_once_however_often_they_were_written() -> None:
    layer = Layer()
    layer.install({b"key": b"r" * 100})
    assert layer.size_bytes == 103 + ENTRY_BYTES
    layer.install({b"key": b"r" * 20, b"other": None})
    assert layer.size_bytes == 23 + 5 + 2 * ENTRY_BYTES
    layer.install({b"key": None})
    assert layer.size_bytes == 3 + 5 + 2 * ENTRY_BYTES


def test_changes_count_towards_the_buffer_size_until_their_flush_is_durable() -> None:
    replica = Replica()
    assert replica.machine.buffer_bytes == 0
    replica.write(put(b"k", b"0123456789"), put(b"k", b"01234"))
    one = 6 + HEADER_BYTES + ENTRY_BYTES
    assert replica.machine.buffer_bytes == one
    replica.begin_flush()
    assert (replica.machine.buffer_bytes, replica.machine.is_flushing) == (one, True)
    replica.write(put(b"k", b"01234"), sequence=1)
    assert replica.machine.buffer_bytes == 2 * one
    replica.end_flush()
    assert (replica.machine.buffer_bytes, replica.machine.is_flushing) == (one, False)


def test_a_flush_image_is_unaffected_by_later_writes() -> None:
    replica = Replica()
    replica.write(put(b"a"), put(b"b"))
    image = replica.begin_flush()
    replica.time_us = 9
    replica.write(put(b"a", b"later"), delete(b"b"), put(b"c"), sequence=1)
    assert dict(image.changes) == {
        b"a": encode_record(b"a", Stored(1, b"value")),
        b"b": encode_record(b"b", Stored(2, b"value")),
    }
    assert (image.state.last_applied, image.state.revision, image.state.time_us) == (1, 2, 0)
    assert [sequence for sequence, _, _ in image.state.sessions[0].results] == [0]


def test_flushed_index_advances_only_when_a_flush_is_durable() -> None:
    replica = Replica()
    replica.write(put(b"a"))
    replica.begin_flush()
    replica.write(put(b"b"), sequence=1)
    assert replica.machine.flushed_index == 0
    replica.end_flush()
    assert (replica.machine.flushed_index, replica.machine.last_applied) == (1, 2)
    replica.crash()
    assert (replica.machine.flushed_index, replica.machine.last_applied) == (1, 2)


def test_a_deleted_key_stays_deleted_while_its_older_value_is_being_flushed() -> None:
    replica = Replica()
    replica.write(put(b"a"))
    replica.begin_flush()
    replica.write(delete(b"a"), sequence=1)
    assert replica.machine.get(b"a") is None
    replica.end_flush()
    assert replica.machine.get(b"a") is None
    replica.flush()
    assert replica.store.rows == {}


def keys_between(layer: Layer, start: bytes = b"", end: bytes = b"") -> list[bytes]:
    scans = [list(scan) for scan in layer.scans(start, end)]
    assert all(scan == sorted(scan) for scan in scans)
    assert all(layer.changes[key] is record for scan in scans for key, record in scan)
    return sorted(key for scan in scans for key, _ in scan)


@pytest.mark.parametrize("more", [1, 500])
def test_a_layer_scans_its_keys_in_order_including_those_added_after_a_sort(more: int) -> None:
    layer = Layer()
    layer.install({b"%04d" % (7 * number % 1000): ONE for number in range(100)})
    assert layer.sort_keys(1_000) == 0
    layer.install({b"%04d" % (7 * number % 1000): TWO for number in range(90, 100 + more)})
    assert layer.sort_keys(1_000) == 0
    expected = sorted(layer.changes)
    assert keys_between(layer) == expected
    assert keys_between(layer, expected[3], expected[9]) == expected[3:9]
    assert keys_between(layer, expected[3]) == expected[3:]
    assert layer.scans(b"z", b"") == []
    assert layer.scans(expected[9], expected[3]) == []


class CountedKey(bytes):
    """A key that counts how often keys are compared."""

    compared = 0

    def __lt__(self, other: bytes) -> bool:
        CountedKey.compared += 1
        return bytes.__lt__(self, other)


def shuffled(count: int) -> list[bytes]:
    return [b"%06d" % (number * 7919 % 1_000_003) for number in range(count)]


@pytest.mark.heavy
def test_a_full_layer_is_sorted_in_bounded_steps() -> None:
    layer = Layer()
    layer.install(dict.fromkeys(shuffled(100_000), ONE))
    left = 100_000
    while left:
        before, left = left, layer.sort_keys(1)
        assert 0 < before - left <= RUN_KEYS_MAX
    assert keys_between(layer) == sorted(layer.changes)


@pytest.mark.parametrize("fresh", [1, 10, 100])
def test_the_cost_of_sorting_a_few_new_keys_does_not_grow_with_the_layer(fresh: int) -> None:
    layer = Layer()
    keys = [CountedKey(key) for key in shuffled(22_000)]
    layer.install(dict.fromkeys(keys[:20_000], ONE))
    layer.sort_keys(20_000)
    CountedKey.compared = 0
    for start in range(20_000, 22_000, fresh):
        layer.install(dict.fromkeys(keys[start : start + fresh], ONE))
        assert layer.sort_keys(20_000) == 0
    assert CountedKey.compared < 40 * 2_000
    assert len(layer.scans(b"", b"")) < 10
