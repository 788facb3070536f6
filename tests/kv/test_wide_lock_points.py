"""Every part of a transaction carries the whole lock point, so a host must not convert a wide one for each part."""

import pytest

from shardraft.kv.transactions.encoding import Reader, Writer
from shardraft.kv.transactions.steps import (
    CACHED_ELEMENTS_MIN,
    CACHED_LOCK_POINTS_MAX,
    Apply,
    decode_steps,
    encode_step,
    read_lock_point,
)
from tests.kv.replica import batch_of, put


def lock_point_of(count, index=7):
    return tuple((b"n" * (number % 3) + bytes([number]), index + number) for number in range(count))


def part(lock_point, key=b"k"):
    return encode_step(Apply(1, 256, batch_of(put(key)), lock_point))


def columns(lock_point):
    writer = Writer()
    writer.strings([name for name, _ in lock_point])
    writer.numbers([index for _, index in lock_point])
    return writer.finish()


@pytest.mark.parametrize("count", [CACHED_ELEMENTS_MIN - 1, CACHED_ELEMENTS_MIN])
def test_the_parts_of_a_wide_transaction_share_one_decoded_lock_point(count):
    own, other = lock_point_of(count), lock_point_of(count, index=8)
    first, between, second = decode_steps(part(own, b"a") + part(other) + part(own, b"b"))
    assert (first.lock_point, between.lock_point, second.lock_point) == (own, other, own)
    assert (first.lock_point is second.lock_point) == (count >= CACHED_ELEMENTS_MIN)
    assert part(own).endswith(columns(own))


def test_only_the_latest_lock_points_are_cached():
    parts = [part(lock_point_of(CACHED_ELEMENTS_MIN, index)) for index in range(CACHED_LOCK_POINTS_MAX + 1)]
    first, *_, again = decode_steps(b"".join([*parts, parts[0]]))
    assert first.lock_point == again.lock_point
    assert first.lock_point is not again.lock_point


def test_a_malformed_wide_lock_point_is_refused():
    encoded = columns(lock_point_of(CACHED_ELEMENTS_MIN))
    for end in range(len(encoded)):
        with pytest.raises(ValueError, match="truncated"):
            read_lock_point(Reader(encoded[:end]))
    fewer_indexes = bytearray(encoded)
    fewer_indexes[-8 * CACHED_ELEMENTS_MIN - 4] -= 1
    with pytest.raises(ValueError, match="differ in length"):
        read_lock_point(Reader(bytes(fewer_indexes)))
