"""Validation of batches before they are appended. Each limit is tested at its value and one beyond."""

from __future__ import annotations

from typing import Any

import attrs
import pytest

from shardraft.config import Limits
from shardraft.errors import InvalidArgument, ShardraftError, TooLarge, WrongShard
from shardraft.kv.commands import DELETE, PUT, Batch
from shardraft.kv.state_machine import MachineState, ShardStateMachine
from shardraft.shards.keyspace import KeyRange
from shardraft.types import INTEGER_MAX
from tests.kv.replica import SHARD, MemoryStore, batch_of, delete, put

LIMITS = Limits(key_bytes_max=8, value_bytes_max=10, batch_operations_max=4, batch_bytes_max=30)


def machine(key_range: KeyRange | None = None) -> ShardStateMachine:
    state = MachineState(SHARD, key_range or KeyRange(), epoch=5)
    return ShardStateMachine(state, MemoryStore(state), LIMITS)


def refusal_of(batch: Batch, **check: Any) -> ShardraftError:
    with pytest.raises(ShardraftError) as caught:
        machine().check(batch, **check)
    assert caught.value.applied == "no"
    assert caught.value.shard == SHARD
    return caught.value


PLAIN = batch_of(put(b"k1"), put(b"k2"))


@pytest.mark.parametrize(
    "batch",
    [
        PLAIN,
        batch_of(put(b"k"), delete(b"k"), put(b"k", if_absent=True), delete(b"k", if_revision=INTEGER_MAX - 1)),
        batch_of(put(b"k" * 10, b"v" * 10), put(b"k" * 5, b"v" * 5)),
        batch_of(put(b"k", b"")),
        attrs.evolve(PLAIN, positions=(0, 3)),
        attrs.evolve(PLAIN, positions=(4, 4095)),
        attrs.evolve(PLAIN, sequence=INTEGER_MAX, answered_below=INTEGER_MAX),
        attrs.evolve(PLAIN, epoch=99),
    ],
)
def test_a_batch_within_all_limits_is_accepted(batch: Batch) -> None:
    machine().check(batch)


@pytest.mark.parametrize(
    ("batch", "error", "text"),
    [
        (batch_of(), InvalidArgument, "without operations"),
        (batch_of(*(put(b"k") for _ in range(5))), TooLarge, "5 operations is above the limit of 4"),
        (batch_of(put(b"")), InvalidArgument, "a key is empty"),
        (batch_of(put(b"a"), put(b"k" * 11)), InvalidArgument, "longer than 8 bytes"),
        (batch_of(put(b"k", b"v" * 11)), TooLarge, "11 bytes is above the limit of 10"),
        (batch_of(*(put(b"kk", b"v" * 9) for _ in range(3))), TooLarge, "33 bytes is above the limit of 30"),
        (attrs.evolve(PLAIN, keys=[b"k"]), InvalidArgument, "1 keys and 2 values"),
        (attrs.evolve(PLAIN, values=[b"v"] * 3), InvalidArgument, "2 keys and 3 values"),
        (attrs.evolve(PLAIN, conditions=[1]), InvalidArgument, "1 conditions"),
        (attrs.evolve(PLAIN, conditions=[1, -1]), InvalidArgument, "not a revision"),
        (attrs.evolve(PLAIN, conditions=[1, INTEGER_MAX + 1]), InvalidArgument, "not a revision"),
        (attrs.evolve(PLAIN, kinds=bytes([PUT, 0])), InvalidArgument, "unknown kind"),
        (attrs.evolve(PLAIN, kinds=bytes([99, PUT])), InvalidArgument, "unknown kind"),
        (attrs.evolve(PLAIN, kinds=bytes([PUT, DELETE])), InvalidArgument, "delete has a value"),
        (attrs.evolve(PLAIN, session=b"s" * 15), InvalidArgument, "16 bytes, not 15"),
        (attrs.evolve(PLAIN, session=b"s" * 17), InvalidArgument, "16 bytes, not 17"),
        (attrs.evolve(PLAIN, sequence=3, answered_below=4), InvalidArgument, "below 4"),
        (attrs.evolve(PLAIN, sequence=INTEGER_MAX + 1), InvalidArgument, "sequence"),
        (attrs.evolve(PLAIN, answered_below=-1), InvalidArgument, "sequence"),
        (attrs.evolve(PLAIN, positions=(1,)), InvalidArgument, "1 positions"),
        (attrs.evolve(PLAIN, positions=(1, 1)), InvalidArgument, "ascend"),
        (attrs.evolve(PLAIN, positions=(2, 1)), InvalidArgument, "ascend"),
        (attrs.evolve(PLAIN, positions=(-1, 1)), InvalidArgument, "0 to 4095"),
        (attrs.evolve(PLAIN, positions=(0, 4096)), InvalidArgument, "0 to 4095"),
        (attrs.evolve(PLAIN, positions=(0, 1), atomic=True), InvalidArgument, "never regrouped"),
    ],
)
def test_a_malformed_or_oversized_batch_is_refused(batch: Batch, error: type[ShardraftError], text: str) -> None:
    refusal = refusal_of(batch)
    assert type(refusal) is error
    assert text in str(refusal)


def test_with_hash_partitioning_two_bytes_of_a_key_are_its_slot() -> None:
    machine().check(batch_of(put(b"\x00\x01k")), slot_bytes=2)
    machine().check(batch_of(put(b"\x00\x01" + b"k" * LIMITS.key_bytes_max)), slot_bytes=2)
    assert "empty" in str(refusal_of(batch_of(put(b"\x00\x01")), slot_bytes=2))


def test_slots_do_not_count_as_bytes_of_a_batch() -> None:
    full = [put(b"\x00\x01kk", b"v" * 8) for _ in range(3)]
    machine().check(batch_of(*full), slot_bytes=2)
    more = batch_of(*full[:2], put(b"\x00\x01kk", b"v" * 9))
    assert "31 bytes is above the limit of 30" in str(refusal_of(more, slot_bytes=2))


def test_wrong_shard_is_raised_only_if_every_key_is_out_of_range() -> None:
    middle = machine(KeyRange(b"g", b"m"))
    middle.check(batch_of(put(b"a"), put(b"h"), put(b"z")))
    middle.check(batch_of(put(b"g"), put(b"l")))
    for batch in (batch_of(put(b"a"), put(b"z")), batch_of(put(b"m")), batch_of(delete(b"f"))):
        with pytest.raises(WrongShard) as caught:
            middle.check(batch)
        assert (caught.value.epoch, caught.value.shard, caught.value.applied) == (5, SHARD, "no")
