"""A short list asks each host for about its share of the rows, and asks again only where that was too few."""

import pytest

from shardraft.config import Limits
from shardraft.requests import Consistency
from shardraft.requests.cuts import COMPLETE, FIRST_ROUND, LATER_ROUND, ONE_PAGE
from shardraft_router.core import RouterLimits
from shardraft_router.core.cuts.requests import ScanRequests
from shardraft_router.core.cuts.scans import CutScan
from shardraft_router.core.scans.ordered_pages import ScanOptions
from tests.sim.reads.cut_script import CutScript, values_of
from tests.sim.reads.scripted_reads import KEYS, put

pytestmark = pytest.mark.replaces_code

LIMIT = 40


@pytest.fixture
def stages(monkeypatch):
    sent, build = [], ScanRequests.build
    monkeypatch.setattr(ScanRequests, "build", lambda *given: sent.append(given[1].stage) or build(*given))
    return sent


def skewed_script(crowded=1, other=2):
    """Return a script and its keys, of which the first is in the shard ``other``, and the next 50 in ``crowded``."""
    script = CutScript(RouterLimits())
    keys = [script.key(other, "000"), *[script.key(crowded, f"{number:03}") for number in range(1, 51)]]
    script.plain(*[put(key, b"old") for key in keys])
    return script, keys


def open_list(script, policy=Consistency.LINEARIZABLE):
    return CutScan(script.core, script.core.shard_map, KEYS, ScanOptions(policy, LIMIT))


def step(script, cursor):
    """Send the cursor's next requests, and let the hosts answer what they can."""
    cursor.step(script.deadline_us())
    script.reader.pump()
    script.cluster.run(seconds=0.05)


def test_only_the_host_that_has_more_than_its_share_is_asked_again(stages):
    script, keys = skewed_script()
    assert values_of(script.rest(open_list(script))) == dict.fromkeys(keys[:LIMIT], b"old")
    assert stages == [ONE_PAGE, ONE_PAGE, ONE_PAGE, LATER_ROUND]


def test_a_page_that_takes_many_replies_reads_no_row_twice(stages):
    script = CutScript(RouterLimits(), Limits(scan_entries_max=4))
    keys = script.fill(LIMIT + 10)
    options = ScanOptions(Consistency.LINEARIZABLE, LIMIT)
    cursor = CutScan(script.core, script.core.shard_map, KEYS, options, page_bytes=1 << 20)
    assert values_of(script.rest(cursor)) == dict.fromkeys(keys[:LIMIT], b"old")
    assert stages.count(LATER_ROUND) > 3
    assert FIRST_ROUND not in stages


def test_a_short_page_passes_many_hidden_keys_in_growing_replies(stages):
    script = CutScript(RouterLimits())
    keys = [script.key(1, f"z{number}") for number in range(2)]
    script.plain(*[put(key, b"old") for key in keys])
    hidden = [script.key(1, f"{number:03}") for number in range(400)]
    script.write_half(*[put(key, b"new") for key in [*hidden, script.key(2, "000")]])
    cursor = CutScan(script.core, script.core.shard_map, KEYS, ScanOptions(Consistency.STALE, 2), page_bytes=1 << 20)
    assert values_of(script.rest(cursor)) == dict.fromkeys(keys, b"old")
    assert len(stages) < len(hidden) // 10


def test_the_further_rows_omit_a_transaction_that_follows_the_first_page(stages):
    script, keys = skewed_script()
    cursor = open_list(script)
    step(script, cursor)
    script.write(put(keys[0], b"new"), put(keys[LIMIT - 1], b"new"))
    assert values_of(script.rest(cursor)) == dict.fromkeys(keys[:LIMIT], b"old")
    assert FIRST_ROUND not in stages


@pytest.mark.parametrize(("crowded", "other"), [(1, 2), (2, 1)])
def test_a_stale_list_undoes_a_half_written_transaction_that_reaches_into_its_further_rows(crowded, other):
    script, keys = skewed_script(crowded, other)
    script.write_half(put(keys[0], b"new"), put(keys[LIMIT - 1], b"new"))
    assert values_of(script.rest(open_list(script, Consistency.STALE))) == dict.fromkeys(keys[:LIMIT], b"old")


def test_a_linearizable_list_waits_for_a_transaction_that_holds_one_of_its_further_rows(stages):
    script, keys = skewed_script(2, 1)
    script.write_half(put(keys[0], b"new"), put(keys[LIMIT - 1], b"new"))
    cursor = open_list(script)
    for _ in range(3):
        step(script, cursor)
    assert stages[3:5] == [LATER_ROUND, FIRST_ROUND]
    script.withheld_shard = None
    values = values_of(script.rest(cursor))
    assert values[keys[0]] == values[keys[LIMIT - 1]] == b"new"


def first_reply_of_a_learner(script, limit):
    cursor = CutScan(script.core, script.core.shard_map, KEYS, ScanOptions(Consistency.STALE, limit))
    page = cursor.step(script.deadline_us())
    rows = script.rest(cursor)
    (reply,) = page.replies
    return reply.reply, values_of(rows)


@pytest.mark.parametrize("limit", [None, 2])
def test_a_host_that_answers_the_whole_read_reports_no_cut_unless_a_transaction_is_half_written(limit):
    script = CutScript(RouterLimits(), learners=(1,))
    keys = script.fill(6)
    script.write(put(keys[0], b"old"), put(keys[1], b"old"))
    script.cluster.run(seconds=1)
    script.values(Consistency.STALE)
    expected = dict.fromkeys(keys[:limit], b"old")
    reply, values = first_reply_of_a_learner(script, limit)
    assert (reply.cut, values) == (COMPLETE, expected)
    script.write_half(put(keys[0], b"new"), put(keys[1], b"new"))
    reply, values = first_reply_of_a_learner(script, limit)
    assert reply.cut != COMPLETE
    assert values == expected
