"""Reads at cuts whose hosts fail, restart or flush at an awkward moment (docs/protocol/cuts.md, "Pins")."""

import pytest

from shardraft.config import Limits
from shardraft.errors import DeadlineExceeded, NotWhole
from shardraft.requests import Consistency
from shardraft.sim.network import LinkQuality
from shardraft_router.core import RouterLimits
from shardraft_router.core.freshness import Demand
from tests.sim.reads.cut_script import CutScript, values_of
from tests.sim.reads.scripted_reads import put
from tests.sim.reads.test_cuts import old, split, transfer


def read_first_round(script, cursor, seconds=20):
    """Advance ``cursor`` until it has the first replies, but has not seen them."""
    call = cursor.step(script.deadline_us(seconds))
    script.reader.pump()
    script.cluster.wait(call)


def test_a_consumer_that_is_slower_than_its_timeout_survives_a_split():
    script = CutScript(splits=True)
    keys = script.fill(45)
    cursor = script.open()
    rows = script.next_rows(cursor, seconds=1)
    split(script)
    while more := script.next_rows(cursor, seconds=1):
        rows += more
        script.cluster.run(seconds=1.1)
        script.reader.pump()
    assert values_of(rows) == old(keys)


def test_a_listing_starts_again_if_a_flush_precedes_its_pins():
    script = CutScript()
    keys = script.fill()
    script.flush()
    cursor = script.open(is_exact=True)
    cursor.holds_back = False
    read_first_round(script, cursor)
    script.plain(put(keys[-1], b"new"))
    script.flush()
    assert values_of(script.rest(cursor)) == old(keys) | {keys[-1]: b"new"}


def test_a_short_scan_fails_at_the_timeout_of_its_page():
    script = CutScript(RouterLimits(page_entries_max=3))
    script.fill()
    cursor = script.open()
    read_first_round(script, cursor, seconds=1)
    script.cluster.cut_one_way(script.reader.node, 1, 2, 3)
    began_ms = script.cluster.now_ms
    with pytest.raises(DeadlineExceeded, match="the deadline passed"):
        script.rest(cursor, seconds=1)
    assert script.cluster.now_ms - began_ms < 1100


def begin_scan_at_a_slow_replica(script, delay_us):
    """Return a stale scan and its first rows. From then on, the replies of a replica that it uses are late."""
    script.values(Consistency.STALE)
    script.cluster.run(seconds=1)
    cursor = script.open(Consistency.STALE)
    rows = script.next_rows(cursor)
    script.cluster.run(seconds=0.1)
    endpoint = cursor._streams.streams[0].endpoint
    (node,) = [node for node, process in script.cluster.world.processes.items() if process.endpoint == endpoint]
    script.cluster.world.network.special[node, script.reader.node] = LinkQuality(delay_us=delay_us)
    return cursor, rows


@pytest.mark.parametrize("options", [{}, {"hosts": 5}, {"learners": (2,)}, {"learners": (2,), "parts": 2}])
def test_a_later_page_of_a_stale_scan_is_hedged(options):
    script = CutScript(**options)
    keys = script.fill(60)
    cursor, rows = begin_scan_at_a_slow_replica(script, 5_000_000)
    transfer(script, keys)
    began_ms = script.cluster.now_ms
    assert [row[:2] for row in rows + script.rest(cursor)] == list(old(keys).items())
    assert script.cluster.now_ms - began_ms < 500
    script.cluster.run(seconds=0.1)
    assert not script.pins()


def test_a_pause_does_not_move_a_scan_to_distant_replicas():
    script = CutScript(learners=(1,))
    keys = script.fill(60)
    (learner,), processes = script.cluster.learners(), script.cluster.world.processes
    script.values(Consistency.STALE)
    script.cluster.run(seconds=1)
    for voter in processes.keys() - {learner}:
        script.cluster.world.network.special[voter, script.reader.node] = LinkQuality(delay_us=60_000)
        link = script.core.cuts._links.at(processes[voter].endpoint)
        link.distance.us = link.unexplained_us = 60_000  # The router has measured them before the delay began.
    cursor, rows = begin_scan_at_a_slow_replica(script, 600_000)
    for _ in range(3):
        rows += script.next_rows(cursor)
    assert [stream.endpoint for stream in cursor._streams.streams] == [processes[learner].endpoint]
    assert [row[:2] for row in rows + script.rest(cursor)] == list(old(keys).items())


def test_a_scan_stays_at_a_slow_replica_if_the_others_have_forgotten_its_cut():
    script = CutScript(limits=Limits(past_bytes_max=1000))
    keys = script.fill(60)
    cursor, rows = begin_scan_at_a_slow_replica(script, 600_000)
    transfer(script, keys)
    assert [row[:2] for row in rows + script.rest(cursor)] == list(old(keys).items())


def spend_the_past_of_a_learner(script):
    """Leave the learner with a half-written transaction that it has forgotten, and that the voters have finished."""
    (learner,), keys = script.cluster.learners(), script.fill(6)
    script.core.prefer(script.cluster.process(learner).endpoint)
    script.values(Consistency.STALE)
    script.write_half(put(keys[0], b"new"), put(keys[1], b"new"))
    for _ in range(60):
        transfer(script, [keys[0], keys[3]])
    for voter in (1, 2, 3):
        script.cluster.cut_one_way(voter, learner)
    script.withheld_shard = None
    script.cluster.run(seconds=3)
    return keys


def test_a_stale_read_leaves_a_preferred_learner_that_cannot_find_a_cut():
    script = CutScript(limits=Limits(past_bytes_max=20_000), learners=(1,))
    keys = spend_the_past_of_a_learner(script)
    expected = old(keys) | dict.fromkeys([keys[0], keys[1], keys[3]], b"new")
    assert script.values(Consistency.STALE, seconds=2) == expected
    assert script.get_keys(keys, Consistency.STALE) == expected
    assert script.get_keys([keys[1]], Consistency.STALE) == old([keys[1]]), "other reads stay at the learner"


def test_a_listing_whose_every_round_trip_spans_a_flush_fails_at_its_timeout():
    script = CutScript()
    keys = script.fill()
    script.flush()
    cursor = script.open(is_exact=True)
    cursor.holds_back = False

    def read_beside_flushes():
        for _ in range(30):
            if (call := cursor.step(script.deadline_us(5))) is not None:
                script.reader.pump()
                script.cluster.wait(call)
                script.plain(put(keys[-1], b"new"))
                script.flush()

    with pytest.raises(NotWhole):
        read_beside_flushes()


def test_a_bounded_read_that_has_started_again_reports_an_age_that_covers_what_it_omits():
    script = CutScript()
    keys = script.fill(6)
    script.write_half(put(keys[0], b"new"), put(keys[1], b"new"))
    transfer(script, [keys[0], keys[3]], b"newer")
    script.cluster.run(seconds=1)
    cursor, began_us = script.open(Demand(500_000)), script.reader.clock.now_us()
    read_first_round(script, cursor)
    script.withheld_shard = None
    assert values_of(script.rest(cursor))[keys[3]] == b"newer"
    assert began_us - 510_000 <= cursor.as_of_us <= began_us + 10_000
