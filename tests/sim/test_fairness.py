"""No source of change starves another (docs/protocol/fairness.md)."""

from itertools import product

import pytest

from shardraft.host.transactions.reservations import BLOCKING_US_MAX
from tests.sim.fairness_scenarios import SCENARIOS, SOURCES, Contest

PAIRS = list(product(SOURCES, SOURCES))


@pytest.mark.parametrize("rival", SOURCES)
def test_a_scanning_writer_commits_beside_every_source(rival):
    Contest(0, shards=3, round_trip_ms=20).check("scanning_writer", [rival])


@pytest.mark.sweep
@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(name):
    SCENARIOS[name](0)


@pytest.mark.parametrize("source", ["put", "batch", "expiry", "split"])
def test_overlapping_reservations_delay_a_change_only_until_the_recess(source):
    seconds = Contest(0, shards=1, round_trip_ms=2).check(source, ["reservation"])
    assert 1 < seconds < BLOCKING_US_MAX / 1e6


@pytest.mark.seeds
@pytest.mark.parametrize(("source", "rival"), PAIRS)
def test_every_pair(source, rival):
    Contest(0, shards=8, round_trip_ms=50).check(source, [rival])


@pytest.mark.nightly
@pytest.mark.parametrize(("source", "rival"), PAIRS)
@pytest.mark.parametrize(
    ("shards", "round_trip_ms", "tagged", "in_order"),
    [
        (1, 1, False, False),
        (1, 50, False, False),
        (2, 10, False, False),
        (8, 1, True, False),
        (8, 50, True, False),
        (8, 50, False, True),
        (64, 10, False, False),
        (64, 50, False, False),
    ],
)
def test_every_pair_in_every_cluster(shards, round_trip_ms, tagged, in_order, source, rival):
    Contest(2, shards, round_trip_ms, tagged, in_order).check(source, [rival])
