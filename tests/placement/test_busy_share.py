"""How the busy share is measured, and what the planner does about it (docs/operate/shards.md, "Busy hosts")."""

import attrs
import pytest

from shardraft.cli.plan import describe_busy_hosts
from shardraft.config import PlannerConfig
from shardraft.host.control.busy_time import SAMPLES_PER_WINDOW_MAX, BusyTime, LoopUsage
from shardraft.placement.reshaping import surplus_advice
from tests.placement.test_planner import DEAD, actions, cluster
from tests.placement.test_reshaping import BUSY, SPLIT, loaded, reshaping

EVEN = "123 123 213 213 312 312"


def busy(percents, shards, loads, sustained=True, **first):
    hosts = {
        host: {"busy_percent": percent, "sustained_percent": (percent or 0) * sustained}
        for host, percent in enumerate(percents, 1)
    }
    return reshaping(loaded(cluster(len(percents), shards, hosts, **{"load_boundary": b"m"} | first), *loads))


def test_a_host_that_few_operations_keep_busy_swaps_leaders():
    loads = (20, 20, 900, 900, 900, 900)
    state = busy((60, 10, 20), EVEN, loads)
    assert actions(state) == ["shard 1: let host 2 lead", "shard 3: let host 1 lead"]
    assert actions(attrs.evolve(state, config=PlannerConfig(busy_percent=101))) == []
    for percents in ((59, 10, 10), (100, 95, 95), (100, None, None)):
        assert actions(busy(percents, EVEN, loads)) == []


def test_a_host_that_cannot_be_relieved_does_not_hold_up_another():
    assert "shard 3: let host 3 lead" in actions(busy((100, 80, 1), EVEN, (50, 0, 50, 50, 0, 0)))


def test_operations_are_not_moved_to_a_host_with_a_high_busy_share():
    assert "shard 1: let host 3 lead" in actions(busy((50, 100, 10), EVEN, (BUSY, BUSY, 5, 0, 100, 100)))


def test_sustained_load_splits_a_shard_while_a_host_leads_nothing():
    assert actions(busy((60, 10, 10), "123 213", (50, 50))) == SPLIT


NOT_SPLIT = {
    "reshaping is off": attrs.evolve(busy((90, 10, 10), "123", [50]), is_reshaping=False),
    "the load is not sustained": busy((90, 10, 10), "123", [50], sustained=False),
    "no boundary divides the load": busy((90, 10, 10), "123", [50], load_boundary=b""),
    "each host has a shard": busy((90, 10, 10), "123 213 312", (50, 0, 0)),
    "the other hosts are busy too": busy((90, 70, 70), "123", [50]),
    "the other hosts report no share": busy((90, None, None), "123", [50]),
    "it was just split": busy((90, 10, 10), "123", [50], together_ms=1),
    "a leader can move": busy((90, 10, 10), "123 123", (50, 10)),
}


@pytest.mark.parametrize("name", NOT_SPLIT)
def test_busy_time_causes_no_split_if(name):
    assert SPLIT[0] not in actions(NOT_SPLIT[name])


def test_the_plan_says_when_hosts_outnumber_shards():
    assert surplus_advice(cluster(5, "123 " * 3)).startswith("5 hosts outnumber the 3 shards, so 2 hosts cannot lead")
    assert surplus_advice(cluster(5, "123 " * 3, {4: DEAD, 5: {"drain": 1}})) == ""


FULL, IDLE, STARVED, COPYING = (100, 90, 0), (0, 0, 0), (100, 30, 0), (100, 90, 1)


@pytest.mark.parametrize(
    ("intervals", "expected"),
    [
        ([], (None, 0)),
        ([FULL], (100, 0)),
        ([FULL] * 29, (100, 0)),
        ([FULL] * 30, (100, 90)),
        ([FULL] * 25 + [IDLE] * 5, (50, 45)),
        ([STARVED] * 30, (100, 30)),
        ([COPYING] + [FULL] * 29, (100, 0)),
        ([COPYING] + [FULL] * 30, (100, 90)),
    ],
)
def test_only_three_windows_of_cpu_time_without_snapshots_are_sustained_load(intervals, expected):
    meter, totals = BusyTime(window_us=1000), (0, 0, 0, 0)
    meter.record(LoopUsage(*totals))
    for interval in intervals:
        totals = tuple(map(sum, zip(totals, (100, *interval), strict=True)))
        meter.record(LoopUsage(*totals))
    assert (meter.busy_percent(), meter.sustained_percent()) == expected


def test_a_long_window_is_covered_by_a_limited_number_of_samples():
    meter = BusyTime(window_us=10 * SAMPLES_PER_WINDOW_MAX - 1)
    for now_us in range(100 * SAMPLES_PER_WINDOW_MAX):
        meter.record(LoopUsage(now_us, now_us, now_us, 0))
    assert (meter.sustained_percent(), len(meter._samples)) == (100, 3 * SAMPLES_PER_WINDOW_MAX + 1)


def test_the_plan_names_busy_hosts():
    shares = {1: {"busy_percent": 95}, 2: {"busy_percent": 59}}
    assert describe_busy_hosts(cluster(3, "123", shares)).startswith("the busy share of host 1 is at least 60 %")
    assert describe_busy_hosts(cluster(3, "123")) == ""
