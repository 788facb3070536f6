"""A read at a cut shows each transaction completely or not at all (docs/protocol/cuts.md)."""

import pytest

from shardraft.config import Limits
from shardraft.errors import InvalidArgument, NotWhole
from shardraft.host.cuts.memory import PINNED_READS_MAX, PLAIN_WRITES_US
from shardraft.requests import Consistency, OrderedScanRequest
from shardraft.requests.cuts import FIRST_ROUND, PIN_US, CutRequest, encode_cut_request
from shardraft.requests.scans import ONLY_KEYS_MAX
from shardraft.shards.keyspace import KeyRange
from shardraft_router.core import RouterLimits
from shardraft_router.core.cuts.read_cut import ReadCut
from shardraft_router.core.cuts.requests import parts_of
from shardraft_router.core.freshness import Demand
from tests.sim.reads.cut_script import CutScript, values_of
from tests.sim.reads.scripted_reads import KEYS, delete, put

STALE = Consistency.STALE


@pytest.fixture
def script():
    return CutScript()


def old(keys):
    return dict.fromkeys(keys, b"old")


def transfer(script, keys, value=b"new"):
    script.write(*[put(key, value) for key in keys])


# Half-written transactions.


@pytest.mark.parametrize("learners", [(), (1,)])
def test_stale_reads_undo_a_half_written_transaction_and_what_follows_it(learners):
    script = CutScript(learners=learners)
    keys = script.fill(9)
    created = script.key(1, "created")
    script.write_half(put(keys[0], b"new"), put(keys[1], b"new"), delete(keys[2]), put(created, b"new"))
    script.write(put(keys[0], b"newer"), put(keys[3], b"newer"))
    assert script.get_keys([*keys, created], STALE) == old(keys)
    assert script.values(STALE) == script.values(STALE, reverse=True) == old(keys)
    assert script.values(STALE, limit=2) == old(keys[:2])
    assert script.counted(STALE) == len(keys)
    script.withheld_shard = None
    script.cluster.run(seconds=3)
    assert script.get_keys(keys[:4], STALE) == {keys[0]: b"newer", keys[1]: b"new", keys[3]: b"newer"}


def test_a_half_written_transaction_does_not_affect_reads_of_other_keys(script):
    keys = script.fill(9)
    script.write_half(put(keys[6], b"new"), put(keys[7], b"new"))
    transfer(script, [keys[0], keys[3]])
    expected = {keys[0]: b"new", keys[1]: b"old"}
    assert script.get_keys(keys[:2]) == expected
    assert script.took_one_round
    assert script.values(limit=1) == {keys[0]: b"new"}


def test_a_learner_answers_without_voters_also_after_a_flush_and_a_restart():
    script = CutScript(learners=(1,))
    keys = script.fill(9)
    script.flush()
    script.write_half(put(keys[0], b"new"), put(keys[1], b"new"))
    script.write(*[put(script.key(1, f"z{number}"), b"") for number in range(600)], put(keys[3], b"new"))
    script.cluster.run(seconds=0.2)
    script.cluster.crash(1, 2, 3)
    script.flush()
    (learner,) = script.cluster.learners()
    script.cluster.crash(learner)
    script.cluster.restart(learner)
    assert script.values(STALE) == old(keys)


def test_a_read_fails_once_the_past_is_spent_and_works_again_after_the_outage():
    script = CutScript(limits=Limits(past_bytes_max=20_000))
    keys = script.fill(6)
    script.write_half(put(keys[0], b"new"), put(keys[1], b"new"))
    for _ in range(60):
        transfer(script, [keys[0], keys[3]])
    with pytest.raises(NotWhole, match=r"past_bytes_max.*whole=False"):
        script.values(STALE, seconds=1)
    script.withheld_shard = None
    script.cluster.run(seconds=3)
    assert script.values(STALE)[keys[1]] == b"new"


def test_a_bound_is_not_met_by_a_cut_that_hides_older_writes(script):
    keys = script.fill(6)
    script.write_half(put(keys[0], b"new"), put(keys[1], b"new"))
    transfer(script, [keys[0], keys[3]], b"newer")
    script.cluster.run(seconds=3)
    with pytest.raises(NotWhole, match="older than the read policy allows"):
        script.values(Demand(500_000), seconds=1)
    cursor = script.open(STALE)
    assert values_of(script.rest(cursor)) == old(keys)
    assert cursor.as_of_us < script.reader.clock.now_us() - 3_000_000


