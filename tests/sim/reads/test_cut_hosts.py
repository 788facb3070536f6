"""What hosts keep for reads at cuts stays within its budgets, and another learner can continue a scan."""

from shardraft.config import Limits
from shardraft.requests import Consistency, OrderedScanRequest
from shardraft.requests.cuts import FIXED, CutRequest, encode_cut_request
from shardraft.shards.keyspace import KeyRange
from shardraft_router.core.cuts.read_cut import ReadCut
from shardraft_router.core.cuts.requests import parts_of
from tests.sim.reads.cut_script import CutScript, values_of
from tests.sim.reads.scripted_reads import put
from tests.sim.reads.test_cuts import old, transfer


def test_a_past_that_was_saved_during_a_listing_keeps_its_budget_after_a_restart():
    script = CutScript(limits=Limits(past_bytes_max=30_000), learners=(1,))
    (learner,), keys = script.cluster.learners(), script.fill(30)
    transfer(script, keys[:2])
    script.flush()
    script.next_rows(script.open(Consistency.STALE, is_exact=True))
    script.plain(put(keys[0], b"plain"))
    script.flush()
    script.cluster.crash(learner)
    script.cluster.restart(learner)
    for _ in range(40):
        transfer(script, keys[:2], bytes(2000))
    assert sum(each.machine.past.size_bytes for each in script.cluster.host(learner).replicas.values()) < 40_000


def test_pins_that_name_many_keys_keep_their_budget_without_any_write():
    script = CutScript(limits=Limits(pins_bytes_max=100_000))
    script.fill(3)
    cut = ReadCut(script.core)
    script.rest(script.open(limit=0, cut=cut))
    parts, only = parts_of([KeyRange()], script.core.shard_map), [b"\0\0k/%d" % number for number in range(300)]
    for read in range(1, 11):
        asked = encode_cut_request(CutRequest(FIXED, read, cut.cut, False))

        def request(request_id, asked=asked):
            return OrderedScanRequest(request_id, 1, 1000, parts, b"k/", b"k0", 1, only=only, cut=asked)

        call = script.core.call_host(script.core.voters[0], request, script.deadline_us())
        script.reader.pump()
        script.cluster.wait(call)
    assert 0 < sum(pin.size_bytes for pin in script.pins()) <= 100_000


def test_another_learner_continues_a_stale_scan_while_the_voters_are_down():
    script = CutScript(learners=(2,))
    keys, learners = script.fill(), script.cluster.learners()
    for _ in range(3):
        script.values(Consistency.STALE)
        script.cluster.run(seconds=1)
    script.cluster.crash(1, 2, 3)
    cursor = script.open(Consistency.STALE)
    rows = script.next_rows(cursor)
    script.cluster.run(seconds=0.1)
    replicas = {learner: script.cluster.host(learner).replicas.values() for learner in learners}
    script.cluster.crash(next(each for each in learners if any(one.machine.past.pins for one in replicas[each])))
    assert values_of(rows + script.rest(cursor, seconds=5)) == old(keys)


def test_many_listings_drain_their_pins_before_these_overflow_together():
    script = CutScript(limits=Limits(past_bytes_max=1000, pins_bytes_max=80_000))
    keys = script.fill(90, bytes(1000))
    listings = {script.open(is_exact=True): [] for _ in range(12)}
    for cursor, rows in listings.items():
        rows += script.next_rows(cursor)
    for key in keys[-30::3]:
        script.plain(put(key, b"new"))
        script.cluster.run(seconds=0.25)
        for cursor, rows in listings.items():
            rows += script.next_rows(cursor, seconds=1)
    for cursor, rows in listings.items():
        rows += script.rest(cursor, seconds=1)
        assert values_of([*rows, *cursor.early_rows.values()]) == dict.fromkeys(keys, bytes(1000))


def test_a_listing_drains_its_pins_while_its_consumer_pauses():
    script = CutScript(limits=Limits(past_bytes_max=1000, pins_bytes_max=20_000))
    keys = script.fill(150, bytes(1000))
    cursor = script.open(is_exact=True)
    rows = script.next_rows(cursor)
    for start in 2 * list(range(30, len(keys), 10)):
        transfer(script, keys[start : start + 10])
        script.cluster.run(seconds=0.25)
    assert len(cursor._renewals.drained) <= len(keys), "the router's memory grows with the writes"
    rows += script.rest(cursor)
    assert values_of([*rows, *cursor.early_rows.values()]) == dict.fromkeys(keys, bytes(1000))
