"""The planner gives a throttled host no leaderships, unless a drain or maintenance has no other target."""

import pytest

from tests.placement.test_planner import actions, cluster

THROTTLED = {"is_throttled": True}
CASES = {
    "balance": (cluster(3, "123 123 213 213", {3: THROTTLED}), []),
    "balance among the others": (cluster(3, "123 123", {2: THROTTLED}), ["shard 2: let host 3 lead"]),
    "priority": (cluster(3, "123 213", {3: THROTTLED | {"leader_priority": 9}}), []),
    "all are throttled": (cluster(3, "123 123 123", dict.fromkeys((1, 2, 3), THROTTLED)), []),
    "maintenance": (cluster(3, "123", {1: {"away_ms": 1}, 2: THROTTLED}), ["shard 1: let host 3 lead"]),
    "maintenance without a choice": (
        cluster(3, "123", {1: {"away_ms": 1}, 2: THROTTLED, 3: THROTTLED}),
        ["shard 1: let host 2 lead"],
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_rule(name):
    state, expected = CASES[name]
    assert actions(state) == expected
