"""No source of change starves another (docs/protocol/fairness.md)."""

from itertools import product
from statistics import median

import pytest

from shardraft.host.transactions.leader import EARLY_SHARDS_MAX
from shardraft.host.transactions.messages import TryPrepare
from shardraft.host.transactions.reservations import BLOCKING_US_MAX, RECESS_US
from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.sim.faults.transactions import carries
from tests.sim.overload.fairness_scenarios import SCENARIOS, SOURCES, Contest

PAIRS = list(product(SOURCES, SOURCES))
THREE_SOURCES = ("scanning_writer", "scanning_reader", "scattered_put")
MIXES = [
    (source, [rival for rival in mix if rival != source])
    for mix in (THREE_SOURCES, (*THREE_SOURCES, "expiry"))
    for source in mix
    if source != "scanning_writer"
]


@pytest.mark.heavy
@pytest.mark.parametrize("rival", SOURCES)
def test_a_scanning_writer_commits_beside_every_source(rival):
    Contest(0, shards=3, round_trip_ms=20).check("scanning_writer", [rival])


@pytest.mark.heavy
@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(name):
    SCENARIOS[name](0)


@pytest.mark.sweep
@pytest.mark.parametrize("source", ["put", "batch", "expiry", "split"])
def test_overlapping_reservations_delay_a_change_only_until_the_recess(source):
    seconds = Contest(0, shards=1, round_trip_ms=2).check(source, ["reservation"])
    # The blocking may begin just before the change, which then passes during the first recess.
    assert 1 < seconds < (BLOCKING_US_MAX + RECESS_US) / 1e6


@pytest.mark.heavy
@pytest.mark.parametrize("rival", ["insert", "expiry"])
def test_a_short_wait_does_not_make_a_reader_visit_distant_shards_in_order(rival):
    Contest(2, shards=64, round_trip_ms=50, seconds_max=2).check("scanning_reader", [rival])


@pytest.mark.seeds
@pytest.mark.parametrize(("source", "rivals"), MIXES)
def test_three_and_four_sources_in_distant_shards(source, rivals):
    Contest(2, shards=64, round_trip_ms=50, seconds_max=4).check(source, rivals)


@pytest.mark.seeds
@pytest.mark.parametrize("rivals", [THREE_SOURCES[1:], (*THREE_SOURCES[1:], "expiry")], ids="+".join)
def test_a_scanning_writer_in_distant_shards_usually_avoids_preparing_in_order(rivals):
    """In some seeds, a limited wait runs out, and each preparation in order adds 6 s. No seed may starve."""
    seconds = [Contest(seed, shards=64, round_trip_ms=50).check("scanning_writer", rivals) for seed in range(3)]
    assert median(seconds) <= 8


@pytest.mark.seeds
@pytest.mark.parametrize(("source", "rival"), [("scanning_reader", "transfer"), ("transfer", "scanning_reader")])
def test_transactions_that_can_form_a_cycle_finish(source, rival):
    Contest(2, shards=16, round_trip_ms=50, seconds_max=10).check(source, [rival])


@pytest.mark.seeds
@pytest.mark.parametrize(("source", "rival"), PAIRS)
def test_every_pair(source, rival):
    Contest(0, shards=8, round_trip_ms=50).check(source, [rival])


@pytest.mark.nightly
@pytest.mark.parametrize(("source", "rival"), PAIRS)
@pytest.mark.parametrize(
    ("shards", "round_trip_ms", "tagged"),
    [
        (1, 1, False),
        (1, 50, False),
        (2, 10, False),
        (8, 1, True),
        (8, 50, True),
        (64, 10, False),
        (64, 50, False),
    ],
)
def test_every_pair_in_every_cluster(shards, round_trip_ms, tagged, source, rival):
    Contest(2, shards, round_trip_ms, tagged).check(source, [rival])


@pytest.mark.heavy
@pytest.mark.parametrize("shards", [8, 64])
def test_a_batch_without_rivals_takes_at_most_eight_round_trips(shards):
    contest, durations_ms = Contest(0, shards, round_trip_ms=50), []

    def write_twice(client):
        for _ in range(2):  # The first batch also connects and fetches the shard map.
            began_ms = contest.cluster.now_ms
            yield from contest.wide_batch(client)
            durations_ms.append(contest.cluster.now_ms - began_ms)

    contest.spawn(write_twice)
    contest.cluster.run(seconds=1.5)
    assert durations_ms[1] <= 8 * 50


@pytest.mark.heavy
@pytest.mark.parametrize(("shards", "is_early"), [(EARLY_SHARDS_MAX, True), (EARLY_SHARDS_MAX + 1, False)])
def test_a_scanning_writer_is_prepared_early_only_in_few_shards(shards, is_early):
    contest, open_writes = Contest(0, shards, round_trip_ms=2), []
    coordinator = contest.world.leader_of(1).host.voters[1].machine

    def record(message, send):
        if carries(message, TryPrepare):
            open_writes.append(coordinator.transactions.open_writes)
        return True

    contest.spawn(contest.wide_batch)  # A leader's first transaction is never prepared early.
    contest.cluster.run(seconds=0.5)
    contest.world.step_filters.append(record)
    contest.check("scanning_writer", [])
    assert set(open_writes) == {0 if is_early else 1}


@pytest.mark.heavy
def test_a_batch_that_is_prepared_early_waits_briefly_instead_of_preparing_in_order():
    contest = Contest(0, EARLY_SHARDS_MAX, round_trip_ms=60)
    cluster, client = contest.cluster, contest.cluster.client()

    def start(keys):
        writes = [(PUT, key, b"", ANY_REVISION) for key in keys]
        call = client.core.write_atomic(writes, client.clock.now_us() + 10_000_000)
        call.waiter = None
        client.pump()
        return call

    cluster.wait(start(contest.wide_keys))  # A leader's first transaction is never prepared early.
    middle_keys = contest.wide_keys[4:6]
    cluster.wait(start(middle_keys))
    cluster.run(seconds=1)
    start(middle_keys)
    cluster.run(seconds=0.08)
    began_ms = cluster.now_ms
    cluster.wait(batch := start(contest.wide_keys))
    assert batch.error is None
    assert cluster.now_ms - began_ms <= 8 * 60
