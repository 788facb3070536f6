"""Transactions continue in partitions that leave each shard a majority, and its leader a path to the other leaders."""

from __future__ import annotations

from itertools import combinations, count

import pytest

from shardraft.host.transactions import routes
from shardraft.host.transactions.messages import RouteSignal
from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.sim.faults.links import HALF_OPEN
from shardraft.sim.faults.transactions import carries
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import Simulation
from tests.sim.cluster import Cluster


def both(*pairs):
    return [*pairs, *[(other, one) for one, other in pairs]]


def all_but(hosts, *kept):
    return both(*[pair for pair in combinations(range(1, hosts + 1), 2) if pair not in kept])


class Scene:
    """A cluster in which shard ``n`` has its voters on ``voters[n - 1]``, and the first of them leads."""

    def __init__(self, hosts, voters):
        cluster = self.cluster = Cluster(spares=hosts - 3, shards=len(voters))
        self.world = cluster.world
        cluster.settle()
        for shard, wanted in enumerate(voters, 1):
            for host in sorted(set(wanted) - {1, 2, 3}):
                cluster.change_members(add=host, shard=shard)
            cluster.answer(cluster.transfer(wanted[0], shard))
            for host in sorted({1, 2, 3} - set(wanted)):
                cluster.change_members(remove=host, shard=shard)
        self.leaders = [wanted[0] for wanted in voters]
        self.keys = [self.key_in(shard) for shard in range(1, len(voters) + 1)]
        self.sent = []
        self.world.step_filters.append(lambda message, send: self.sent.append(message) is None)

    def key_in(self, shard):
        keys = (b"key-%d" % number for number in count())
        return next(key for key in keys if self.world.shard_map.locate(key)[0].shard == shard)

    def commit(self, seconds_max):
        """Commit a batch across all shards, and check that no leader had to change for it."""
        client = self.cluster.client()
        writes = [(PUT, key, b"value", ANY_REVISION) for key in self.keys]
        call = client.core.write_atomic(writes, client.clock.now_us() + 60_000_000)
        call.waiter = None
        client.pump()
        self.cluster.run_until(lambda: call.done, seconds_max=seconds_max)
        assert call.error is None
        assert [self.cluster.leader(shard + 1) for shard in range(len(self.keys))] == self.leaders

    def signals(self):
        return [message for message in self.sent if carries(message, RouteSignal)]


TRIANGLE = 3, [(1, 2, 3), (2, 1, 3)]
CHAIN = [(host, host + 1) for host in range(1, 6)]
PARTITIONS = {
    "one link": (*TRIANGLE, both((1, 2))),
    "requests only": (*TRIANGLE, [(1, 2)]),
    "replies only": (*TRIANGLE, [(2, 1)]),
    "bridge": (5, [(1, 2, 3), (5, 4, 3)], all_but(5, (1, 2), (1, 3), (2, 3), (3, 4), (3, 5), (4, 5))),
    "ring": (5, [(1, 2, 5), (3, 2, 4), (4, 3, 5)], all_but(5, *CHAIN, (1, 5))),
    "chain": (6, [(1, 2, 3), (6, 5, 4)], all_but(6, *CHAIN)),
    "many shards": (3, [(1, 2, 3), *[(2, 1, 3)] * 23], both((1, 2))),
}


@pytest.mark.parametrize("name", PARTITIONS)
@pytest.mark.parametrize("stays_open", [True, False], ids=["half-open", "cut"])
@pytest.mark.sweep
def test_transactions_resume_within_five_seconds(name, stays_open):
    hosts, voters, directions = PARTITIONS[name]
    scene = Scene(hosts, voters)
    scene.commit(2)
    if stays_open:
        scene.world.peers.leave_half_open(directions)
    else:
        scene.world.cut(directions)
        scene.cluster.run(seconds=2)
    scene.commit(5 if stays_open else 3)
    scene.commit(0.3)
    scene.cluster.run_until(lambda: not scene.world.unfinished_transactions())


@pytest.mark.heavy
def test_a_detour_lasts_as_long_as_the_partition():
    scene = Scene(*TRIANGLE)
    scene.commit(1)
    assert not scene.signals()
    scene.world.peers.leave_half_open(both((1, 2)))
    scene.commit(5)
    seconds = routes.DETOUR_US_MAX // 1_000_000
    for _ in range(seconds + 2):
        scene.cluster.run(seconds=1)
        scene.commit(0.09)  # Less than the delay of a retry.
    scene.world.peers.reopen(both((1, 2)))
    for _ in range(seconds // 2 + 1):
        scene.cluster.run(seconds=1)
        scene.commit(0.09)
    scene.cluster.run(seconds=0.2)
    scene.sent.clear()
    scene.commit(0.09)
    assert {message.hops for message in scene.sent} == {0}


def test_searches_for_an_unreachable_leader_are_limited():
    scene = Scene(*TRIANGLE)
    scene.commit(1)
    scene.world.step_filters.append(lambda message, send: message.payload != routes.ANSWER and message.shard != 1)
    client = scene.cluster.client()
    for key in scene.keys * 10:
        writes = [(PUT, each, key, ANY_REVISION) for each in scene.keys]
        client.core.write_atomic(writes, client.clock.now_us() + 4_000_000).waiter = None
    client.pump()
    scene.cluster.run(seconds=4)
    queries = [each for each in scene.sent if (each.payload, each.shard, each.from_host) == (routes.QUERY, 2, 1)]
    assert 0 < len(queries) <= 2 * 4_000_000 // routes.SEARCH_US_MIN


@pytest.mark.heavy
def test_worlds_check_the_progress_of_transactions_under_half_open_links():
    options = SimulationOptions(seed=1, hosts=3, shards=3, seconds=2.5, transactions=True, kinds=(HALF_OPEN,))
    simulation = Simulation(options)
    assert HALF_OPEN in simulation.run().faults_by_kind
    assert simulation.world.effect_counts["transaction over a half-open link"] > 0