def test_a_transaction_between_two_replies_takes_a_cut(script):
    keys = script.fill(3)
    assert script.get_keys(keys) == old(keys)
    assert script.took_one_round
    found = script.get_keys(keys, Consistency.LINEARIZABLE, (2, lambda: transfer(script, keys)))
    assert found == dict.fromkeys(keys, b"new")
    assert not script.took_one_round


def test_a_read_of_more_keys_than_one_request_names():
    script = CutScript(RouterLimits(), learners=(1,))
    keys = script.fill(3)
    script.write_half(put(keys[0], b"new"), put(keys[1], b"new"))
    absent = [b"k/001-absent-%d" % number for number in range(ONLY_KEYS_MAX + 5)]
    assert script.get_keys(keys + absent, STALE) == old(keys)
    assert not script.took_one_round


# Long scans.


@pytest.mark.parametrize("options", [{}, {"reverse": True}, {"keys": KeyRange(), "ordered": False}])
def test_later_pages_omit_later_atomic_writes(script, options):
    keys = script.fill()
    cursor = script.open(**options)
    rows = script.next_rows(cursor)
    script.write(*[delete(key) for key in keys[::2]], *[put(key + b"+", b"new") for key in keys])
    script.flush()
    transfer(script, keys)
    rows += script.rest(cursor)
    assert [row[0] for row in rows] == sorted(values_of(rows), key=cursor.order_of, reverse="reverse" in options)
    assert {key: value for key, value in values_of(rows).items() if key != b"warm"} == old(keys)
    script.cluster.run(seconds=0.1)
    assert not script.pins()


def disturb_leaders(script):
    for shard in (1, 2, 3):
        script.cluster.answer(script.cluster.transfer(script.cluster.followers(shard)[0], shard))


def split(script):
    key_range = script.cluster.world.shard_map.shard_by_id(2).key_range
    middle = (int.from_bytes(key_range.start, "big") + int.from_bytes(key_range.end, "big")) // 2
    script.cluster.split(2, middle.to_bytes(2, "big"))


def wait_long(script):
    script.cluster.run(seconds=2.5 * PIN_US / 1e6)


@pytest.mark.parametrize("event", [disturb_leaders, split, wait_long])
def test_a_scan_outlasts_the_past_of_its_hosts(event):
    script = CutScript(limits=Limits(past_bytes_max=1000), splits=True)
    keys = script.fill(60)
    cursor = script.open()
    rows = script.next_rows(cursor)
    script.cluster.run(seconds=0.1)
    transfer(script, keys[::2])
    event(script)
    transfer(script, keys, b"newer")
    assert values_of(rows + script.rest(cursor)) == old(keys)


@pytest.mark.parametrize("is_remembered", [True, False])
def test_another_replica_continues_a_scan_if_it_remembers_enough(is_remembered):
    script = CutScript(limits=Limits() if is_remembered else Limits(past_bytes_max=1000))
    keys = script.fill(60)
    cursor = script.open()
    rows = script.next_rows(cursor)
    transfer(script, keys)
    script.cluster.crash(script.cluster.leader(1))
    if is_remembered:
        assert values_of(rows + script.rest(cursor)) == old(keys)
    else:
        with pytest.raises(NotWhole, match="has lost the values"):
            script.rest(cursor, seconds=5)


def test_plain_writes_never_fail_a_scan_even_if_all_hosts_restart(script):
    keys = script.fill(60)
    transfer(script, keys[:2], b"old")
    cursor = script.open()
    rows = script.next_rows(cursor)
    script.plain(put(keys[-1], b"new"))
    script.flush()
    script.cluster.crash(1, 2, 3)
    script.cluster.restart(1, 2, 3)
    assert values_of(rows + script.rest(cursor)) == old(keys) | {keys[-1]: b"new"}


def test_a_scan_that_has_returned_no_row_starts_again():
    script = CutScript(RouterLimits(page_entries_max=3), Limits(past_bytes_max=1000))
    keys = script.fill(60)
    cursor = script.open()
    for _ in range(4):
        if (call := cursor.step(script.deadline_us())) is not None:
            script.reader.pump()
            script.cluster.wait(call)
    transfer(script, keys)
    script.cluster.crash(script.cluster.leader(1))
    assert values_of(script.rest(cursor)) == dict.fromkeys(keys, b"new")


