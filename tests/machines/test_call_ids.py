"""A call id belongs to one command, on a simulated cluster."""

import pytest

from shardraft_router.core.machines.format import decode_names, encode_names
from tests.machines.simulated import KEYS, Copy, Table, stored_later
from tests.sim.cluster import Cluster

REUSED = "Table.pop was not applied, because Table.set has used its call_id"


@pytest.fixture
def cluster():
    return Cluster(hosts=1)


@pytest.mark.parametrize("snapshots", [0, 1, 3])
def test_another_command_with_a_used_id_fails_for_its_caller_only(cluster, snapshots):
    first = Copy(cluster)
    first.do(Table.set, "tea", 1, call_id="order-17")
    for _ in range(snapshots):
        Copy(cluster).write_until_snapshot()
    for copy in first, Copy(cluster):
        with pytest.raises(RuntimeError, match=REUSED) as raised:
            copy.do(Table.pop, "tea", call_id="order-17")
        assert (raised.value.applied, isinstance(raised.value, ValueError)) == ("no", False)
        assert copy.do(Table.set, key="tea", value=2, call_id="order-17") == 1
    assert first.do(Table.pop, "tea", call_id="pop-order-17") == 1
    assert "tea" not in Copy(cluster).state().rows


def test_only_the_later_of_two_commands_in_one_entry_fails(cluster):
    copy = Copy(cluster)
    earlier = copy.submit(Table.set, "tea", 1, call_id="id")
    with pytest.raises(RuntimeError, match=REUSED):
        copy.do(Table.pop, "tea", call_id="id")
    assert (copy.writer.result_of(earlier), len(stored_later(cluster, KEYS.log))) == (1, 1)


def test_a_stalled_caller_learns_from_a_snapshot_that_its_id_was_used(cluster):
    stalled, other = Copy(cluster), Copy(cluster)
    stalled.local._watcher.on_ready = lambda: None
    other.do(Table.set, "tea", 1, call_id="id")
    pending = stalled.submit(Table.pop, "tea", call_id="id")
    stalled.client.pump()
    other.write_until_snapshot()
    stalled.local._end_watch()
    stalled.run([pending.call])
    with pytest.raises(RuntimeError, match=REUSED):
        stalled.writer.result_of(pending)


def test_names_that_are_missing_or_incomplete_are_unknown():
    value = encode_names(["take", "", "cancel", "take"])
    assert decode_names(value, 4) == ["take", "", "cancel", "take"]
    assert decode_names(b"", 4) == decode_names(value[:-3], 4) == decode_names(value[3:], 4) == [""] * 4
    assert encode_names(["", ""]) == encode_names([]) == b""
