"""The planner's rules, one at a time (docs/operate/shards.md). The simulator tests them in combination."""

from __future__ import annotations

from typing import Any

import attrs
import pytest

from shardraft.config import PlannerConfig
from shardraft.placement.leaders import TRANSFERS_MAX
from shardraft.placement.planner import Action, describe, plan
from shardraft.placement.state import ClusterState, HostState, ShardState, state_of
from shardraft.requests.placement import REJOIN_REPORT_REQUEST
from shardraft.shards.marks import MARKS_MAX, Mark, MarkKind, newest
from shardraft.shards.shard_map import HostAddress, ShardMap
from tests.host.cluster import Cluster

DEAD = {"answers": False, "silent_ms": 600_001}


def cluster(count: int, shards: str, hosts: dict[int, Any] | None = None, **first: Any) -> ClusterState:
    """Build a cluster state with ``count`` hosts.

    ``shards`` has one word per shard, whose digits are the hosts of its voters, leader first. ``hosts`` overrides
    fields of hosts, and ``first`` overrides fields of shard 1.
    """
    usual = {"uptime_ms": 10**6, "disk_bytes": 1000, "free_bytes": 500}
    made = [
        ShardState(shard=number, voters=tuple(sorted(map(int, word))), leader=int(word[0]), size_bytes=30)
        for number, word in enumerate(shards.split(), 1)
    ]
    return ClusterState(
        hosts={host: HostState(host=host, **usual | (hosts or {}).get(host, {})) for host in range(1, count + 1)},
        shards=(attrs.evolve(made[0], **first), *made[1:]),
        config=PlannerConfig(),
    )


def actions(state: ClusterState) -> list[str]:
    return [describe(step).partition(" (")[0] for step in plan(state) if step.action is not Action.WAIT]


MOVE = ["shard 1: move from host 3 to host 4"]
CASES = {
    "a dead host is replaced": (cluster(4, "123", {3: DEAD}), MOVE),
    "not a moment sooner": (cluster(4, "123", {3: DEAD | {"silent_ms": 600_000}}), []),
    "a fenced host is replaced at once": (cluster(4, "123", {3: {"answers": False, "is_lost": True}}), MOVE),
    "unless it is drained": (cluster(4, "123", {3: {"answers": False, "drain": 1}}), MOVE),
    "never while it is away": (cluster(4, "123", {3: DEAD | {"away_ms": 1}}, silent_ms={3: 10**7}), []),
    "nor by a host without room": (cluster(4, "123", {3: DEAD, 4: {"free_bytes": 229}}), []),
    "nor by one that has just started": (cluster(4, "123", {3: DEAD, 4: {"uptime_ms": 9_999}}), []),
    "a stopped replica is replaced": (cluster(4, "123", stopped=(3,)), MOVE),
    "an unheard one too": (cluster(4, "123", silent_ms={3: 600_001}), MOVE),
    "in place at last": (cluster(3, "123", stopped=(3,), silent_ms={3: 600_001}), ["shard 1: remove host 3"]),
    "a drain waits for a silent voter": (cluster(4, "123", {3: {"drain": 1}}, silent_ms={2: 60_001}), []),
    "the older drain goes first": (cluster(4, "123", {2: {"drain": 2}, 3: {"drain": 1}}), MOVE),
    "one voter does not become two": (cluster(2, "1"), []),
    "but three": (cluster(3, "1"), ["shard 1: add hosts 2 3"]),
    "five stay five beside a dead one": (cluster(5, "12345", {5: DEAD}), []),
    "of five the silent one goes with the drained": (
        cluster(5, "12345", {2: {"answers": False}, 5: {"drain": 1}}),
        ["shard 1: remove hosts 2 5"],
    ),
    "a full host gives what is needed": (cluster(5, "123 435", {3: {"free_bytes": 80}}), MOVE),
    "leaders are passed along a chain": (
        cluster(5, "123 123 245 345 514"),
        ["shard 2: let host 2 lead", "shard 3: let host 4 lead"],
    ),
    "a leader on its way counts as there": (cluster(3, "123 123", heir=2), []),
    "a target that hangs gets nothing more": (
        cluster(4, "123 213 312 123", staging={4: (0, 0)}, stalled=(4,)),
        ["shard 1: give up the move to host 4"],
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_rule(name: str) -> None:
    state, expected = CASES[name]
    assert actions(state) == expected


def test_a_rejoining_host_is_not_asked_to_lead_shards_that_it_has_lost() -> None:
    hosts = Cluster(3, shards=6)
    hosts.run(3)
    emptied = hosts.processes[3]
    for shard, voter in emptied.host.voters.items():
        emptied.store.remove_replica(shard, voter.raft.replica)
        emptied.store.remove_log(shard)
    emptied.start(hosts.now_us)
    hosts.run(15)
    for process in hosts.processes.values():
        hosts.send_request(process, REJOIN_REPORT_REQUEST)
    hosts.run(0)
    steps = plan(state_of([process.replies[-1] for process in hosts.processes.values()]))
    assert [step for step in steps if step.action is Action.LEAD and step.add == (3,)] == []


def test_a_plan_limits_replica_moves_and_leadership_transfers() -> None:
    assert len(actions(cluster(4, "123 " * 30))) == PlannerConfig().moves_max
    assert len(actions(cluster(3, "123 " * 30))) == TRANSFERS_MAX


def test_after_an_operators_change_only_repairs_are_planned() -> None:
    assert actions(attrs.evolve(cluster(4, "123 " * 4, stopped=(3,)), manual_ms=1)) == MOVE


@pytest.mark.parametrize("shards", [1, 2, 3, 4, 8, 32])
def test_a_new_cluster_of_five_hosts_is_balanced(shards: int) -> None:
    addresses = tuple(HostAddress(host, f"h{host}:1") for host in range(1, 6))
    first = ShardMap.bootstrap(bytes(16), addresses, shards, voters_max=3).shards
    assert plan(cluster(5, " ".join("".join(str(one.host) for one in of.membership.members) for of in first))) == []


def test_the_newest_mark_wins_and_the_oldest_marks_are_dropped() -> None:
    marks = [Mark(MarkKind.AWAY, 1, 2, 50), Mark(MarkKind.AWAY, 1, 2, 70), Mark(MarkKind.AWAY, 1, 1, 0)]
    assert newest(marks) == newest(reversed(marks)) == (marks[0],)
    many = tuple(Mark(MarkKind.DRAIN, host, host, 1) for host in range(MARKS_MAX + 1))
    assert newest(many) == many[1:]
