"""Reads at cuts whose hosts fail, restart or flush at an awkward moment (docs/protocol/cuts.md, "Pins")."""

import pytest

from shardraft.errors import DeadlineExceeded
from shardraft_router.core import RouterLimits
from tests.sim.reads.cut_script import CutScript, values_of
from tests.sim.reads.scripted_reads import put
from tests.sim.reads.test_cuts import old, split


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
