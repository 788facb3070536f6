"""Transaction steps at one state machine: late and repeated steps, limits, and the stored forms."""

import json
from pathlib import Path

import attrs
import pytest

from shardraft.config import Limits
from shardraft.host.transactions import wait_queue
from shardraft.host.transactions.messages import OpenListRequest, Receipt, Vote, decode_items, encode_item
from shardraft.kv.commands import ANY_REVISION, DELETE, KEEP, BatchResult, Refusal, with_ttl
from shardraft.kv.state_machine import MachineState, ShardStateMachine
from shardraft.kv.transactions.apply import apply_steps
from shardraft.kv.transactions.steps import (
    Abort,
    Apply,
    Begin,
    Commit,
    End,
    OpenList,
    Prepare,
    Status,
    decode_steps,
    encode_step,
)
from shardraft.kv.transactions.table import HOLDS_BYTES_MAX, RECORDS_BYTES_MAX
from shardraft.raft.entry import decode_entry
from shardraft.shards.keyspace import KeyRange
from shardraft.wire.stored import decode_machine_state
from tests.host.transacting import batch_of, check, put

SAMPLE = Path(__file__).parents[1] / "formats" / "transactions-2.json"
FIRST = 256
"""The number of the first transaction of entry 1."""
PART = batch_of(1, [put(b"a")])


class EmptyStore:
    level = 2

    def get(self, shard, key):
        return None

    def get_many(self, shard, keys, bytes_max, time_slice):
        return [None] * len(keys)


def new_machine(state=None):
    return ShardStateMachine(state or MachineState(1, KeyRange(b"", b"n"), 1), EmptyStore(), Limits())


def run(machine, *steps):
    decoded = decode_steps(b"".join(map(encode_step, steps)))
    return [each.status for each in apply_steps(machine, machine.last_applied + 1, 1, 0, 0, decoded)]


def test_repeated_and_late_steps_write_once_even_if_a_recovery_lists_them_again():
    machine, steps = new_machine(), (Prepare(2, FIRST, PART), Apply(2, FIRST, PART))
    assert run(machine, *steps, *steps) == [Status.OK, Status.APPLIED, Status.OK, Status.DUPLICATE]
    for open_list in (OpenList(2, 5, ()), OpenList(2, 1, (FIRST,)), OpenList(2, 1 << 60, (FIRST,))):
        assert run(machine, open_list, *steps)[1:] == [Status.FINISHED] * 2
    assert (machine.revision, machine.transactions.is_active) == (1, False)


def test_the_first_decision_wins():
    begin = Begin(batch_of(1, [put(b"a"), put(b"z")]), (1, 2))
    assert run(new_machine(), begin, Commit(FIRST, PART), Abort(FIRST))[1:] == [Status.APPLIED, Status.FINISHED]
    assert run(new_machine(), begin, Abort(FIRST), Commit(FIRST, PART))[1:] == [Status.OK, Status.FINISHED]


def test_the_end_of_a_transaction_does_not_reopen_a_closed_session():
    machine = new_machine()
    run(machine, Begin(PART, (1,)), Commit(FIRST, PART))
    machine.sessions.close(PART.session)
    assert run(machine, End(FIRST, BatchResult(1, b"\1"))) == [Status.OK]
    assert machine.session_count == 0


@pytest.mark.parametrize(
    ("operations", "status"),
    [
        ([put(b"a"), put(b"z")], Status.WRONG_SHARD),
        ([check(b"a", 7)], Status.KEY_HELD),
        ([(KEEP, b"b", with_ttl(5), ANY_REVISION)], Status.CONFLICT),
        ([put(b"b"), check(b"b", 0)], Status.CONFLICT),
        ([put(b"b"), (DELETE, b"b", b"", ANY_REVISION), check(b"b", 0)], Status.OK),
    ],
)
def test_prepare_checks_range_then_holds_then_conditions_in_order(operations, status):
    assert run(new_machine(), Prepare(2, FIRST, PART), Prepare(3, FIRST, batch_of(2, operations)))[1] is status


