"""Synthetic status replies and host reports, for clusters that are too large to start in a test.

The real cluster view, health verdict and planner process them.
"""

import math
import random
from collections import Counter

import anyio.lowlevel

from shardraft.admin.view import Unreachable, view_of
from shardraft.config import PlannerConfig
from shardraft.requests.admin import DiskStatus, FollowerStatus, Readiness, RecentEvent, ShardStatus, StatusReply
from shardraft.requests.placement import HostReport, LastContact, ReplicaReport
from shardraft.shards.keyspace import Partitioning, split_evenly
from shardraft.shards.labels import HostLabel
from shardraft.shards.shard_map import HostAddress, Shard, ShardMap
from shardraft.types import Membership

INDEX = 100_000
WRITE_LATENCY = {"le_1000": 0, "le_2000": 100, "le_4000": 200, "count": 200}
"""The growth per second of each process's histogram."""


class ReportedCluster:
    """A fake router with an ``admin``. Tests advance ``seconds``, and add host ids to ``down`` and ``lagging``."""

    def __init__(self, hosts=3, shards=4, learners=0, machines=0):
        self.machines = machines
        self.admin = self
        self.hosts, self.shards, self.learners = hosts, shards, learners
        self.seconds = 1000
        self.down, self.lagging = set(), set()
        self.started, self.events = {}, {}
        """By host: the value of ``seconds`` at its start, and its events as (text, value of ``seconds``)."""
        self.survey_error = None
        self.calls = Counter()

    async def view(self, **_):
        self.calls["view"] += 1
        await anyio.lowlevel.checkpoint()
        shard_map = self._map()
        replies = [
            self._reply(host, 0, 0, [self._voter(host, shard) for shard in shards])
            for host, shards in self._running(shard_map)
        ]
        replies += map(self._learner, range(self.learners))
        down = [Unreachable(host, f"host-{host}.test:7400", "connection refused") for host in self.down]
        return view_of(replies, shard_map, down)

    async def survey(self, **_):
        self.calls["survey"] += 1
        if self.survey_error:
            raise self.survey_error
        shard_map, config = self._map(), PlannerConfig()
        heard = tuple(LastContact(host, config.dead_after_ms + 1) for host in self.down)
        common = (2 * 10**12, 10**12, 0, shard_map, config)
        return [
            HostReport(0, host, 10**6, f"rack-{host}", *common, tuple(self._report(host, s) for s in shards), heard, ())
            for host, shards in self._running(shard_map)
        ]

    def _map(self):
        hosts = tuple(HostAddress(host, f"host-{host}.test:7400") for host in range(1, self.hosts + 1))
        shards = tuple(
            Shard(n + 1, keys, Membership.of(dict(enumerate(random.Random(n).sample(range(1, self.hosts + 1), 3), 1))))
            for n, keys in enumerate(split_evenly(self.shards, 1024))
        )
        labels = [HostLabel(n + 1, 1, f"machine-{n % self.machines + 1}") for n in range(self.hosts) if self.machines]
        return ShardMap(bytes(16), 1, Partitioning.HASH, 1024, hosts, shards, labels=tuple(labels))

    def _running(self, shard_map):
        hosts = [each.host for each in shard_map.hosts if each.host not in self.down]
        return [(host, [shard for shard in shard_map.shards if shard.membership.replica_on(host)]) for host in hosts]

    def _leader(self, shard):
        running = [member.host for member in shard.membership.members if member.host not in self.down]
        return running[0] if len(running) >= 2 else 0

    def _voter(self, host, shard):
        leader, membership = self._leader(shard), shard.membership
        followers = [FollowerStatus(each.replica, INDEX, 0, False) for each in membership.members if each.host != host]
        identity = (shard.shard, "leader" if host == leader else "follower", 1, leader, membership.replica_on(host))
        revision = self.seconds * writes_per_second(shard.shard)
        return ShardStatus(*identity, INDEX, INDEX, INDEX, 1, INDEX, 0, revision, 0, membership, 0, tuple(followers))

    def _report(self, host, shard):
        identity = (shard.shard, shard.membership.replica_on(host), 1, host == self._leader(shard))
        return ReplicaReport(*identity, False, shard.membership, 0, INDEX, 0, 10**6 * (400 + shard.shard * 37 % 300))

    def _learner(self, n):
        host, tier, parent = (101 + n, 1, 1 + n % 3) if n < 8 else (201 + n, 2, 101 + n % 8)
        applied, age_us = (INDEX - 48, 95_000_000) if host in self.lagging else (INDEX, 3000 * tier + n * 90)
        fields = ("learner", 1, 0, 0, applied, applied, applied, 1, applied, 0, 0, 0)
        shards = [
            ShardStatus(shard + 1, *fields, age_us=age_us, parent=parent, following="streaming")
            for shard in range(self.shards)
        ]
        return self._reply(host, tier, parent, shards)

    def _reply(self, host, tier, parent, shards):
        rates = {"read_requests_total": 100, "log_sync_us_sum": 60_000, "log_sync_us_count": 50}
        rates |= {"requests_overloaded_total": 0, "requests_timed_out_total": 0}
        rates |= {"process_cpu_us": 250_000, "process_busy_us": 200_000, "process_measured_us": 1_000_000}
        rates |= {f"write_latency_us_{end}": rate for end, rate in WRITE_LATENCY.items()}
        rates |= {f"read_latency_us_{end}": 0 for end in WRITE_LATENCY}
        counters = tuple((name, rate * self.seconds) for name, rate in rates.items())
        counters += (("process_resident_bytes", 64 << 20),)
        uptime_ms = 1000 * (self.seconds - self.started.get(host, 0))
        events = [RecentEvent("start", f"{'learner' if tier else 'host'} {host} started", uptime_ms)]
        events += [RecentEvent("election", text, 1000 * (self.seconds - at)) for text, at in self.events.get(host, ())]
        fields = {
            "events": tuple(events),
            "counters": counters,
            "readiness": Readiness(True),
            "room": DiskStatus(10**12),
        }
        return StatusReply(0, host, "0.11.0", tier, parent, uptime_ms, tuple(shards), (), **fields)


def writes_per_second(shard):
    """Return the shard's synthetic write rate. Most shards are quiet and a few are hot."""
    return 3 + round(400 * abs(math.sin(shard**2)) ** 60)
