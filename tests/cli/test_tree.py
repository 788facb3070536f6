"""How ``shardraft tree`` draws the status replies of hosts and learners."""

from __future__ import annotations

import attrs

from shardraft.admin.view import view_of
from shardraft.cli.tree import draw
from shardraft.requests import ChildStatus, ShardStatus
from tests.admin.test_view import process, shard

HOSTS = [process(1, shard(1, "leader"), shard(2, "leader")), process(2, shard(3, "leader"))]


def fed(number: int, parent: int, age_us: int | None, following: str = "streaming", applied: int = 10) -> ShardStatus:
    return attrs.evolve(shard(number, "learner", applied=applied), parent=parent, age_us=age_us, following=following)


def test_a_learner_is_drawn_below_each_parent_and_its_children_below_the_first() -> None:
    upper = process(101, fed(1, 1, 900), fed(2, 1, 1_500, applied=7), fed(3, 2, 2_500_000), tier=1, parent=1)
    lower = process(201, fed(1, 101, 10), fed(2, 0, 20_000, "unknown"), fed(3, 101, None, "copying"), tier=2)
    assert draw(view_of([*HOSTS, upper, lower])) == [
        "host 1 (leads 1-2)",
        "└─ 101       shards 1-2  lag 3  age 1.5 ms",
        "   └─ 201    shards 1,3  lag 0  age ?        copying",
        "host 2 (leads 3)",
        "└─ 101       shards 3    lag 0  age 2.5 s",
        "no parent",
        "└─ 201       shards 2    lag 0  age 20.0 ms  searching",
    ]


def test_an_unreachable_learner_and_its_child_are_drawn_without_an_age() -> None:
    host = attrs.evolve(HOSTS[1], children=(ChildStatus(101, "a:1", 1, 1_200, True),))
    assert draw(view_of([host, process(201, fed(3, 101, None), tier=2, parent=101)]))[1:] == [
        "└─ 101     a:1  shards ?  lag 1,200  age ?  unreachable",
        "   └─ 201       shards 3  lag 0      age ?",
    ]
