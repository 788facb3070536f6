"""Staged transactions and refusals (feature level 6), in the stored state, the log, messages and an archive."""

import json
from pathlib import Path

import pytest

from shardraft.host.transactions.messages import Vote, decode_items, encode_item
from shardraft.kv.transactions.apply import apply_steps
from shardraft.kv.transactions.steps import Resolve, Status, decode_steps, encode_step
from shardraft.raft.entry import decode_entry
from shardraft.wire.stored import decode_machine_state
from tests.kv.test_transaction_steps import FIRST, new_machine
from tests.process.archiving import contents_at

ARCHIVE = Path(__file__).with_name("archive-1-staged")


def sample(name):
    return bytes.fromhex(json.loads(ARCHIVE.with_name("transactions-6.json").read_text())[name])


def test_the_stored_state_and_the_next_entry_keep_their_meaning():
    state, entry = decode_machine_state(sample("state")), decode_entry(sample("entry"), 1)
    machine, steps = new_machine(state), decode_steps(entry.payload)
    assert machine.transactions.encode() == state.transactions
    assert b"".join(map(encode_step, steps)) == entry.payload
    results = apply_steps(machine, entry.index, entry.term, entry.time_us, entry.checksum, steps)
    assert [(type(step).__name__, result.status) for step, result in zip(steps, results, strict=True)] == [
        ("Begin", Status.OK),
        ("Prepare", Status.REFUSED),
        ("Resolve", Status.OK),
        ("Resolve", Status.REFUSED),
    ]
    assert [record.begin.is_staged for record in machine.transactions.records.values()] == [True, False, True]
    assert machine.applied_hash.to_bytes(8, "big") == sample("hash")


def test_the_messages_keep_their_encoding():
    items = [Resolve(2, FIRST), Vote(FIRST, Status.REFUSED), Vote(FIRST, Status.APPLIED)]
    assert b"".join(map(encode_item, items)) == sample("messages")
    assert b"".join(map(encode_item, decode_items(sample("messages")))) == sample("messages")


@pytest.mark.parametrize(("second", "parts"), [(1, 0), (2, 2), (6, 2)])
def test_the_archive_has_the_applied_transaction_whole_and_lacks_the_refused_one(second, parts):
    assert list(contents_at(ARCHIVE, f"2026-01-01T00:00:0{second}Z").values()) == [b"written"] * parts
