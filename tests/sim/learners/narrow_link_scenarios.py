"""Learners that copy over narrow links under small log limits, and must become current while writes continue."""

import re
from collections import Counter
from functools import partial
from random import Random

from shardraft.config import HostConfig, Limits
from shardraft.sim.faults.parents import read_at
from shardraft.sim.network import LinkQuality, both_ways
from tests.sim.cluster import Cluster

VOTERS = [1, 2, 3]
KEYS, VALUE_BYTES, WRITES_PER_SECOND = 80, 4_000, 5
LIMITS = Limits(
    log_bytes_max=32_000,
    log_hold_ms_max=5_000,
    flush_age_ms_max=200,
    snapshot_keep_ms=200,
    feed_bytes_in_flight_max=16_000,
    feed_message_bytes_max=5_000,
)


class Copying(Cluster):
    """A cluster under steady writes, whose data is ten times a log's limit. The learners are down until ``join``."""

    def __init__(self, seed=1, learners=(1,), shards=1, hosts=3, keys=KEYS, **limits):
        self.installs = Counter()
        config = HostConfig(limits=LIMITS.replace(**limits))
        super().__init__(seed=seed, hosts=hosts, learners=learners, shards=shards, config=config, listener=self._count)
        self.crash(*self.learners())
        self.random = Random(seed)
        self.keys = [b"%d" % number for number in range(keys)]
        self.wait(*[self.put(key, bytes(VALUE_BYTES)) for key in self.keys])
        self._keep_writing()
        self.run(seconds=1)

    def _keep_writing(self):
        if self.keys:
            self.put(self.random.choice(self.keys), bytes(VALUE_BYTES))
        self.world.agenda.after(1_000_000 // WRITES_PER_SECOND, self._keep_writing)

    def join(self, learner, room=None):
        """Start ``learner`` behind links that carry ``room`` times the written bytes. By default the seed chooses."""
        self.limit_links(learner, room or self.random.uniform(1.7, 2.5))
        self.restart(learner)

    def limit_links(self, learner, room):
        rate = int(room * WRITES_PER_SECOND * VALUE_BYTES)
        for other in self.world.processes:
            self.world.network.special[other, learner] = LinkQuality(delay_us=20_000, bytes_per_second=rate)

    def _count(self, line):
        if found := re.match(r" *\S+ (\d+) shard (\d+) SnapshotInstalled", line):
            self.installs[int(found[1]), int(found[2])] += 1

    def await_snapshot(self, learner):
        self.run_until(lambda: self.installs[learner, 1], seconds_max=60)

    def is_current(self, learner):
        replicas = self.host(learner).replicas
        return all(
            shard in replicas
            and self.installs[learner, shard]
            and voter.commit_index - replicas[shard].last_applied <= 1
            for shard, voter in self.host(1).voters.items()
        )

    def require_current(self, *learners):
        """Fail unless ``learners`` become current with one snapshot per shard. Reads make them request proofs."""
        for _ in range(400):
            self.run(seconds=0.25)
            for (learner, shard), count in self.installs.items():
                if count > 1 and learner in learners:
                    raise self.world.failure(f"learner {learner} needed a second snapshot of shard {shard}")
            if all(map(self.is_current, learners)):
                return
            for learner in learners:
                read_at(self.process(learner), 200_000)
        raise self.world.failure(f"learners {learners} never become current")


def learners_join(seed, *, tiers, shards=1, together=False):
    cluster = Copying(seed, tiers, shards)
    first = cluster.learners()[0]
    for learner in cluster.learners():
        if learner < first + tiers[0]:  # With the same parent, the later learner is referred to the earlier one.
            cluster.process(learner).parents = cluster.process(first).parents
        cluster.join(learner)
        if not together:
            cluster.require_current(learner)
    cluster.require_current(*cluster.learners())


def a_narrow_link_breaks_after_the_snapshot(seed):
    """The other voters, which retain nothing for the learner, are reachable again before the sender."""
    cluster = Copying(seed)
    cluster.join(101)
    cluster.await_snapshot(101)
    cluster.run(seconds=cluster.random.uniform(0.3, 1.5))
    sender = cluster.host(101).tree.parent
    cluster.world.cut(both_ways([101], VOTERS))
    for hosts in ([host for host in VOTERS if host != sender], [sender]):
        cluster.run(seconds=1)
        cluster.world.uncut(both_ways([101], hosts))
    cluster.require_current(101)


SCENARIOS = {
    "a_learner_joins_over_a_narrow_link": partial(learners_join, tiers=(1,)),
    "shards_share_a_narrow_link": partial(learners_join, tiers=(1,), shards=3),
    "a_second_tier_joins_over_a_narrow_link": partial(learners_join, tiers=(1, 1)),
    "two_tiers_join_together_over_narrow_links": partial(learners_join, tiers=(1, 1), shards=2, together=True),
    "a_neighbor_sends_over_a_narrow_link": partial(learners_join, tiers=(2,)),
    "neighbors_join_together_over_narrow_links": partial(learners_join, tiers=(2,), together=True),
    "a_narrow_link_breaks_after_the_snapshot": a_narrow_link_breaks_after_the_snapshot,
}
