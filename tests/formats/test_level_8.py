"""The stored forms of feature level 8, in the sample session-limits-8.json (see the README)."""

import json
from pathlib import Path

import attrs

from shardraft.kv.session_limits import SessionLimits, decode_session_limits, encode_session_limits
from shardraft.raft.entry import EntryKind, decode_entry
from shardraft.wire.stored import decode_machine_state
from tests.kv.test_transaction_steps import new_machine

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
