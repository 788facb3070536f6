"""The time limits of a router's choice between a stranded learner and its other seeds."""

from random import Random

import pytest

from shardraft.errors import ErrorCode
from shardraft.wire.client import CapnpBatchCodec
from shardraft.wire.hello import HelloRefused, HelloReply
from shardraft_router.core import RouterCore, RouterLimits
from shardraft_router.runtime import cluster_choice
from shardraft_router.runtime.cluster_choice import (
    CUT_OFF_WAIT_US_MAX,
    STRANDED_WAIT_US_MAX,
    WARNING_INTERVAL_US,
    ClusterChoice,
)
from tests.host.guards import OURS

pytestmark = pytest.mark.replaces_code

STRANDED = HelloReply(host=101, tier=1, founding_id=OURS, is_stranded=True)
CUT_OFF = HelloReply(host=101, tier=1, founding_id=OURS, is_cut_off=True)


def new_choice(warnings, timeout_seconds=60):
    seeds = ["host:1", "learner:1"]
    core = RouterCore(
        session=bytes(16), random=Random(0), limits=RouterLimits(), codec=CapnpBatchCodec(), endpoints=seeds
    )
    return ClusterChoice(core, warnings.append, timeout_seconds)


@pytest.mark.parametrize(
    ("reply", "timeout_seconds", "wait_us"),
    [(STRANDED, 60, STRANDED_WAIT_US_MAX), (STRANDED, 2, 1_000_000), (CUT_OFF, 60, CUT_OFF_WAIT_US_MAX)],
)
def test_a_router_waits_for_an_overloaded_seed_up_to_a_limit(monkeypatch, reply, timeout_seconds, wait_us):
    monkeypatch.setattr(cluster_choice, "now_us", lambda: 1)
    choice, due = new_choice([], timeout_seconds), []
    choice.accepted("learner:1", reply)
    assert choice.holds("learner:1")
    for time_us in (1, wait_us, wait_us + 1):
        monkeypatch.setattr(cluster_choice, "now_us", lambda time_us=time_us: time_us)
        choice.refused("host:1", HelloRefused(ErrorCode.OVERLOADED, "too many connections"))
        choice.closed("host:1")
        due.append(choice.next_due())
    assert due == [None, None, ("learner:1", reply)]


def test_a_router_dials_all_seeds_once_a_cut_off_learner_has_answered():
    choice = new_choice([])
    choice._core.flush(0)
    assert len(choice._core.take().wanted) == 1
    choice.accepted("learner:1", CUT_OFF)
    assert len(choice._core.take().wanted) == 2


def test_a_warning_is_repeated_only_after_its_interval(monkeypatch):
    warnings, counts = [], []
    choice = new_choice(warnings)
    for time_us in (0, WARNING_INTERVAL_US - 1, WARNING_INTERVAL_US):
        monkeypatch.setattr(cluster_choice, "now_us", lambda time_us=time_us: time_us)
        choice.warn_of_stranded("learner:1")
        counts.append(len(warnings))
    assert counts == [1, 1, 2]
