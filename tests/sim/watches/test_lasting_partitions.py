"""How soon watches and in-memory replicas find a current replica, under random faults that last."""

from random import Random

import pytest

from shardraft.requests import Consistency
from shardraft.shards.parts import learner_id
from shardraft.sim.network import both_ways
from shardraft_router.core.watches.local_replica import ReplicaOptions
from tests.sim.routing.test_replica_choice import VOTERS, client_in
from tests.sim.watches.test_watch_outages import start_watch, tree

pytestmark = pytest.mark.heavy

FIRST_CUT_SECONDS_MAX = 15
ANY_FAULTS_SECONDS_MAX = 90


class Site:
    """A random tree, and programs with each kind of endpoints, with and without a firewall before the voters."""

    def __init__(self, seed, tiers, parts=0):
        self.random = Random(seed)
        self.cluster = cluster = tree(*tiers, seed=seed, parts=parts, shards=parts or 1)
        self.parts, self.voters, self.learners = parts, sorted(VOTERS), cluster.learners()
        self.first_tier = [node for node in self.learners if cluster.host(node).tier == 1]
        self.cuts, self.down, self.programs = set(), set(), []
        everything = self.voters + self.learners
        for seeds, is_firewalled in (
            (self.voters, False),
            (everything, False),
            (everything, True),
            (self.learners, True),
        ):
            for is_replica in False, True:
                client = client_in(cluster, seeds=seeds)
                cluster.world.cut(both_ways([client.node], VOTERS if is_firewalled else []))
                self.programs.append((client, self._open_replica(client) if is_replica else start_watch(client)))
        cluster.run(seconds=8)

    def _open_replica(self, client):
        options = ReplicaOptions(b"w/", Consistency.STALE, self.random.choice((3_000_000, 60_000_000)))
        replica = client.core.open_replica(options, lambda: None)
        client.pump()
        return replica

    def replace_faults(self, failed_voters):
        """End the former faults, and fail ``failed_voters`` voters and most learners, but not one of the first tier."""
        random, cluster, cuts, down = self.random, self.cluster, set(), set()
        for voter in random.sample(self.voters, failed_voters):
            if random.random() < 0.5:
                down.add(voter)
            else:
                cuts.update(both_ways([voter], VOTERS - {voter}))
        spared = learner_id(random.choice(self.first_tier), self.parts)
        others = [node for node in self.learners if learner_id(node, self.parts) != spared]
        branch = random.sample(others, random.choice((len(others), len(others) // 2)))
        cuts.update(both_ways(branch, [node for node in self.voters + self.learners if node not in branch]))
        for node in branch:
            fault = random.choice(("none", "none", "crash", "silence"))
            if fault == "crash":
                down.add(node)
            elif fault == "silence":
                cuts.update(both_ways([node], [client.node for client, _ in self.programs]))
        cluster.world.uncut(sorted(self.cuts - cuts))
        cluster.world.cut(sorted(cuts - self.cuts))
        cluster.restart(*sorted(self.down - down))
        cluster.crash(*sorted(down - self.down))
        self.cuts, self.down = cuts, down

    def await_current(self, seconds_max):
        """Require that each program proves a state from after now, and that this state has a new write."""
        cluster, began_ms = self.cluster, self.cluster.now_ms
        value = b"%d" % began_ms
        cluster.write(b"w/a", value)
        written = [(client.clock.now_us(), copy) for client, copy in self.programs]
        seconds_left = seconds_max - (cluster.now_ms - began_ms) / 1000
        cluster.run_until(lambda: all(copy.as_of_us > at_us for at_us, copy in written), seconds_max=seconds_left)
        for _, copy in self.programs:
            assert (copy.store.values[b"w/a"] if hasattr(copy, "store") else copy.backlog[-1].value) == value


def seeds(quick, nightly):
    return [*range(quick), *[pytest.param(seed, marks=pytest.mark.nightly) for seed in range(quick, nightly)]]


@pytest.mark.parametrize("seed", seeds(3, 60))
def test_programs_leave_a_branch_that_is_cut_off(seed):
    site = Site(seed, *[((12,), 0), ((3, 9), 0), ((2, 4), 2)][seed % 3])
    site.replace_faults(0)
    site.await_current(FIRST_CUT_SECONDS_MAX)


@pytest.mark.parametrize("seed", seeds(1, 30))
def test_programs_find_a_current_replica_after_any_sequence_of_faults(seed):
    site = Site(seed, *[((2, 3), 0), ((4, 8), 0), ((2, 1), 2)][seed % 3])
    for _ in range(3):
        site.replace_faults(site.random.choice((0, 2, 3)))
        site.cluster.run(seconds=site.random.choice((2, 8, 30, 90)))
        site.replace_faults(site.random.choice((0, 1)))
        site.await_current(ANY_FAULTS_SECONDS_MAX)
