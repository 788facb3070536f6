"""Drills with the default settings: a program fills disks of 1 GiB, and an operator follows the printed advice."""

from __future__ import annotations

import os
import re
import subprocess
from contextlib import ExitStack, suppress
from random import Random

import pytest

import shardraft
from shardraft.cli.main import run
from shardraft.errors import ShardraftError
from shardraft.requests import Refused, StatusReply
from shardraft.types import Endpoint
from shardraft_router.blocking import open_router
from tests.drills.drill import cleared, drill, printed_findings, reported
from tests.eventually import eventually
from tests.ports import reserve_ports
from tests.process.cluster import ProcessCluster
from tests.process.server_process import ServerProcess, environment_of, python_of
from tests.stages.mounts.disks import small_disk
from tests.upgrade.released import COMMITS, unpack

DISK_MIB = 1024
SECONDS_MAX = 60
DAY_SECONDS = 86_400
WITHOUT_MERGE_RESERVE = COMMITS["0.6.0"]
EARLIER_RUNAWAY = """
import itertools, os, sys
from shardraft_router.blocking import ShardraftError, open_router
with open_router(sys.argv[1], timeout_seconds=15) as router:
    for number in itertools.count():
        junk = dict.fromkeys((b"junk/" + os.urandom(16).hex().encode() for _ in range(4000)), os.urandom(1000))
        try:
            router.put_many(junk, ttl_seconds=None if number % 3 else 86_400)
            router.put(b"kept/%d" % number, b"kept/%d" % number)
            print(f"kept/{number}", flush=True)
        except ShardraftError:
            pass
"""
"""Like ``Runaway``, for a version whose hosts the router of this version refuses. It prints the keys to keep."""
MIXED = (30, 1000, 1400, 2100, 5000, 100_000, 1 << 20)
"""Sizes of values. Those just above a third, a half and the whole of a page waste the most space."""


