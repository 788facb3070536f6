"""Key expiry, ``KEEP`` operations and closing sessions."""

from __future__ import annotations

from random import Random

import attrs
import pytest

from shardraft.config import EXPIRING_KEY_BYTES_MAX, Limits
from shardraft.errors import InvalidArgument, TooLarge
from shardraft.kv.commands import (
    ABSENT,
    ANY_REVISION,
    KEEP,
    PUT_EXPIRING,
    TTL_MS_MAX,
    Expiring,
    Outcome,
    Refusal,
    Stored,
    with_ttl,
)
from shardraft.kv.expiries import ExpiredKeys
from shardraft.shards.keyspace import KeyRange
from shardraft.wire.batch import CapnpBatchCodec
from tests.kv.replica import LIMITS, OTHER_SESSION, Op, Replica, batch_of, delete, outcomes_of, put


def expiring(key: bytes, ttl_ms: int, value: bytes = b"v") -> Op:
    return Op(PUT_EXPIRING, key, with_ttl(ttl_ms, value))


def keep(key: bytes, ttl_ms: int = 0, if_revision: int = ANY_REVISION) -> Op:
    return Op(KEEP, key, with_ttl(ttl_ms) if ttl_ms else b"", if_revision)


def test_a_key_expires_when_it_is_due_and_takes_a_revision() -> None:
    replica = Replica()
    replica.time_us = 1
    replica.write(expiring(b"a", 10), expiring(b"b", 20))
    assert replica.expire_keys(10).keys == ()
    assert replica.expire_keys(11) == ExpiredKeys(3, (b"a",))
    assert replica.everything() == {b"b": Expiring(2, b"v", 21)}


def test_a_keep_renews_even_an_overdue_key_and_does_not_change_its_revision() -> None:
    replica = Replica()
    replica.write(expiring(b"a", 10))
    replica.time_us = 15_000
    result = replica.write(keep(b"a", 10, 1), keep(b"a", 99, 7), keep(b"absent", 10), sequence=1)
    assert outcomes_of(result) == [Outcome.KEPT, Outcome.CONFLICT, Outcome.CONFLICT]
    assert replica.everything() == {b"a": Expiring(1, b"v", 25)}
    assert replica.machine.expiries.first(KeyRange()) == (25, b"a")


def test_a_stale_expiry_row_does_not_delete_a_newer_value() -> None:
    replica = Replica()
    replica.write(expiring(b"a", 10), put(b"a", b"stays"), expiring(b"b", 10), put(b"b"), expiring(b"b", 30))
    assert replica.expire_keys(20).keys == ()
    assert replica.expire_keys(30).keys == (b"b",)
    assert replica.everything() == {b"a": Stored(2, b"stays")}


def test_a_listed_key_expires_once_and_out_of_order_unless_it_was_renewed() -> None:
    replica = Replica()
    replica.write(expiring(b"first", 10), expiring(b"listed", 20), expiring(b"renewed", 20))
    replica.write(keep(b"renewed", 100), sequence=2)
    assert replica.expire_listed(30, (20, b"listed"), (20, b"renewed")).keys == (b"listed",)
    replica.write(expiring(b"listed", 50), sequence=3)
    assert replica.expire_keys(40).keys == (b"first",)
    assert replica.expire_keys(100).keys == (b"listed", b"renewed")


def test_a_listed_key_does_not_expire_in_a_shard_that_has_given_it_away() -> None:
    replica = Replica()
    replica.write(expiring(b"a", 20), expiring(b"z", 20))
    replica.machine.key_range = KeyRange(b"", b"m")
    assert replica.expire_listed(30, (20, b"a"), (20, b"z")).keys == (b"a",)


def test_a_search_of_unflushed_rows_pauses_once_it_has_enough() -> None:
    replica = Replica()
    replica.write(*[expiring(b"%d" % number, 10 + number) for number in range(6)])
    replica.write(expiring(b"1", 50), sequence=2)
    replica.write(expiring(b"1", 11), sequence=3)  # This row is now in the heap twice.
    expiries, key_range = replica.machine.expiries, replica.machine.key_range
    assert expiries.search((10, b"0"), 14, key_range, {b"2"}, 2) == ([(11, b"1"), (13, b"3")], (13, b"3"))
    assert expiries.search((13, b"3"), 14, key_range, {b"2"}, 2) == ([(14, b"4")], (15, b""))


def test_a_put_with_ttl_zero_preserves_the_expiry_time() -> None:
    replica = Replica()
    replica.write(expiring(b"a", 10), expiring(b"a", 0, b"w"), expiring(b"b", 0))
    assert replica.everything() == {b"a": Expiring(2, b"w", 10), b"b": Stored(3, b"v")}
    assert replica.expire_keys(10).keys == (b"a",)


