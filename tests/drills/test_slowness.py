"""Drills for slow disks, too little CPU time and too much load."""

import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import pytest

from bench.systems.slow_sync import SlowDisk
from shardraft.errors import DeadlineExceeded, Overloaded
from shardraft.transport.storms import ABANDONED_MIN
from tests.drills.drill import commands_in, drill
from tests.drills.test_hosts import replace_host_3

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


def found_on_slow_disk(site, *hosts, **layout):
    """Found the cluster, and return the disk of ``hosts``, which has no delay yet."""
    disk = SlowDisk(site.directory)
    site.prepare(**layout)
    for host in hosts:
        site.processes[host].wrapper, site.processes[host].forks = disk.wrapper, False
    site.found()
    return disk


@contextmanager
def repeated(call, threads=1):
    """Keep calling ``call(stopped)`` in the background, like a program that ignores overload."""
    stopped = threading.Event()

    def repeat():
        while not stopped.is_set():
            with suppress(DeadlineExceeded, Overloaded):
                call(stopped)

    with ThreadPoolExecutor(threads) as pool:
        futures = [pool.submit(repeat) for _ in range(threads)]
        try:
            yield
        finally:
            stopped.set()
    for future in futures:
        future.result()


@contextmanager
def writers(site, count=1):
    """Run ``count`` programs, each with one write in flight."""
    with ExitStack() as stack:
        for _ in range(count):
            router = stack.enter_context(site.router())
            stack.enter_context(repeated(lambda stopped, router=router: router.put(b"load", b"")))
        yield


@drill("disk-slow")
def test_a_slow_disk_becomes_faster(site):
    disk = found_on_slow_disk(site, 1, machines=(1,))
    disk.set_delay(300)
    with writers(site):
        site.reported("disk-slow", "move to faster disks")
        site.write()
        disk.set_delay(0)
        site.cleared("disk-slow")


@drill("disk-stalled")
def test_a_host_whose_disk_hangs_is_replaced(site):
    disk = found_on_slow_disk(site, 3)
    disk.set_delay(600_000)
    site.write()
    finding = site.reported("disk-stalled", "if it stays stalled, stop the host")
    site.kill(3)
    replace_host_3(site, finding)
    site.cleared("disk-stalled")


@drill("no-leader")
def test_an_election_succeeds_once_the_disks_work(site):
    disk = found_on_slow_disk(site, 2, 3)
    site.run("transfer", "--shard=1", "--to=1")
    disk.set_delay(10_000)
    site.kill(1)
    site.reported("no-leader", "and their disks")
    disk.set_delay(0)
    site.check_writes()
    site.start(1)
    site.cleared("no-leader")


@pytest.mark.parametrize("remedy", ["reduce their concurrent calls", "raise requests_in_flight_max"])
@drill("requests-low", "requests-full")
def test_too_many_requests_wait(site, remedy):
    site.configure(requests_in_flight_max=5)
    found_on_slow_disk(site, 1, machines=(1,)).set_delay(100)
    with writers(site, 2), ExitStack() as more:
        for code in ("requests-low", "requests-full"):
            more.enter_context(writers(site, 2))
            finding = site.reported(code, remedy)
        assert "operator" in site.run(*commands_in(finding.remedy)[0])
        if remedy.startswith("reduce"):
            more.close()
        else:
            site.configure()
            site.restart(1)
        site.cleared("requests-low", "requests-full")


@drill("throttled")
def test_a_cpu_limit_is_raised(site):
    def enforce_cpu_limit(stopped):
        for number, seconds in ((signal.SIGSTOP, 0.19), (signal.SIGCONT, 0.02)):
            site.processes[1].send_signal(number)
            stopped.wait(seconds)

    site.found()
    with repeated(enforce_cpu_limit):
        site.reported("throttled", "raise the CPU limit")
        site.write()
    site.cleared("throttled")


@drill("overloaded")
def test_the_busiest_program_is_found_and_slowed_down(site):
    site.found(machines=(1,))
    with site.router() as router:
        router.put_many({b"rows/%d" % number: b"" for number in range(30_000)})
    with site.router(certificates=site.authority.issue("reports", "read"), timeout_seconds=0.3) as router:
        with repeated(lambda stopped: router.count(prefix=b"rows/"), threads=200):
            finding = site.reported("overloaded", "slow them down")
            assert "reports" in site.run(*commands_in(finding.remedy)[0], "--limit=1")
        with repeated(lambda stopped: router.count(prefix=b"rows/", timeout_seconds=60)):
            site.cleared("overloaded")


@drill("connection-storm")
def test_a_storm_passes_after_a_pause(site):
    site.found(machines=(1,))
    host = site.processes[1]
    host.send_signal(signal.SIGSTOP)
    for _ in range(2 * ABANDONED_MIN):
        socket.create_connection((host.endpoint.host, host.endpoint.port)).close()
    host.send_signal(signal.SIGCONT)
    site.reported("connection-storm", "this passes after a restart or a pause")
    site.cleared("connection-storm")