def test_the_largest_pin_is_dropped_but_rewriting_received_rows_does_not_fill_one():
    script = CutScript(limits=Limits(past_bytes_max=1000, pins_bytes_max=20_000))
    keys = script.fill(120, bytes(1000))
    rewriting, waiting = script.open(), script.open()
    script.next_rows(waiting)
    seen = []
    while rows := script.next_rows(rewriting):
        seen += rows
        transfer(script, [row[0] for row in rows] + [b"other"])
    assert values_of(seen) == dict.fromkeys(keys, bytes(1000))
    with pytest.raises(NotWhole, match="pins_bytes_max"):
        script.rest(waiting)


def test_a_draining_scan_survives_more_changes_than_its_pins_can_keep():
    script = CutScript(limits=Limits(past_bytes_max=1000, pins_bytes_max=20_000))
    keys, early_rows = script.fill(150, bytes(1000)), {}
    cursor = script.open(early_rows=early_rows)
    rows = []
    for start in range(len(keys) - 10, 30, -10):
        rows += script.next_rows(cursor)
        for value in (b"new", b"newer"):
            script.write(delete(keys[start]), *[put(key, value) for key in keys[start + 1 : start + 10]])
            script.cluster.run(seconds=0.25)
    rows += script.rest(cursor)
    assert len(early_rows) > 20
    assert values_of([*rows, *filter(None, early_rows.values())]) == dict.fromkeys(keys, bytes(1000))


def test_the_pins_of_a_silent_router_are_freed_after_a_minute(script):
    script.fill()
    script.next_rows(script.open())
    script.cluster.run(seconds=1)
    script.cluster.cut_one_way(script.reader.node, 1, 2, 3)
    script.cluster.run(seconds=PIN_US / 1e6 - 2)
    assert script.pins()
    script.cluster.run(seconds=2)
    assert not script.pins()


def test_a_host_pins_a_limited_number_of_reads(script):
    memory = script.cluster.host(1)._context.cut_memory
    assert all(memory.renew(read, 0) for read in range(PINNED_READS_MAX))
    assert memory.renew(0, 0)
    assert not memory.renew(PINNED_READS_MAX, 0)
    memory.release(0)
    assert memory.renew(PINNED_READS_MAX, 0)


def test_scans_of_ascending_ranges_share_a_cut(script):
    keys, cut = script.fill(), ReadCut(script.core)
    assert values_of(script.rest(script.open(limit=2, cut=cut))) == old(keys[:2])
    transfer(script, keys)
    assert values_of(script.rest(script.open(keys=KeyRange(keys[20], KEYS.end), cut=cut))) == old(keys[20:])
    cut.close()
    script.reader.pump()
    script.cluster.run(seconds=0.1)
    assert not script.pins()


# Cuts for streams.


def test_an_exact_scan_omits_plain_writes_which_are_recorded_only_meanwhile(script):
    keys = script.fill()
    revisions = [script.revision(shard) for shard in (1, 2, 3)]
    cursor = script.open(is_exact=True)
    rows = script.next_rows(cursor)
    script.plain(put(keys[-1], b"new"), delete(keys[-2]), put(keys[-1] + b"+", b"new"))
    script.flush()
    assert values_of(rows + script.rest(cursor)) == old(keys)
    assert [start.revision for start in cursor.starts] == revisions
    script.cluster.run(seconds=2 * PLAIN_WRITES_US / 1e6)
    assert not any(script.cluster.host(host)._context.past_memory.records_plain_writes for host in (1, 2, 3))


def test_a_cut_without_rows_starts_before_a_half_written_transaction(script):
    keys = script.fill(3)
    before = script.revision(1)
    script.write_half(put(keys[0], b"new"), put(keys[1], b"new"))
    cursor = script.open(STALE, limit=0)
    assert script.rest(cursor) == []
    assert (cursor.starts[0].revision, cursor.starts[0].parts) == (before, [])


@pytest.mark.parametrize("cut", [b"\x09" + bytes(9), b"\x04" + bytes(12), "reverse"])
def test_an_invalid_cut_fails_only_its_request(script, cut):
    shard_map, only = script.core.shard_map, [b"\0\0k"] if cut == "reverse" else []
    cut = encode_cut_request(CutRequest(FIRST_ROUND, 0, None, False)) if only else cut
    parts = parts_of([KeyRange()], shard_map)

    def request(request_id):
        return OrderedScanRequest(request_id, 1, 1000, parts, b"", b"", 1, reverse=True, only=only, cut=cut)

    call = script.core.call_host(script.core.voters[0], request, script.deadline_us())
    script.reader.pump()
    script.cluster.wait(call)
    assert isinstance(call.error, InvalidArgument)
