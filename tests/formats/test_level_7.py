"""The stored forms of feature level 7, in the samples v13 and transactions-7.json (see the README)."""

import json
from pathlib import Path

from shardraft.kv.commands import is_ttl_check, ttl_in, written_value
from shardraft.kv.expiries import decode_key_expiry, decode_listed_rows, encode_key_expiry
from shardraft.kv.transactions.steps import Status, decode_steps, encode_step
from shardraft.kv.transactions.table import TransactionTable
from shardraft.levels import LEVEL_MIN
from shardraft.raft.entry import decode_entry
from shardraft.shards.keyspace import KeyRange
from shardraft.wire.batch import CapnpBatchCodec
from tests.formats.test_key_index import by_user_key, opened
from tests.kv.test_transaction_steps import new_machine, run


def test_a_logged_ttl_check_is_read_as_a_put_without_a_ttl(tmp_path):
    with opened(tmp_path, "v12") as before, opened(tmp_path, "v13") as store:
        before.recover()
        log = store.recover().shards[0].log
        assert store.level == LEVEL_MIN
        assert by_user_key(store, [1, 2]) == by_user_key(before, [1, 2]) != []
        (encoded,) = store.read_entries(1, log.first_index, log.first_index + len(log.terms), 1 << 20)
    batch = CapnpBatchCodec().decode_batch(decode_entry(encoded, 1).payload)
    assert is_ttl_check(batch.kinds[0], batch.values[0])
    assert (ttl_in(batch.values[0]), written_value(batch.kinds[0], batch.values[0])) == (0, b"checked")


def test_an_entry_that_expires_keys_may_end_with_a_cutoff():
    budget = bytes.fromhex("0004000000000000 0000100000000000")
    assert decode_key_expiry(budget, 9_000_000) == (9000, 1024, 1 << 20)
    assert decode_key_expiry(budget + bytes.fromhex("8813000000000000"), 9_000_000) == (5000, 1024, 1 << 20)


def test_rows_may_follow_the_cutoff():
    payload = bytes.fromhex("0100000000000000 0000100000000000 8813000000000000 7017000000000000 0300 6b6579")
    assert decode_key_expiry(payload, 9_000_000) == (5000, 1, 1 << 20)
    assert decode_listed_rows(payload, KeyRange()) == [(6000, b"key")]
    assert encode_key_expiry(1, 1 << 20, 5000, [(6000, b"key")]) == payload


def test_steps_with_late_checks_take_holds_although_their_conditions_fail():
    sample = json.loads(Path(__file__).with_name("transactions-7.json").read_text())
    machine, steps = new_machine(), decode_steps(bytes.fromhex(sample["steps"]))
    assert b"".join(map(encode_step, steps)).hex() == sample["steps"]
    assert run(machine, *steps) == [Status.OK, Status.OK]
    assert machine.transactions.encode().hex() == sample["table"]
    (record,) = TransactionTable(bytes.fromhex(sample["table"])).records.values()
    assert (record.begin.is_checked_late, record.begin.is_staged) == (True, False)
