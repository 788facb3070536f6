"""Scans, deletes and mass expiry on a state that is not cached cause no election, and another client keeps its locks.

``make test-cold`` runs this. It needs Linux, root (CAP_SYS_NICE), and a temporary directory on a disk with 8 GB free.
"""

import ctypes
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.process.cluster import process_cluster

STATE_BYTES = int(os.environ.get("STATE_MIB", "1024")) << 20
VALUE = bytes(4000)
"""Each key has a page of its own, so few keys make a large state, and each of them costs a disk read."""
SHARDS, GROUPS, LOCKS = 4, 16, 8
GROUP_KEYS = STATE_BYTES // len(VALUE) // GROUPS
TTL_SECONDS = 30
PROCESS_MADVISE, MADV_PAGEOUT = 440, 21


def evict(pid, path):
    """Remove one file from the page cache. ``posix_fadvise`` skips mapped pages, so the host's are unmapped first."""
    libc, handle = ctypes.CDLL(None, use_errno=True), os.pidfd_open(pid)
    for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
        if line.endswith(str(path)):
            start, end = (int(each, 16) for each in line.split()[0].split("-"))
            for address in range(start, min(end, start + path.stat().st_size), 1 << 24):
                span = (ctypes.c_size_t * 2)(address, min(1 << 24, end - address))
                if libc.syscall(PROCESS_MADVISE, handle, span, ctypes.c_size_t(1), MADV_PAGEOUT, 0) < 0:
                    raise OSError(ctypes.get_errno(), "process_madvise failed")
    os.close(handle)
    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def evict_states(cluster):
    for process in cluster.processes.values():
        evict(process.pid, process.data_dir / "state/data.mdb")


def major_faults(cluster):
    stats = [Path(f"/proc/{each.pid}/task/{each.pid}/stat").read_text() for each in cluster.processes.values()]
    return sum(int(stat.rpartition(")")[2].split()[9]) for stat in stats)


def terms(cluster):
    return [[shard.term for shard in cluster.status(host).shards] for host in cluster.hosts]


def load(router, group, **options):
    for first in range(0, GROUP_KEYS, 2000):
        numbers = range(first, min(first + 2000, GROUP_KEYS))
        router.put_many({f"{group}/{number}": VALUE for number in numbers}, **options)


def hold_locks(endpoints, is_holding, is_done):
    """Write under several locks until ``is_done``, and return the slowest write's seconds. Raises ``LeaseLost``."""
    with open_router(endpoints) as router, ExitStack() as stack:
        leases = [stack.enter_context(router.lock(f"lock{number}", ttl_seconds=5)) for number in range(LOCKS)]
        is_holding.set()
        slowest = 0.0
        while not is_done.wait(0.05):
            for number, lease in enumerate(leases):
                began = time.monotonic()
                lease.put(f"{{lock{number}}}/alive", b"")
                slowest = max(slowest, time.monotonic() - began)
        return slowest


@contextmanager
def cold_phase(name, cluster, router):
    """Flush and evict the states. Then check that the block reads from the disk, and disturbs no leader or lock."""
    cluster.wait_until_ready()
    for host in cluster.processes:
        for shard in range(1, SHARDS + 1):
            router.admin.compact(shard, host, timeout_seconds=60)
    evict_states(cluster)
    is_holding, is_done = threading.Event(), threading.Event()
    with ThreadPoolExecutor(1) as pool:
        holder = pool.submit(hold_locks, cluster.voter_endpoints, is_holding, is_done)
        try:
            assert is_holding.wait(60)
            former_terms, former_faults, began = terms(cluster), major_faults(cluster), time.monotonic()
            yield
        finally:
            is_done.set()
        seconds, slowest = time.monotonic() - began, holder.result()
    faults = major_faults(cluster) - former_faults
    print(f"{name}: {seconds:.1f} s, {faults} major faults; the other client's slowest write took {slowest:.2f} s")
    assert terms(cluster) == former_terms, "there was an election"
    assert faults > GROUP_KEYS // 20, "the state was still cached: is the temporary directory on a disk?"


def test_a_cold_state_causes_no_election_and_no_lost_lock(tmp_path):
    with (
        process_cluster(tmp_path, shards=SHARDS) as cluster,
        open_router(cluster.voter_endpoints, timeout_seconds=60) as router,
    ):
        router.admin.switch_planner(on=False)  # Its leadership transfers would look like elections.
        for group in range(GROUPS):
            load(router, group)
        with cold_phase("scans", cluster, router):
            assert sum(1 for _ in router.scan(prefix="0/")) == GROUP_KEYS
            assert sum(1 for _ in router.scan(prefix="1/", reverse=True, keys_only=True)) == GROUP_KEYS
            assert len(router.get_many([f"2/{number}" for number in range(GROUP_KEYS)])) == GROUP_KEYS
            assert router.count(prefix="3/") == GROUP_KEYS
        with cold_phase("delete_prefix", cluster, router):
            assert router.delete_prefix("4/") == GROUP_KEYS
        load(router, "expiring", ttl_seconds=TTL_SECONDS)
        with cold_phase("mass expiry", cluster, router):
            assert router.count(prefix="expiring/") > GROUP_KEYS // 2, "the keys expired before they were evicted"
            # The scrub reads the state of an idle host back into the cache.
            eventually(lambda: evict_states(cluster) or router.get("expiring/0") is None, within_seconds=300)
            eventually(lambda: not router.count(prefix="expiring/"), within_seconds=300)
