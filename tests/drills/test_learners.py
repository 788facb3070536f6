"""Drills for learners that are cut off, slow, unreachable or diverged, or that share an id."""

import os
import signal
from contextlib import contextmanager, suppress

import pytest

from tests.drills.drill import cleared, drill, reported
from tests.drills.test_hosts import diverge
from tests.process.cluster import free_endpoint

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


@drill("learner-stale")
def test_the_parent_of_a_learner_is_started(site):
    site.configure(parent_search_ms_max=600_000)
    site.found(machines=(1,))
    site.add_learner(101)
    site.endpoints.append(str(site.add_learner(102, parent=101).endpoint))
    site.wait(lambda: site.status(102).readiness.ready)
    site.kill(102, 101)
    site.start(102)
    site.reported("learner-stale", "start one of its parents")
    site.start(101)
    site.cleared("learner-stale")


@drill("learner-unreachable")
def test_an_advertised_address_is_corrected(site):
    site.found(machines=(1,))
    learner = site.add_learner(101)
    site.wait(lambda: site.status(101).readiness.ready)
    learner.more_arguments = (f"--advertise={free_endpoint()}",)
    site.restart(101)
    site.wait(lambda: site.status(101).parent)
    site.reported("learner-unreachable", "the address that it advertises")
    learner.more_arguments = ()
    site.restart(101)
    site.wait(lambda: site.status(101).parent)
    site.cleared("learner-unreachable")


@drill("learner-stale")
def test_a_learner_is_kept_running_during_its_first_copy(site):
    site.configure(snapshot_chunk_bytes=4096, snapshot_bytes_per_second_max=4096)
    site.found(machines=(1,))
    site.write(1024, 4096)
    site.run("compact")
    site.add_learner(101)
    site.wait(lambda: "KiB of 4 MiB)" in site.run("tree"))
    assert "first copy, which is advancing" in site.reported("learner-stale", "keep it running").reason
    assert site.wait(lambda: site.status(1).snapshots)[0].total_bytes == site.status(101).snapshots[0].total_bytes
    site.configure()  # Without the rate limit, the copy ends soon.
    site.restart(1)
    site.wait(lambda: site.status(101).readiness.ready)
    site.cleared("learner-stale")
    assert "copying" not in site.run("tree")


@drill("learner-id-conflict")
def test_one_of_two_learners_gets_another_id(site):
    site.found(machines=(1,))
    first, second = site.add_learner(101), site.add_learner(101)
    site.reported("learner-id-conflict", "start one of them with another --id and an empty data directory")
    first.kill()
    site.add_learner(102)
    site.wait(lambda: all(site.status(learner).parent for learner in (second.host, 102)))
    site.cleared("learner-id-conflict")


@drill("diverged")
def test_a_diverged_learner_is_replaced(site):
    site.configure(hash_check_entries=1)
    site.found(machines=(1,))
    site.add_learner(101)
    site.wait(lambda: site.status(101).readiness.ready)
    diverge(site, 101)
    site.wait(lambda: site.status(101).shards[0].flushed_index == site.status(1).shards[0].commit_index)
    site.restart(101)  # A parent compares the hash of its child when the child attaches.
    site.reported("diverged", "start it on an empty data directory")
    site.erase(101)
    site.start(101)
    site.wait(lambda: site.status(101).readiness.ready)
    site.cleared("diverged")


@drill("learner-unreachable")
def test_a_learner_that_has_stopped_with_its_parent_is_started(site):
    site.found()
    site.add_learner(101, parent=3)
    site.run("expect", "101")
    with site.router() as router:  # Like the router of a gateway, it keeps the last report of host 3.
        site.wait(lambda: router.admin.view().learners)

        def findings():
            return router.admin.health(timeout_seconds=3).findings

        site.kill(3, 101)
        reported(findings, "learner-unreachable", remedy="start it, or check")
        assert router.admin.view(timeout_seconds=3).missing_learners == [101]
        site.start(101, 3)
        cleared(findings, "learner-unreachable")
    site.check_writes()


def await_parts(site):
    site.wait(lambda: "2 parts\n" in site.output("tree")[1])


@contextmanager
def hanging(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


@drill("learner-unreachable")
def test_a_learner_without_enough_cpu_time_is_divided(site, monkeypatch):
    monkeypatch.setattr("shardraft.admin.health.learners.IN_SYNC_LAG_ENTRIES_MAX", 0)
    site.found(machines=(1,), shards=2)
    learner = site.add_learner(101)
    site.wait(lambda: site.status(101).readiness.ready)
    with hanging(learner.pid):
        site.write()
        site.reported("learner-unreachable", "start it with --processes on an empty data directory")
        site.erase(101)
    learner.more_arguments, learner.forks = ("--processes=2",), False
    site.start(101)
    await_parts(site)
    site.cleared("learner-unreachable")


def start_divided_learner(site):
    site.found(machines=(1,), shards=2)
    learner = site.add_learner(101, "--processes=2")
    await_parts(site)
    return learner


@drill("learner-unreachable")
def test_the_log_says_why_a_part_keeps_exiting(site):
    learner = start_divided_learner(site)
    (lock,) = learner.data_dir.glob("*-1101/lock")
    damaged = lock.with_name("peers.json")
    damaged.write_text("damaged")
    os.kill(int(lock.read_text()), signal.SIGKILL)
    site.wait(lambda: any(f"{damaged} is damaged" in str(event) for event in learner.events))
    assert learner.runs
    site.reported("learner-unreachable", "find in the learner's log why it keeps exiting")
    damaged.unlink()
    await_parts(site)
    site.cleared("learner-unreachable")


@drill("learner-unreachable")
def test_a_learner_whose_part_hangs_is_restarted(site):
    learner = start_divided_learner(site)
    (lock,) = learner.data_dir.glob("*-1101/lock")
    with hanging(int(lock.read_text())):
        site.reported("learner-unreachable", "restart the learner if that part hangs")
        learner.send_signal(signal.SIGTERM)
        learner.exit_code(within_seconds=90)
        learner.start()
        await_parts(site)
        site.cleared("learner-unreachable")
