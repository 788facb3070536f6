"""Drills for learners that are cut off, unreachable or diverged, or that share an id."""

import pytest

from tests.drills.drill import drill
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
