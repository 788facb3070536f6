"""The protocol of cuts has no fault in the model, and each weakening of it has one."""

from collections import Counter

import pytest

from tests.models.cuts.oracle import Fault
from tests.models.cuts.programs import run_mirror, run_readers
from tests.models.cuts.weakenings import Weakening

QUICK_SEEDS = range(10)
NIGHTLY_SEEDS = range(10, 510)

CASES = {
    run_readers: {"reads", "long scans"},
    run_mirror: {
        "groups",
        "parts of level 7",
        "polls at the limit",
        "tokens behind a split",
        "tokens inside a group",
        "tokens with delivered parts",
    },
}

# A change to the model's random draws changes every run. Then try seeds from 0 until each weakening fails again.
FAULTS = [
    (run_readers, Weakening.LOCK_POINT_OMITS_READ_SHARDS, 1, "lacks a cause"),
    (run_readers, Weakening.EACH_PART_USES_ITS_HOSTS_LEVEL, 8, "torn"),
    (run_readers, Weakening.READ_IGNORES_HOLDS, 0, "torn"),
    (run_readers, Weakening.READ_IGNORES_LOCK_POINTS, 0, "torn"),
    (run_readers, Weakening.READ_IS_NOT_LOWERED, 0, "too old"),
    (run_readers, Weakening.READ_HIDES_PARTS_ABOVE_INDEX, 0, "torn"),
    (run_readers, Weakening.READ_IGNORES_UNSEEN_SPLITS, 42, "torn"),
    (run_readers, Weakening.TWO_ROUNDS_AT_MOST, 2, "torn"),
    (run_readers, Weakening.FORGOTTEN_PARTS_ARE_TRUSTED, 0, "torn"),
    (run_readers, Weakening.NEEDS_ARE_NOT_COMPARED_WITH_HOLDS, 0, "lacks a cause"),
    (run_readers, Weakening.LINEARIZABLE_READ_DOES_NOT_WAIT, 5, "too old"),
    (run_readers, Weakening.CUT_FALLS_BELOW_CAUSAL_TOKEN, 0, "too old"),
    (run_readers, Weakening.LATER_PAGE_IGNORES_HOLDS, 0, "torn"),
    (run_readers, Weakening.SPLIT_IS_NO_PART, 7, "torn"),
    (run_readers, Weakening.BATCHES_ARE_NOT_UNDONE, 0, "lacks a cause"),
    (run_mirror, Weakening.STREAM_IGNORES_HOLDS, 0, "torn"),
    (run_mirror, Weakening.STREAM_IGNORES_BLOCKERS, 0, "skips a change"),
    (run_mirror, Weakening.POLL_AWAITS_NOTHING, 0, "stuck"),
    (run_mirror, Weakening.PAGE_HAS_ONLY_PRESENT_HOLDS, 0, "torn"),
    (run_mirror, Weakening.WATCH_STARTS_AT_PRESENT_REVISIONS, 0, "torn"),
    (run_mirror, Weakening.LISTING_IS_NOT_EXACT, 33, "repeats a change"),
    (run_mirror, Weakening.START_OMITS_PARTS_ABOVE_INDEX, 27, "repeats a change"),
    (run_mirror, Weakening.TOKEN_OMITS_DELIVERED_PARTS, 2, "repeats a change"),
    (run_mirror, Weakening.TOKEN_PASSES_HELD_CHANGES, 2, "stuck"),
    (run_mirror, Weakening.TOKEN_OMITS_REST_OF_GROUP, 0, "torn"),
    (run_mirror, Weakening.DELIVERED_PARTS_HAVE_NO_RANGE, 5, "skips a change"),
    (run_mirror, Weakening.CHILD_IGNORES_ANCESTORS, 0, "torn"),
    (run_mirror, Weakening.CHILD_HAS_OWN_NAME_BEFORE_ITS_FIRST_PAGE, 0, "torn"),
    (run_mirror, Weakening.DIVIDED_BATCH_IS_NO_PART, 0, "torn"),
    (run_mirror, Weakening.STREAM_IGNORES_UNSEEN_SPLITS, 2, "torn"),
    (run_mirror, Weakening.NO_LIMIT, 0, "holds too much"),
    (run_mirror, Weakening.LIMIT_STOPS_ALL_PAGES, 0, "stuck"),
    (run_mirror, Weakening.LIMIT_FETCHES_NO_PARTS, 0, "stuck"),
]


@pytest.mark.parametrize("run", CASES)
@pytest.mark.parametrize(
    "seeds", [pytest.param(QUICK_SEEDS, id="quick"), pytest.param(NIGHTLY_SEEDS, id="many", marks=pytest.mark.nightly)]
)
def test_the_protocol_has_no_fault_and_the_runs_reach_every_case(run, seeds):
    counts = Counter()
    for seed in seeds:
        try:
            counts += run(seed)
        except Fault as fault:
            pytest.fail(f"seed {seed}: {fault}")
    assert set(counts) == CASES[run]


@pytest.mark.parametrize(("run", "weakening", "seed", "fault"), FAULTS, ids=[row[1].name.lower() for row in FAULTS])
def test_a_weakening_causes_a_fault(run, weakening, seed, fault):
    with pytest.raises(Fault, match=fault):
        run(seed, weakening)


def test_every_weakening_has_a_recorded_seed():
    assert [weakening for _, weakening, _, _ in FAULTS] == list(Weakening)