def test_the_unapplied_rest_of_a_divided_batch_respects_holds():
    machine, whole = new_machine(), batch_of(2, [put(b"b"), put(b"a")], cross_shard=False)
    machine.apply_batch(1, 1, 0, 0, attrs.evolve(batch_of(2, [put(b"b")], cross_shard=False), positions=(0,)))
    run(machine, Prepare(2, FIRST, PART))
    assert machine.apply_batch(3, 1, 0, 0, whole) is Refusal.KEY_HELD


def test_a_missing_hold_changes_the_rolling_hash():
    machine = new_machine()
    run(machine, Prepare(2, FIRST, PART))
    intact, damaged = new_machine(machine.state()), new_machine(attrs.evolve(machine.state(), transactions=b""))
    for each in (machine, intact, damaged):
        run(each, Prepare(3, FIRST, PART))
    assert machine.applied_hash == intact.applied_hash != damaged.applied_hash


def test_the_bytes_of_records_and_holds_are_limited():
    value, key = bytes(RECORDS_BYTES_MAX // 2), bytes(HOLDS_BYTES_MAX // 2)
    first, second = (Begin(batch_of(n, [put(b"%d" % n, value)]), (1,)) for n in (1, 2))
    assert run(new_machine(), first, second, Abort(FIRST), second) == [Status.OK, Status.FULL, Status.OK, Status.OK]
    first, second = (Prepare(n, FIRST, batch_of(n, [check(key)])) for n in (2, 3))
    assert run(new_machine(), first, second, OpenList(2, 1, ()), second)[1::2] == [Status.FULL, Status.OK]


@pytest.mark.parametrize(
    ("keys", "value_bytes", "accepted"),
    [
        (1, 0, wait_queue.WAITERS_MAX),
        (4096, 0, wait_queue.WAITING_KEYS_MAX // 4096),
        (1, 1 << 20, wait_queue.WAITING_BYTES_MAX >> 20),
    ],
)
def test_the_wait_queue_is_limited(keys, value_bytes, accepted):
    queue = wait_queue.WaitQueue(new_machine())
    batch = batch_of(1, [put(b"%d" % n, bytes(value_bytes)) for n in range(keys)])
    waiters = [wait_queue.Waiter(None, batch, None, 0) for _ in range(accepted + 1)]
    assert [queue.add(waiter) for waiter in waiters] == [True] * accepted + [False]
    queue.remove(waiters[0])
    assert queue.add(waiters[-1])


def test_the_format_sample_is_read_replayed_and_written_unchanged():
    sample = {name: bytes.fromhex(text) for name, text in json.loads(SAMPLE.read_text()).items()}
    state = decode_machine_state(sample["state"])
    machine = new_machine(state)
    table = machine.transactions
    assert table.encode() == state.transactions
    assert [record.is_committed for record in table.records.values()] == [True, False, False]
    assert [hold.keys for hold in table.holds.values()] == [{b"b": True}, {b"c": False}, {b"d": True}]
    assert (table.open_writes, table.last_step_index, list(table.receipts)) == (2, 1, [(1, FIRST)])
    assert (table.open_list(1), table.open_list(2)) == (None, OpenList(2, 9, (FIRST + 1,)))

    entry = decode_entry(sample["entry"], 1)
    steps = decode_steps(entry.payload)
    assert [type(step) for step in steps] == [End, Commit, Abort, Apply, OpenList, Begin, Prepare]
    assert b"".join(map(encode_step, steps)) == entry.payload
    apply_steps(machine, entry.index, entry.term, entry.time_us, entry.checksum, steps)
    assert [machine.get(key).revision for key in (b"b", b"d")] == [2, 3]
    assert machine.sessions.result_of(PART).revisions == (1, 70)
    assert list(table.holders) == [b"e", b"f"]
    assert machine.applied_hash.to_bytes(8, "big") == sample["hash"]

    replies = decode_items(sample["replies"])
    assert [type(reply) for reply in replies] == [Vote, Vote, Receipt, OpenListRequest]
    assert (replies[0].values, replies[1].conflict.found_revisions) == ([b"value", b""], (5,))
    assert b"".join(map(encode_item, replies)) == sample["replies"]
