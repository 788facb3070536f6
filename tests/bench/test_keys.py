"""Key and value generation, and the ledger of values that an overwritten key may have."""

from __future__ import annotations

from bench.harness.keys import KEY_BYTES, VALUE_BYTES, Keys, Ledger, key_of, spread, value_of


def test_keys_are_unique_and_keys_and_values_have_fixed_sizes() -> None:
    keys = Keys()
    taken = [keys.take() for _ in range(10_000)]
    assert len(set(taken)) == len(taken)
    assert {len(key) for key in taken} == {KEY_BYTES}
    assert {len(value_of(key)) for key in taken[:10]} == {VALUE_BYTES}
    assert taken[:3] == [key_of(0), key_of(1), key_of(2)]


def test_consecutive_numbers_give_scattered_keys() -> None:
    first_bytes = {key_of(number)[:1] for number in range(64)}
    assert len(first_bytes) == 16


def test_spread_includes_both_ends_and_respects_the_maximum_count() -> None:
    assert spread(range(5), 10) == [0, 1, 2, 3, 4]
    assert spread(range(100, 200), 3) == [100, 149, 199]


def test_a_read_must_return_the_last_acknowledged_write() -> None:
    ledger = Ledger()
    key = key_of(1)
    old = ledger.begin(key)
    ledger.end(old)
    new = ledger.begin(key)
    ledger.end(new)
    floor = ledger.floor(key)
    assert ledger.may_hold(key, new.value, floor)
    assert not ledger.may_hold(key, old.value, floor)


def test_a_read_may_return_either_of_two_concurrent_writes() -> None:
    ledger = Ledger()
    key = key_of(1)
    one, other = ledger.begin(key), ledger.begin(key)
    ledger.end(other)
    ledger.end(one)
    assert all(ledger.may_hold(key, write.value, ledger.floor(key)) for write in (one, other))


def test_a_read_concurrent_with_a_write_may_return_the_previous_value() -> None:
    ledger = Ledger()
    key = key_of(1)
    old = ledger.begin(key)
    ledger.end(old)
    floor = ledger.floor(key)
    ledger.end(ledger.begin(key))
    assert ledger.may_hold(key, old.value, floor)


def test_missing_values_corrupt_values_and_values_of_other_keys_are_detected() -> None:
    ledger = Ledger()
    key = key_of(1)
    write = ledger.begin(key)
    ledger.end(write)
    other = ledger.begin(key_of(2))
    for value in (None, b"", write.value[:-1], other.value, b"x" * 16 + write.value[16:], b"%016x" % 99 + key * 15):
        assert not ledger.may_hold(key, value, ledger.floor(key)), value
