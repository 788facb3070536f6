"""The planner spares throttled hosts and slow disks the leadership transfers that can wait."""

import pytest

from tests.placement.test_planner import actions, cluster

THROTTLED = {"is_throttled": True}
SLOW_DISK = {"has_slow_disk": True}
CASES = {
    "from a slow disk": (cluster(3, "123 123", {1: SLOW_DISK, 2: {"leader_priority": 9}}), []),
    "to a slow disk": (cluster(3, "123 123", {2: SLOW_DISK, 3: SLOW_DISK}), []),
    "maintenance on slow disks": (
        cluster(3, "123", {1: SLOW_DISK | {"away_ms": 1}, 2: SLOW_DISK, 3: SLOW_DISK}),
        ["shard 1: let host 2 lead"],
    ),
    "maintenance beside a slow disk": (
        cluster(3, "123", {1: {"away_ms": 1}, 2: SLOW_DISK | {"leader_priority": 9}}),
        ["shard 1: let host 3 lead"],
    ),
    "balance": (cluster(3, "123 123 213 213", {3: THROTTLED}), []),
    "balance among the others": (cluster(3, "123 123", {2: THROTTLED}), ["shard 2: let host 3 lead"]),
    "priority": (cluster(3, "123 213", {3: THROTTLED | {"leader_priority": 9}}), []),
    "all are throttled": (cluster(3, "123 213 312", dict.fromkeys((1, 2, 3), THROTTLED)), []),
    "and the last one to notice leads everything": (
        cluster(3, "312 312 312", dict.fromkeys((1, 2, 3), THROTTLED)),
        ["shard 3: let host 1 lead", "shard 2: let host 2 lead"],
    ),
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


def test_hosts_without_room_for_more_replicas_still_relieve_a_host_in_maintenance():
    nearly_full = {"disk_bytes": 1_000 << 20, "free_bytes": 150 << 20}
    assert actions(cluster(3, "123", {1: {"away_ms": 1}, 2: nearly_full, 3: nearly_full})) == [
        "shard 1: let host 2 lead"
    ]
