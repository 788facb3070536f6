"""A simulated cluster with slow CPUs, its capacity, and its goodput when more calls are offered."""

from random import Random

from shardraft.config import HostConfig, Limits
from shardraft.sim.faults.overload import slow_down_cpus
from shardraft.sim.workloads.flood import KEYS, Flood, flood_key
from tests.sim.cluster import Cluster

TIMEOUT_US = 500_000
PATIENT_US = 30_000_000


def slow_cluster(*, hosts=3, shards=4, step_us=500, read_us=0, seed=1):
    """Return a cluster that has the flood's keys in its stores, where reading each takes ``read_us``."""
    cluster = Cluster(hosts=hosts, shards=shards, seed=seed, config=HostConfig(limits=Limits(flush_age_ms_max=500)))
    cluster.settle()
    puts = [cluster.put(flood_key(number), b"") for number in range(KEYS)]
    cluster.run_until(lambda: all(put.done for put in puts))
    cluster.run(seconds=1)
    slow_down_cpus(cluster.world, step_us)
    for process in cluster.world.voters():
        process.disk.store.read_us = read_us
    return cluster


def make_flood(cluster, call, routers=16, timeout_us=TIMEOUT_US):
    return Flood(cluster.world, Random(len(cluster.world.clients)), routers, [call], timeout_us)


def until(cluster, seconds):
    end_ms = cluster.now_ms + 1000 * seconds
    return lambda: cluster.now_ms < end_ms


def rate_in_time(cluster, flood, settling_seconds, seconds):
    cluster.run(seconds=settling_seconds)
    before = flood.in_time
    cluster.run(seconds=seconds)
    return (flood.in_time - before) / seconds


def capacity(cluster, flood, callers=32, seconds=2):
    """Return the calls per second of patient callers."""
    timeout_us, flood.timeout_us = flood.timeout_us, PATIENT_US
    goes_on = until(cluster, 1 + seconds)
    for _ in range(callers):
        flood.repeat(goes_on)
    rate = rate_in_time(cluster, flood, 1, seconds)
    cluster.run_until(lambda: not flood.running)
    flood.timeout_us = timeout_us
    return rate


def goodput(cluster, flood, per_second, seconds=3):
    """Return the calls per second that succeed in time while ``per_second`` are offered."""
    flood.offer(per_second, until(cluster, 3 + seconds))
    return rate_in_time(cluster, flood, 3, seconds)


def shed_requests(cluster):
    return sum(process.host.pending.overload.shed_total for process in cluster.world.voters())
