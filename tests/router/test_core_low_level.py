"""The core sends no read or write to a cluster that uses a feature level below ``LEVEL_MIN``."""

import attrs
import pytest

from shardraft.errors import DeadlineExceeded, Unimplemented
from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.levels import LEVEL_MIN
from shardraft.requests import HoldLevelRequest, LevelStatus, StatusRequest
from shardraft.types import LEVEL_NOT_HELD
from shardraft_router.core.speculation import is_idle
from tests.router.cluster import FakeCluster, World, at, learner_at

LOW = LEVEL_MIN - 1
NOT_HELD = LevelStatus(known=LEVEL_MIN, raised=LOW, in_use=LOW)
HELD = attrs.evolve(NOT_HELD, hold=LOW)
AWAITING = attrs.evolve(NOT_HELD, awaited=(3,))
RISEN = LevelStatus(LEVEL_MIN, LEVEL_MIN, LEVEL_MIN)


class LowCluster(FakeCluster):
    """Its shard map reports the low level for ever, so only a status shows that the level has risen."""

    def __init__(self, level, applied_index=1):
        super().__init__(shards=2, learners={101: 1})
        self.feature_level, self.level, self.applied_index = LOW, level, applied_index

    def _status(self, request, host, tier):
        reply = super()._status(request, host, tier)
        shards = tuple(attrs.evolve(shard, applied_index=self.applied_index) for shard in reply.shards)
        level = attrs.evolve(self.level, hold=LEVEL_NOT_HELD, awaited=()) if tier else self.level
        return attrs.evolve(reply, shards=shards, level=level)


def start_calls(seen):
    operations = [(PUT, b"key %d" % number, b"", ANY_REVISION) for number in range(8)]
    atomic = seen.core.write_atomic(operations, seen.deadline())
    return [seen.put(b"a"), seen.put(b"b"), seen.read(b"a"), seen.read(b"a", stale=True), atomic]


def kinds_sent(seen):
    return {type(request) for _, request in seen.sent}


@pytest.mark.parametrize("level", [HELD, AWAITING])
def test_calls_fail_at_once_and_work_as_soon_as_the_level_has_risen(level):
    seen = World(LowCluster(level))
    calls = start_calls(seen)
    seen.settle()
    for call in calls:
        assert isinstance(call.error, Unimplemented)
        assert call.error.applied == "no"
        assert "shardraft level --release" in str(call.error)
    assert kinds_sent(seen) == {StatusRequest}
    assert not is_idle(seen.core), "the fast path would bypass the check"

    seen.cluster.level = RISEN
    calls = start_calls(seen)
    seen.settle()
    assert [(call.done, call.error) for call in calls] == [(True, None)] * len(calls)


@pytest.mark.parametrize(("level", "applied_index"), [(AWAITING, 0), (NOT_HELD, 1)], ids=["founding", "just released"])
def test_writes_wait_for_a_level_that_will_rise_by_itself(level, applied_index):
    seen = World(LowCluster(level, applied_index))
    hurried = seen.put(b"a", seconds=1)
    seen.pass_time(2)
    patient = seen.put(b"b", seconds=60)
    seen.pass_time(20)
    assert isinstance(hurried.error, DeadlineExceeded)
    assert hurried.error.applied == "no"
    assert "is starting" in str(hurried.error)
    assert (patient.done, kinds_sent(seen)) == (False, {StatusRequest})

    seen.cluster.level = RISEN
    seen.pass_time(5)
    assert (patient.done, patient.error) == (True, None)


class UpgradedLearnerCluster(LowCluster):
    """Its learner runs this version, and so uses ``LEVEL_MIN`` whatever the hosts use."""

    def answer(self, endpoint, request):
        self.feature_level, self.level = (LEVEL_MIN, RISEN) if endpoint == learner_at(101) else (LOW, HELD)
        return super().answer(endpoint, request)


def test_an_upgraded_learner_serves_its_reads_but_does_not_speak_for_the_hosts():
    seen = World(UpgradedLearnerCluster(HELD), endpoints=[learner_at(101)])
    stale = seen.read(b"a", stale=True)
    seen.settle()
    assert (stale.done, stale.error) == (True, None)
    put = seen.put(b"a")
    seen.settle()
    assert isinstance(put.error, Unimplemented)
    assert seen.cluster.batches == []


def test_an_upgraded_learner_still_serves_its_reads_after_the_router_has_met_a_host():
    seen = World(UpgradedLearnerCluster(HELD), endpoints=[learner_at(101)])
    put = seen.put(b"a")
    seen.settle()
    assert isinstance(put.error, Unimplemented)
    stale = seen.read(b"a", stale=True)
    seen.settle()
    assert (stale.done, stale.error) == (True, None)


def test_a_call_is_retried_if_its_status_request_is_lost():
    seen = World(LowCluster(RISEN)).ready()
    seen.lose = lambda endpoint, request: isinstance(request, StatusRequest)
    put = seen.put(b"a", seconds=60)
    seen.pass_time(20)
    seen.lose = lambda endpoint, request: False
    seen.pass_time(20)
    assert (put.done, put.error, seen.cluster.applied[b"v"]) == (True, None, 1)


def test_the_level_can_be_released_through_the_same_router():
    seen = World(LowCluster(HELD)).ready()
    seen.core.call_host(at(1), lambda number: HoldLevelRequest(number, LEVEL_NOT_HELD), seen.deadline())
    seen.settle()
    assert seen.cluster.holds == [(1, LEVEL_NOT_HELD)]


def test_a_cluster_at_the_lowest_level_is_not_asked_for_its_status():
    seen = World(FakeCluster(shards=2))
    seen.cluster.feature_level = LEVEL_MIN
    calls = start_calls(seen)
    seen.settle()
    assert [(call.done, call.error) for call in calls] == [(True, None)] * len(calls)
    assert StatusRequest not in kinds_sent(seen)