class Runaway:
    """Writes junk as fast as it can. A quarter of its batches overwrite keys, and a third have a TTL."""

    def __init__(self, router, sizes=MIXED, prefix=b"junk/"):
        self._router, self._sizes, self._prefix = router, sizes, prefix
        self._random = Random(1)
        self._batches = 0
        self.keys = []
        self.kept = {}
        """Acknowledged writes outside the junk."""

    def write(self):
        size = self._sizes[self._batches % len(self._sizes)]
        self._batches += 1
        count = min(4000, (32 << 20) // size)
        if self._batches % 4 == 0 and count <= len(self.keys):
            keys = self._random.sample(self.keys, count)
        else:
            keys = [b"%s%032x" % (self._prefix, self._random.getrandbits(128)) for _ in range(count)]
        ttl_seconds = None if self._batches % 3 else DAY_SECONDS
        self._router.put_many(dict.fromkeys(keys, os.urandom(size)), ttl_seconds=ttl_seconds, timeout_seconds=15)
        self.keys += keys
        key = b"kept/%d" % self._batches
        self._router.put(key, key, timeout_seconds=15)
        self.kept[key] = key

    def write_until(self, is_done):
        while not is_done():
            with suppress(ShardraftError):
                self.write()

    def fill(self):
        """Write until puts are refused for a whole timeout."""
        while True:
            try:
                self.write()
            except ShardraftError as error:
                assert all(isinstance(each, StatusReply) for each in self._router.status()), "a process has exited"
                if "takes deletes only" in str(error):
                    return
                assert Refused.WRITES not in {each.room.refused for each in self._router.status()[:1]}

    def check_kept(self):
        assert self.kept
        assert dict(self._router.scan(prefix="kept/")).items() >= self.kept.items()

    def check_recovered(self, megabytes=300):
        """The junk is gone, and the freed pages take more than was free outside the state file."""
        assert list(self._router.scan(prefix=self._prefix, keys_only=True)) == []
        for step in range(megabytes // 10):
            self._router.put_many({b"%s%d/%d" % (self._prefix, step, each): bytes(100_000) for each in range(100)})
        self.check_kept()


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def start_cluster(stack, tmp_path, sizes_mib, source_tree=None):
    """Start a process for each id of ``sizes_mib`` on a disk of that size. Returns the cluster, disks and a router."""
    disks = {host: stack.enter_context(small_disk(tmp_path / f"disk-{host}", mib)) for host, mib in sizes_mib.items()}
    hosts = [host for host in disks if host < 100]
    learners = {host: hosts for host in disks if host > 100}
    data_dirs = {host: disk.path / "data" for host, disk in disks.items()}
    cluster = ProcessCluster(tmp_path, hosts=len(hosts), shards=8, learners=learners, data_dirs=data_dirs)
    stack.callback(cluster.destroy)
    cluster.processes[1].source_tree = source_tree
    cluster.start()
    cluster.wait_until_ready()
    return cluster, disks, stack.enter_context(open_router(cluster.voter_endpoints, timeout_seconds=SECONDS_MAX))


def delete_junk(endpoint, prefix="junk/"):
    assert run(["delete", "--prefix", prefix, "--yes", "--endpoint", str(endpoint), "--timeout", "60"]) == 0


def mib_to_add(text):
    return int(re.search(r"add ([\d,]+) MiB", text)[1].replace(",", ""))


@drill("disk-low", "disk-space")
def test_three_hosts_and_a_learner_are_filled_and_emptied(stack, tmp_path):
    cluster, _, router = start_cluster(stack, tmp_path, dict.fromkeys((1, 2, 3, 101), DISK_MIB))
    findings, runaway = printed_findings(*cluster.voter_endpoints), Runaway(router)
    runaway.write_until(lambda: dict(cluster.status(1).counters)["disk_data_bytes"] > 650 << 20)
    reported(findings, "disk-low", remedy="delete keys")
    runaway.fill()
    reported(findings, "disk-space", remedy="delete keys")
    delete_junk(cluster.endpoints[1])
    cleared(findings, "disk-low", "disk-space")
    runaway.check_recovered()
    cluster.wait_until_ready(within_seconds=SECONDS_MAX)


@drill("disk-low")
def test_other_files_fill_the_disk_of_an_emptied_state_file_which_is_then_shrunk(stack, tmp_path):
    cluster, disks, router = start_cluster(stack, tmp_path, {1: DISK_MIB})
    findings, runaway = printed_findings(cluster.endpoints[1]), Runaway(router, (1 << 20,))
    runaway.write_until(lambda: dict(cluster.status(1).counters)["disk_data_bytes"] > 650 << 20)
    delete_junk(cluster.endpoints[1])
    assert cluster.processes[1].stop() == 0  # A stop flushes the deletes, so that the free space is stable.
    disks[1].fill(leave_megabytes=90)
    cluster.start(1)
    reported(findings, "disk-low", remedy="stop the process and run `shardraft shrink`")
    assert cluster.processes[1].stop() == 0
    assert run(["shrink", "--data-dir", str(disks[1].path / "data")]) == 0
    cluster.start(1)
    cleared(findings, "disk-low")
    runaway.check_recovered()


@pytest.mark.parametrize("sizes", [MIXED, (200,), (1 << 20,)], ids=["mixed", "small", "large"])
def test_a_local_store_is_filled_and_emptied_twice(stack, tmp_path, sizes):
    disk = stack.enter_context(small_disk(tmp_path / "disk", DISK_MIB))
    store = stack.enter_context(shardraft.open_local(disk.path / "data", timeout_seconds=SECONDS_MAX))
    for runaway in (Runaway(store, sizes), Runaway(store, (1 << 20,))):
        runaway.fill()
        store.delete_prefix("junk/")
        runaway.check_recovered(megabytes=550)


def test_a_full_disk_is_backed_up_and_then_emptied_by_expiry(stack, tmp_path):
    cluster, _, router = start_cluster(stack, tmp_path, {1: DISK_MIB})
    runaway = Runaway(router, (100_000,))
    runaway.fill()
    assert run(["backup", str(tmp_path / "backup"), "--endpoint", str(cluster.endpoints[1])]) == 0
    stored = [key for key, _ in router.scan(prefix="junk/", keys_only=True)]
    assert set(stored) >= set(runaway.keys)
    for key in stored:  # These include a part of the refused batch.
        router.keep(key, ttl_seconds=1)
    eventually(lambda: not list(router.scan(prefix="junk/", keys_only=True, limit=1)), within_seconds=SECONDS_MAX)
    runaway.check_recovered()


@drill("disk-space")
def test_a_host_and_a_learner_with_smaller_disks_pause_until_space_is_added(stack, tmp_path):
    cluster, disks, router = start_cluster(stack, tmp_path, {1: 3000, 2: 3000, 3: DISK_MIB, 101: DISK_MIB})
    findings, runaway = printed_findings(*cluster.voter_endpoints), Runaway(router, (5000, 1 << 20))
    runaway.write_until(lambda: dict(cluster.status(1).counters)["state_used_bytes"] > 1 << 30 and paused(cluster))
    runaway.write()
    assert not cluster.status(3).readiness.ready
    assert reported(findings, "disk-space", remedy="its disk is as large as the other voters'").hosts == (3,)
    assert reported(findings, "disk-space", remedy="make its disk as large as the hosts'").hosts == (101,)
    for host in (3, 101):
        disks[host].grow(disk_mib(cluster, 1) - disk_mib(cluster, host))
    cleared(findings, "disk-space")
    # The host and the learner may each copy more than 1 GiB of snapshots, at a few MB a second on a busy machine.
    cluster.wait_until_ready(within_seconds=15 * SECONDS_MAX)
    cluster.processes[1].kill()
    runaway.check_kept()


def disk_mib(cluster, host):
    return dict(cluster.status(host).counters)["disk_size_bytes"] >> 20


def paused(cluster):
    return "paused replication" in cluster.status(3).room.reason


def test_a_leader_with_a_larger_disk_leaves_its_followers_room_for_deletes(stack, tmp_path):
    cluster, _, router = start_cluster(stack, tmp_path, {1: 4000, 2: DISK_MIB, 3: DISK_MIB})
    runaway = Runaway(router, (1 << 20,))
    runaway.fill()
    delete_junk(cluster.endpoints[1])
    runaway.check_recovered()
    cluster.wait_until_ready(within_seconds=SECONDS_MAX)


@pytest.mark.parametrize("prefix", ["junk/", "{junk}/"], ids=["all processes", "one process"])
def test_processes_that_share_a_disk_are_filled_and_emptied(stack, tmp_path, prefix):
    disk = stack.enter_context(small_disk(tmp_path / "disk", 1400))
    endpoint = Endpoint("127.0.0.1", reserve_ports(2)[0])
    options = ("--peer", f"1={endpoint}", "--shards", "8", "--processes", "2")
    host = ServerProcess("host", 1, endpoint, disk.path / "data", *options)
    host.forks = False
    host.start()
    stack.callback(host.stop)
    host.wait_for_event("started")
    router = stack.enter_context(open_router(str(endpoint), timeout_seconds=SECONDS_MAX))
    findings, runaway = printed_findings(endpoint), Runaway(router, (5000, 1 << 20), prefix.encode())
    eventually(lambda: sum(bool(getattr(each, "shards", ())) for each in router.status()) == 2, within_seconds=120)
    runaway.fill()
    reported(findings, "disk-space", remedy="delete keys")
    delete_junk(endpoint, prefix)
    cleared(findings, "disk-space")
    router.put_many({f"everywhere/{number}": b"" for number in range(100)})
    assert [event for event in host.events if event["event"] == "failed"] == []
    runaway.check_kept()


def test_a_directory_that_an_earlier_release_has_filled_recovers_with_the_space_that_it_asks_for(stack, tmp_path):
    (tmp_path / "old").mkdir()
    unpack(tmp_path / "old", WITHOUT_MERGE_RESERVE)
    cluster, disks, router = start_cluster(stack, tmp_path, {1: DISK_MIB}, tmp_path / "old")
    host, runaway = cluster.processes[1], Runaway(router, (1000,))
    command = [*python_of(host.source_tree), "-c", EARLIER_RUNAWAY, str(host.endpoint)]
    with subprocess.Popen(command, env=environment_of(host.source_tree), stdout=subprocess.PIPE) as writer:
        try:
            eventually(lambda: (status := cluster.status(1)) is None or status.room.refused, within_seconds=600)
        finally:
            writer.kill()
        runaway.kept = {key: key for key in writer.stdout.read().split(b"\n")[:-1]}
    host.destroy()
    with suppress(OSError):  # That release may have filled the disk by itself.
        disks[1].fill()
    host.source_tree = None
    host.start()
    assert host.exit_code() != 0
    missing_mib = mib_to_add(host.events[-1]["reason"])

    disks[1].grow(20)
    for _ in range(2):
        host.start()
        runaway.check_kept()
        assert cluster.status(1).room.refused is Refused.WRITES
        assert 0 < mib_to_add(cluster.status(1).room.reason) < DISK_MIB * 2
        assert host.stop() == 0
    host.start()
    runaway.check_kept()
    disks[1].grow(missing_mib - 20)
    router.put("after", b"")
    delete_junk(host.endpoint)
    runaway.check_recovered()
