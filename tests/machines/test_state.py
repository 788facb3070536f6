"""A machine's encoding of values, its checks of classes, and its limits on stored call ids and writers."""

from collections import defaultdict
from dataclasses import dataclass, field

import pytest

from shardraft.shards.internal_keys import MACHINE_NAME_BYTES_MAX
from shardraft_router import Diverged, InvalidArgument, command
from shardraft_router.core.machines.definition import CALL_ID_CHARACTERS_MAX, Definition
from shardraft_router.core.machines.format import LogEntry, MachineKeys, Manifest, decode_entry
from shardraft_router.core.machines.state import CALL_IDS_MAX, WRITERS_MAX, MachineState
from shardraft_router.core.machines.values import (
    NESTING_MAX,
    encode_state,
    pack,
    pack_exception,
    to_json,
    unpack,
    unpack_exception,
)
from tests.machines.simulated import EVERY_TYPE, Table

TABLE = Definition(Table)


class SoldOut(ValueError):
    def __init__(self, *, item):
        super().__init__(f"no {item}")
        self.item = item


def apply(state, writer, number, call_ids):
    commands = [TABLE.encode_command(Table.set, (0, 0), call_id) for call_id in call_ids]
    entry = LogEntry(writer, number, 0, state.position, state.checksum, [])
    state.apply(b"key", entry.encode(commands), state.position + 2)
    return state.writers[writer][1]


def test_only_recent_call_ids_and_writers_are_remembered():
    state = MachineState(TABLE, "", Manifest(""), b"")
    apply(state, "w", 1, map(str, range(CALL_IDS_MAX + 1)))
    assert apply(state, "w", 2, ["1", "0"]) == [[2], [CALL_IDS_MAX + 2]]
    for number in range(WRITERS_MAX):
        assert "w" in state.writers
        apply(state, str(number), 1, [None])
    assert "w" not in state.writers


def test_an_entry_that_arrives_after_its_successor_is_skipped():
    state = MachineState(TABLE, "", Manifest(""), b"")
    assert apply(state, "w", 2, [None]) == apply(state, "w", 1, [None]) == [[1]]


@pytest.mark.parametrize("error", [SoldOut(item="tea"), KeyError((1, 2)), FileNotFoundError(2, "no"), ValueError(int)])
def test_a_stored_exception_keeps_its_class_message_and_attributes(error):
    restored = unpack_exception(pack_exception(error))
    assert (type(restored), str(restored), vars(restored)) == (type(error), str(error), vars(error))


def test_an_unknown_exception_class_is_named():
    assert "shop.Closed('today',)" in str(unpack_exception(["Closed", "shop", ["today"], {}]))


def test_limits_of_values_names_and_call_ids():
    value = 10**5000
    for _ in range(NESTING_MAX):
        value = {1: value}
    assert unpack(pack(value)) == value
    with pytest.raises(TypeError, match="nested"):
        pack([value])
    for name in (b"", b"{a}", b"n" * (MACHINE_NAME_BYTES_MAX + 1)):
        with pytest.raises(InvalidArgument, match="name"):
            MachineKeys(name)
    for call_id in ("", "c" * (CALL_ID_CHARACTERS_MAX + 1)):
        with pytest.raises(InvalidArgument, match="call_id"):
            TABLE.encode_command(Table.pop, (1,), call_id)


@pytest.mark.parametrize("value", [b"", b"7", b"[1]", b'[1,"w",1,0,0,0,[[7]]]'])
def test_an_invalid_entry_is_refused(value):
    with pytest.raises(Diverged, match="not a valid record"):
        decode_entry(b"key", value)


@pytest.mark.parametrize(
    ("members", "message"),
    [
        ({"__init__": lambda self: vars(self).update(a=defaultdict(int))}, "Bad.a cannot be encoded: defaultdict"),
        ({"__init__": lambda self: vars(self).update(a=[[]] * 2)}, "referenced from two places"),
        ({"snapshot": lambda self: 1}, "both"),
        ({"snapshot": lambda self: self.writes, "restore": lambda self, data: self.set(1, 1)}, "does not reproduce"),
        ({"snapshot_version": "2"}, "positive int"),
    ],
)
def test_a_class_that_cannot_be_replicated_is_refused(members, message):
    with pytest.raises(TypeError, match=message):
        Definition(type("Bad", (Table,), members))


def test_a_dataclass_with_slots_is_restored():
    @dataclass(slots=True)
    class Slotted:
        items: list = field(default_factory=list)
        clear = command(lambda self: self.items.clear())

    codec = Definition(Slotted).snapshots
    assert codec.restore(codec.save(Slotted([1]))[0], True).instance == Slotted([1])


def test_a_state_is_encoded_and_refused_exactly_as_by_pack():
    shared, cycle, deep, seen = [], [], [], set()
    cycle += [cycle, cycle]
    for _ in range(NESTING_MAX - 1):
        deep = [deep]
    for value in (*EVERY_TYPE, *({"a": [each, {"b": 1}]} for each in EVERY_TYPE), deep, [shared, shared]):
        assert encode_state(value) == to_json(pack(value))
    assert encode_state({"a": shared}, seen) == '{"a":[]}'
    for value in ([shared], [[]] * 2, cycle, [deep], [defaultdict(int)]):
        with pytest.raises(TypeError):
            encode_state(value, set(seen))