def test_puts_with_a_shared_ttl_have_the_same_effect_as_separately_evaluated_puts() -> None:
    random, together, separate = Random(1), Replica(), Replica()
    for sequence in range(60):
        ttl_ms, count = random.randint(1, 4), random.randint(1, 4)
        puts = [expiring(b"%d" % random.randrange(8), ttl_ms, random.randbytes(size)) for size in range(count)]
        fields = {"sequence": sequence, "answered_below": sequence}
        grouped = attrs.evolve(batch_of(*puts, **fields), groups=[count])
        assert together.write(*puts, **fields) == separate.apply(grouped)
        assert together.expire_keys(sequence // 2, 2) == separate.expire_keys(sequence // 2, 2)
        assert together.machine.buffer_bytes == separate.machine.buffer_bytes
        if not sequence % 7:
            assert together.begin_flush() == separate.begin_flush()
            together.end_flush()
            separate.end_flush()


def test_a_keep_guards_an_atomic_batch() -> None:
    replica = Replica()
    replica.write(put(b"guard"))
    replica.write(expiring(b"a", 5), keep(b"guard", if_revision=ABSENT), sequence=1, atomic=True)
    replica.write(keep(b"guard", if_revision=1), keep(b"a", if_revision=ABSENT), put(b"b"), sequence=2, atomic=True)
    assert list(replica.everything()) == [b"b", b"guard"]
    assert replica.machine.expiries.first(KeyRange()) is None


def test_an_expiry_entry_is_bounded_by_bytes_and_by_rows_including_stale_ones() -> None:
    replica = Replica()
    replica.write(*[expiring(b"%d" % number, 1, bytes(100)) for number in range(9)], put(b"0"))
    assert replica.expire_keys(1, rows_max=3).keys == (b"1", b"2")
    assert replica.expire_keys(1, bytes_max=150).keys == (b"3", b"4")


def test_many_keys_that_are_due_together_are_each_read_once() -> None:
    replica = Replica()
    replica.write(*[expiring(b"%04d" % number, 1) for number in range(2000)])
    replica.flush()
    replica.store.reads = 0
    assert [len(replica.expire_keys(1, rows_max=100).keys) for _ in range(20)] == [100] * 20
    assert replica.store.reads == 2 * 2000
    replica.flush()
    assert (replica.store.expiries, replica.machine.buffer_bytes) == (set(), 0)


def test_a_replica_that_lacks_a_row_has_another_hash() -> None:
    whole, lacking = Replica(), Replica()
    for replica in (whole, lacking):
        replica.write(expiring(b"a", 1))
        replica.flush()
        lacking.store.expiries.clear()
        replica.expire_keys(1)
    assert whole.machine.applied_hash != lacking.machine.applied_hash


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(10))
def test_replicas_expire_the_same_keys_regardless_of_when_they_flush(seed: int) -> None:
    random, steady, restless = Random(seed), Replica(), Replica()
    for step in range(400):
        key, ttl_ms = b"%d" % random.randrange(6), random.randrange(4)
        operation = random.choice([expiring(key, ttl_ms), expiring(key, 2), keep(key, ttl_ms), put(key), delete(key)])
        assert steady.write(operation, sequence=step) == restless.write(operation, sequence=step)
        if random.random() < 0.3:
            assert steady.expire_keys(step // 8, 2) == restless.expire_keys(step // 8, 2)
        if random.random() < 0.3:
            (restless.begin_flush if restless.image is None else restless.end_flush)()
        elif restless.image is not None and random.random() < 0.3:
            restless.store.commit(restless.image)  # The store has the image before ``end_flush`` is called.
        elif random.random() < 0.05:
            restless.crash()
    assert steady.everything() == restless.everything()


@pytest.mark.parametrize(
    "operation",
    [
        Op(PUT_EXPIRING, b"a", b""),
        Op(KEEP, b"a", b"short"),
        Op(KEEP, b"a", with_ttl(0)),
        Op(KEEP, b"a", with_ttl(1, b"value")),
        expiring(b"a", TTL_MS_MAX + 1),
        expiring(bytes(EXPIRING_KEY_BYTES_MAX + 1), 1),
    ],
)
def test_an_invalid_ttl_operation_is_refused(operation: Op) -> None:
    with pytest.raises(InvalidArgument):
        Replica(Limits(key_bytes_max=500)).machine.check(batch_of(operation))


def test_the_ttl_does_not_count_towards_the_value_size() -> None:
    machine = Replica().machine
    machine.check(batch_of(expiring(b"a", 1, bytes(LIMITS.value_bytes_max))))
    with pytest.raises(TooLarge):
        machine.check(batch_of(expiring(b"a", 1, bytes(LIMITS.value_bytes_max + 1))))


def test_a_closed_session_frees_its_capacity_and_rejects_further_batches() -> None:
    replica, codec = Replica(Limits(sessions_max=1)), CapnpBatchCodec()
    replica.write(put(b"a"))
    closing = codec.decode_batch(codec.encode_batch(batch_of(sequence=1, opens_session=False)))
    replica.machine.check(closing)
    replica.apply(closing, closing)
    assert replica.apply(batch_of(put(b"a"), opens_session=False)) is Refusal.SESSION_EXPIRED
    assert replica.write(put(b"b"), session=OTHER_SESSION).first_revision == 2
