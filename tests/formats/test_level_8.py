"""The stored forms of feature level 8, in the samples session-limits-8.json, transactions-8.json and past-8.json."""

import json
from pathlib import Path

import attrs

from shardraft.host.transactions.messages import Receipt, Vote, decode_items, encode_item
from shardraft.kv.buffer import MISSING
from shardraft.kv.commands import BatchResult, Stored
from shardraft.kv.cuts.blocks import SAVED_HEAD, decode_blocks, encode_blocks
from shardraft.kv.records import encode_record
from shardraft.kv.session_limits import SessionLimits, decode_session_limits, encode_session_limits
from shardraft.kv.transactions.apply import apply_steps
from shardraft.kv.transactions.steps import Status, decode_steps, encode_step
from shardraft.raft.entry import EntryKind, decode_entry
from shardraft.wire.stored import decode_machine_state
from tests.kv.test_transaction_steps import FIRST, new_machine

SAMPLE = json.loads(Path(__file__).with_name("session-limits-8.json").read_text())
LIMITS = SessionLimits(sessions_max=5_000, session_idle_ms_min=90_000, session_window_max=64)


def test_the_entry_leads_to_the_stored_state_and_its_hash():
    entry = decode_entry(bytes.fromhex(SAMPLE["entry"]), 1)
    stored = decode_machine_state(bytes.fromhex(SAMPLE["state"]))
    assert (entry.kind, entry.payload) == (EntryKind.SESSION_LIMITS, encode_session_limits(LIMITS))
    machine = new_machine(attrs.evolve(new_machine().state(), revision=7))
    machine.apply_session_limits(1, entry.term, entry.time_us, entry.checksum, decode_session_limits(entry.payload))
    assert machine.state() == stored
    assert stored.session_limits == LIMITS


def test_a_state_of_an_earlier_level_has_no_limits():
    earlier = json.loads(Path(__file__).with_name("transactions-2.json").read_text())
    assert decode_machine_state(bytes.fromhex(earlier["state"])).session_limits is None


def transactions_sample(name):
    return bytes.fromhex(json.loads(Path(__file__).with_name("transactions-8.json").read_text())[name])


def test_steps_with_lock_points_lead_to_the_stored_state():
    entry, stored = decode_entry(transactions_sample("entry"), 1), decode_machine_state(transactions_sample("state"))
    machine, steps = new_machine(), decode_steps(entry.payload)
    assert b"".join(map(encode_step, steps)) == entry.payload
    apply_steps(machine, entry.index, entry.term, entry.time_us, entry.checksum, steps)
    assert (machine.applied_hash, machine.sessions.export()) == (stored.applied_hash, stored.sessions)
    assert stored.sessions[0].results[0][2].part_indexes == (1, 1, 2, 9)
    for table in (machine.transactions, new_machine(stored).transactions):
        assert [record.begin.has_lock_point for record in table.records.values()] == [True]
        assert table.lock_points == {(3, FIRST): ((b"", 1), (b"t", 7))}
        assert table.receipts[3, FIRST].part_indexes == (1, 1)
        assert table.needs == {b"": 1, b"n": 5, b"t": 7}


def test_votes_with_lock_points_and_receipts_with_part_indexes_keep_their_encoding():
    items = [Vote(FIRST, Status.OK, lock_point=((b"n", 5),)), Receipt(FIRST, BatchResult(4, b"\1", (), (), (2, 9)))]
    assert b"".join(map(encode_item, items)) == transactions_sample("messages")
    assert decode_items(transactions_sample("messages")) == items


def test_a_saved_past_keeps_its_writes_and_their_former_records():
    saved = bytes.fromhex(json.loads(Path(__file__).with_name("past-8.json").read_text())["past"])
    (block,) = decode_blocks(saved)
    (write,) = block.parts
    assert (SAVED_HEAD.unpack_from(saved), block.floor, block.atomic_floor) == ((13, 12, 11), 9, 8)
    assert (block.former_needs, write.lock_point) == ({b"": 6, b"m": 15}, ((b"", 10), (b"m", 20)))
    assert (write.index, write.revisions, write.entry_revision, write.transaction) == (12, (5, 7), 4, (1, 2560))
    assert write.keys == [b"a", b"b", b"c"]
    assert write.records == [encode_record(b"a", Stored(3, b"old")), None, MISSING]
    assert saved[SAVED_HEAD.size :] == encode_blocks([block])
