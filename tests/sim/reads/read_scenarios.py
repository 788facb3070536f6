"""Scenarios for lists that one voter answers, and for leases of quiescent groups. Each takes a seed."""

from random import Random

from shardraft.config import HostConfig, RaftConfig
from shardraft.host.events import PeerDisconnected
from shardraft.requests import Consistency
from shardraft.shards.keyspace import prefix_range
from shardraft.sim.checks.scans import ScanCheck
from shardraft.sim.network import LinkQuality, both_ways
from shardraft_router.core import RouterLimits
from shardraft_router.core.scans.first_pages import VoterAttempt
from shardraft_router.core.scans.ordered_pages import ScanOptions, SharedRequest
from shardraft_router.core.scans.plans import plan_scan
from tests.sim.cluster import Cluster

LISTED = prefix_range(b"key/")
KEYS = [b"key/%d" % number for number in range(12)]


def cluster_with_keys(*, shards=3, **options):
    cluster = Cluster(shards=shards, **options)
    cluster.settle()
    cluster.wait(*[cluster.put(key, b"") for key in KEYS])
    cluster.run(seconds=1)
    return cluster


class Lister:
    """A router that has made its first list, and checks each list against the committed history."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.client = cluster.world.add_client(RouterLimits(), lambda call: None)
        self.core = self.client.core
        known = self.core.await_map(self.client.clock.now_us() + 10**7)
        self.client.pump()
        cluster.wait(known)
        self.list()

    def plan(self, consistency=Consistency.LINEARIZABLE, allows_one_voter=True, limit=None, keys=LISTED):
        options = ScanOptions(consistency, limit, allows_one_voter=allows_one_voter)
        return plan_scan(self.core, self.core.shard_map, keys, options)

    def step(self, cursor, timeout_ms=10_000):
        page = cursor.step(self.client.clock.now_us() + 1000 * timeout_ms)
        self.client.pump()
        return page

    def requests(self):
        """Return the link and the id of each unanswered request for a page."""
        return [
            (link, request_id)
            for link in self.core._links.by_endpoint.values()
            for request_id, attempt in link.pending.items()
            if isinstance(attempt, (VoterAttempt, SharedRequest))
        ]

    def read(self, cursor, timeout_ms=10_000, limit=None):
        """Read and check all rows. Returns the hosts that were asked."""
        check, rows, hosts = ScanCheck(self.cluster.world, LISTED, None), [], set()
        while not cursor.finished:
            page = self.step(cursor, timeout_ms)
            while page is not None and not page.done:
                hosts.update(link.host for link, _ in self.requests())
                self.cluster.run(seconds=0.0002)
            rows += cursor.take_rows() if page is None else []
        check.check_rows(rows, limit, False, False)
        return hosts

    def list(self, timeout_ms=10_000, limit=None, **options):
        return self.read(self.plan(limit=limit, **options), timeout_ms, limit)

    def voter(self):
        (host,) = self.list()
        return host


def lists_at_a_lagging_voter(seed):
    cluster = cluster_with_keys(seed=seed)
    lister = Lister(cluster)
    voter = lister.voter()
    shard = next(shard for shard in (1, 2, 3) if cluster.leader(shard) != voter)
    cluster.world.network.special[cluster.leader(shard), voter] = LinkQuality(delay_us=15_000)
    cluster.write(next(key for key in KEYS if cluster.world.shard_map.locate(key)[0].shard == shard), b"new")
    assert lister.voter() == voter


def lists_during_a_split(seed):
    cluster, random = cluster_with_keys(seed=seed, splits=True), Random(seed)
    listers, world = [Lister(cluster) for _ in range(3)], cluster.world

    def write_and_list():
        cluster.put(random.choice(KEYS), b"%d" % world.agenda.now_us)
        cluster.run(seconds=0.03 * random.random())
        random.choice(listers).list()
        return all(len(lister.core.shard_map.shards) > 3 for lister in listers)

    unaware = Lister(cluster)
    world.splitter.split(1, (world.shard_map.slots // 6).to_bytes(2, "big"))
    cluster.run_until(write_and_list, seconds_max=20)
    assert sum(lister.core.first_pages.answered_count for lister in listers) > 0
    cluster.wait(*[cluster.put(key, b"after the split") for key in KEYS])
    unaware.list()
    cluster.run(seconds=1.1)
    assert len(unaware.list()) == 1


def read_at_a_deposed_quiescent_leader(seed):
    """The leader notices nothing while its successor commits a write. Only the lapse of its lease protects a read."""
    cluster = Cluster(seed=seed, config=HostConfig(raft=RaftConfig(lease_ms=400)))
    cluster.write(b"key", b"old")
    cluster.run(seconds=1)
    leader = cluster.elect()
    cluster.wait(cluster.get(b"key", via=leader))
    cluster.run(seconds=1)
    world, followers = cluster.world, cluster.followers()
    world.network.cut.update(both_ways([leader], followers))
    for follower in followers:
        world.processes[follower].take(PeerDisconnected, leader)
    route = cluster.client().core.write_lane(world.shard_map.routing_key(b"key")).route
    route.leader = cluster.elect_other_than(leader)  # A write to the old leader would wake its group.
    cluster.write(b"key", b"new")
    assert cluster.host(leader).voters[1].raft.leading.quiescence.is_quiescent
    read = cluster.get(b"key", via=leader, timeout_seconds=1)
    cluster.wait(read)
    if read.error is None:
        raise cluster.world.failure(f"linearizable read: a deposed leader returned {read.values[0]!r}")


SCENARIOS = {
    each.__name__: each for each in (lists_at_a_lagging_voter, lists_during_a_split, read_at_a_deposed_quiescent_leader)
}
