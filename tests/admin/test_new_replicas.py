"""Stale backups and recoveries whose only sources are replicas that have not caught up."""

import pytest

from shardraft.admin.backup import back_up
from shardraft.admin.inventory import take_inventory
from shardraft.admin.recover import recover
from shardraft.errors import Unavailable
from shardraft.sim.operators.procedures import SimAdmin
from shardraft.sim.scenarios.disaster import Aftermath
from tests.admin.test_transactions import Sink
from tests.sim.reads.catch_up_scenarios import cluster_before_its_learners, slow_down
from tests.sim.reads.test_catch_up import below_a_cut_off_parent


def run(cluster, procedure, *arguments, **named):
    endpoints = [each.endpoint for each in cluster.world.processes.values() if each.is_up]
    return SimAdmin(cluster.world, endpoints).run(procedure(endpoints, *arguments, **named))


def warnings_in(events):
    return [each.message for each in events if "caught up" in each.message]


def test_a_stale_backup_names_all_shards_that_have_only_empty_replicas():
    cluster = cluster_before_its_learners(shards=2)
    learner = cluster.learners()[0]
    slow_down(cluster, learner)
    cluster.restart(learner)
    cluster.run_until(lambda: bool(cluster.host(learner).replicas))
    cluster.crash(learner, *cluster.members())  # The learner's crash discards the entries that are on their way.
    cluster.restart(learner)
    cluster.run(seconds=0.1)
    assert [each.last_index for each in run(cluster, take_inventory).holdings] == [0, 0]
    with pytest.raises(Unavailable, match="no reachable replica has data of shards 1,2"):
        run(cluster, back_up, Sink(), 0, stale=True)


def test_a_stale_backup_prefers_a_source_that_has_caught_up_and_warns_of_any_other():
    (cluster, child), events = below_a_cut_off_parent(), []
    cluster.restart(child)
    cluster.run(seconds=1)
    cluster.crash(*cluster.members())
    assert run(cluster, back_up, Sink(), 0, stale=True, on_progress=events.append) == [[b"value"]]
    assert not warnings_in(events)
    cluster.crash(cluster.learners()[0])
    assert run(cluster, back_up, Sink(), 0, stale=True, on_progress=events.append) == [[b"value"]]
    [warning] = warnings_in(events)
    assert f"learner {child} never caught up on shards 1," in warning


@pytest.mark.parametrize("lost", [(), (1, 2, 3)], ids=["plan", "recovery"])
def test_recover_warns_once_of_a_source_that_never_caught_up(lost):
    cluster, events = cluster_before_its_learners(spares=1), []
    cluster.change_members(add=4)
    cluster.crash(4)
    cluster.write(b"new", b"value")
    parent, child = cluster.learners()
    cluster.restart(parent)
    cluster.run(seconds=2)
    cluster.crash(1, 2, 3)
    cluster.restart(child)
    cluster.run(seconds=2)
    cluster.crash(parent)
    cluster.restart(4)
    cluster.world.invariants = Aftermath(cluster.world)
    [step] = run(cluster, recover, lost, 0, on_progress=events.append).shards
    assert (step.source.host, step.source.has_caught_up, step.is_done) == (child, False, bool(lost))
    [warning] = warnings_in(events)
    assert f"learner {child} never caught up" in warning
