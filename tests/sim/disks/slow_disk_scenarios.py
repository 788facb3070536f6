"""Clusters with default settings whose disks are slow or hang (docs/protocol/raft.md, "Slow disks")."""

from functools import partial

from shardraft.kv.commands import ANY_REVISION, PUT, PUT_EXPIRING, with_ttl
from shardraft.requests import Consistency
from shardraft.sim.scenarios.slowness import FAILOVER_SYNCS_MAX
from shardraft.sim.workloads.transactions import simulated_work
from shardraft.types import NEVER_US
from shardraft_router.core import RouterLimits
from shardraft_router.core.locks.renewals import KeyRenewal
from tests.sim.cluster import Cluster

DEFAULT_TIMEOUT_US = 10_000_000
DEFAULT_TTL_MS = 10_000


class SlowCluster(Cluster):
    """A settled cluster whose leaders are the preferred ones. Its callers must never fail."""

    def __init__(self, seed=1, hosts=3, shards=3, **options):
        super().__init__(seed=seed, hosts=hosts, shards=shards, **options)
        self.shards = [each.shard for each in self.world.shard_map.shards]
        self.callers = []
        self.settle()
        self.run(seconds=7)

    def require(self, condition, reason):
        if not condition:
            raise self.world.failure(reason)

    def set_syncs(self, seconds, *hosts):
        for host in hosts or [process.node for process in self.world.voters()]:
            self.process(host).disk.sync_us = round(seconds * 1e6)

    def key_in(self, shard):
        return self.world.probe_key(shard)

    def terms(self):
        return [self.leader(shard) and self.term(self.leader(shard), shard) for shard in self.shards]

    def new_client(self):
        self.callers.append(self.world.add_client(RouterLimits()))
        return self.callers[-1]

    def keep_calling(self, shard, tasks=1, timeout_us=DEFAULT_TIMEOUT_US):
        """Start a client whose tasks put and get a key of ``shard``, one call after another."""
        client, key = self.new_client(), self.key_in(shard)

        def calls():
            while True:
                yield simulated_work(client, self.world.random.randrange(1, 600_000))
                yield (put := client.core.write(PUT, key, b"", ANY_REVISION, client.clock.now_us() + timeout_us))
                yield (get := client.core.read(key, Consistency.LINEARIZABLE, client.clock.now_us() + timeout_us))
                self.require(not (put.error or get.error), f"a call failed on slow disks: {put.error or get.error}")

        for _ in range(tasks):
            client.core.tasks.spawn(calls())
        client.pump()

    def hold_lock(self, name):
        client = self.new_client()
        claim = client.core.locks.claim(name, b"", DEFAULT_TTL_MS, DEFAULT_TIMEOUT_US, NEVER_US, lambda: None)
        client.pump()
        self.run_until(lambda: claim.is_acquired)
        return claim

    def put_expiring(self, client, key, ttl_ms):
        call = client.core.write(PUT_EXPIRING, key, with_ttl(ttl_ms), ANY_REVISION, client.clock.now_us() + 10**7)
        client.pump()
        self.wait(call)
        return call

    def register(self, key):
        """Register ``key``, and return the list of its renewal's problems."""
        client, problems = self.new_client(), []
        sent_us, put = client.clock.now_us(), self.put_expiring(client, key, DEFAULT_TTL_MS)
        KeyRenewal(client.core.locks, key, b"", DEFAULT_TTL_MS, put, sent_us, problems.append)
        client.pump()
        return problems


def all_disks_are_slow(seed, seconds=2.0, hosts=3, tasks=8):
    """The last shard is idle, unless it has the lock or the registration."""
    cluster = SlowCluster(seed, hosts=hosts, shards=4)
    claim, problems = cluster.hold_lock(b"job"), cluster.register(b"service")
    for shard in cluster.shards[:2]:
        cluster.keep_calling(shard, tasks)
    terms = cluster.terms()
    for sync_seconds, duration in ((0, 1), (seconds, 18), (0, 2)):
        cluster.set_syncs(sync_seconds)
        for _ in range(10 * duration):
            cluster.run(seconds=0.1)
            cluster.require(cluster.terms() == terms, "a leader stepped down although no disk is faster")
            cluster.require(not any(each.hosts_dropped for each in cluster.callers), "a router left a live host")
    cluster.require(not claim.is_ended and not problems, "a lease was lost on slow disks")


def leader_crashes(seed, seconds=2.0, hosts=3):
    cluster = SlowCluster(seed, hosts=hosts)
    cluster.set_syncs(seconds)
    for shard in cluster.shards:
        cluster.keep_calling(shard, tasks=4, timeout_us=60_000_000)
    cluster.run(seconds=5 + seed % 7 / 3)
    cluster.crash(cluster.leader(1))
    put = cluster.put(cluster.key_in(1), b"", timeout_seconds=FAILOVER_SYNCS_MAX * seconds)
    cluster.wait(put)
    cluster.require(put.error is None, f"writes did not resume within {FAILOVER_SYNCS_MAX} syncs")


def majority_hangs(seed, hung=(2, 3), crashed=()):
    """Host 1 leads. A key with 5 s to live must outlast a hang of 9 s, and expire later."""
    cluster = SlowCluster(seed, shards=1)
    cluster.put_expiring(cluster.client(), b"brief", 5_000)
    for host in hung:
        cluster.process(host).disk.hang(log=True, state=True)
    cluster.put(b"other", b"")
    cluster.run(seconds=9)
    cluster.crash(*crashed)
    for host in hung:
        cluster.process(host).disk.release()
    cluster.run(seconds=1.5)
    cluster.require(cluster.read(b"brief") is not None, "a TTL ran while the disks of a majority hung")
    cluster.run(seconds=5)
    cluster.require(cluster.read(b"brief") is None, "a TTL did not resume")


SCENARIOS = {
    "all_disks_are_slow": all_disks_are_slow,
    "leader_crashes_on_slow_disks": leader_crashes,
    "majority_hangs": majority_hangs,
    "leader_crashes_while_a_majority_hangs": partial(majority_hangs, crashed=(1,)),
}
"""``tests/planted`` removes the rules that these depend on."""
