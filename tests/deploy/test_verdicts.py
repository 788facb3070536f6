"""What ``deploy install`` concludes from the answers of a machine's processes."""

import attrs
import pytest

from shardraft.admin.view import ClusterView, ShardView, StagingView
from shardraft.archive.states import ARCHIVING, CATCHING_UP, RETRYING, STRANDED, status_line
from shardraft.deploy.installing.system import UnitState
from shardraft.deploy.installing.verdicts import (
    LEARNER_AGE_SECONDS_MAX,
    State,
    find_fault,
    judge_archiver,
    judge_hosts,
    why_learner_is_behind,
)
from shardraft.requests.admin import REFUSED, Readiness, ShardStatus, StatusReply
from shardraft.types import Upstream

AGE_US_MAX = LEARNER_AGE_SECONDS_MAX * 1_000_000


def status(host=1, **fields):
    return attrs.evolve(StatusReply(0, host, "", 0, 0, 0, (), (), readiness=Readiness(True)), **fields)


@pytest.mark.parametrize(
    ("shard", "state"),
    [
        ({}, State.UP),
        ({"missing": (3,), "in_sync": (1, 2)}, State.UP),
        ({"in_sync": (1, 2)}, State.UP),
        ({"in_sync": (2, 3)}, State.STARTING),
        ({"missing": (1,), "in_sync": (2, 3)}, State.STARTING),
        ({"voters": (2, 3, 4), "in_sync": (2, 3, 4), "staging": (StagingView(1, None, True),)}, State.STARTING),
        ({"leader": 0, "in_sync": ()}, State.STARTING),
        ({"leader": 0, "in_sync": (), "missing": (2, 3)}, State.AWAITS_PEERS),
        ({"leader": 1, "in_sync": (1,), "missing": (2, 3)}, State.AWAITS_PEERS),
    ],
)
def test_a_ready_host_is_judged_by_its_own_replicas(shard, state):
    shard = attrs.evolve(ShardView(0, 2, 1, 5, 5, 0, 0, (), voters=(1, 2, 3), in_sync=(1, 2, 3)), **shard)
    hosts = tuple(status(host) for host in sorted({1, *shard.voting.difference(shard.missing)}))
    assert judge_hosts([status()], ClusterView(hosts, (shard,), (), processes=hosts)).state is state


@pytest.mark.parametrize(
    ("reason", "is_fault"),
    [
        ("the other side's certificate has expired", False),
        ("the other side says that this side's certificate has expired", True),
        ("this is another cluster", True),
    ],
)
def test_a_refusal_is_this_machines_fault_unless_the_peer_has_expired(reason, is_fault):
    assert bool(find_fault([status(readiness=Readiness(False, REFUSED, reason))])) is is_fault


@pytest.mark.parametrize(
    ("upstream", "age_us", "is_behind"),
    [
        (Upstream.CONNECTED, AGE_US_MAX, False),
        (Upstream.CONNECTED, AGE_US_MAX + 1, True),
        (Upstream.CONNECTED, None, True),
        (Upstream.CUT_OFF, 0, True),
    ],
)
def test_a_ready_learner_needs_a_parent_and_a_current_copy(upstream, age_us, is_behind):
    shard = ShardStatus(0, "learner", *[0] * 11, age_us=age_us)
    assert bool(why_learner_is_behind([status(101, tier=1, upstream=upstream, shards=(shard,))])) is is_behind


def running(state, round_number=2):
    return UnitState("active", "running", status=status_line(state, round_number, "a problem"))


def exited(code, **fields):
    return UnitState("activating", "auto-restart", exit_code=code, **fields)


@pytest.mark.parametrize(
    ("unit", "cluster_problem", "state"),
    [
        (UnitState("active", "running"), "", State.STARTING),
        (running(ARCHIVING, 1), "", State.STARTING),
        (running(ARCHIVING), "", State.UP),
        (running(ARCHIVING), "no quorum", State.UP),
        (running(CATCHING_UP), "", State.STARTING),
        (running(RETRYING), "", State.FAULTY),
        (running(RETRYING), "no quorum", State.AWAITS_PEERS),
        (exited(3), "no quorum", State.AWAITS_PEERS),
        (exited(3), "", State.FAULTY),
        (exited(1), "no quorum", State.STOPPED),
        (exited(1, status=status_line(STRANDED, 1)), "no quorum", State.STRANDED),
    ],
)
def test_the_archiver_is_up_only_after_a_new_successful_round(unit, cluster_problem, state):
    assert judge_archiver(unit, running(ARCHIVING, 1).status, cluster_problem).state is state
