"""Refusals that real hosts give only in rare states."""

import pytest

from shardraft.errors import InvalidArgument, NotLeader, Unavailable
from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.requests import ErrorReply, WriteRequest
from shardraft.requests.error_texts import OUTCOME_LOST, with_reason
from shardraft.wire.errors import reason_in
from tests.router.cluster import FakeCluster, World, key_held


class Refusing(FakeCluster):
    errors = ()

    def answer(self, endpoint, request):
        if not isinstance(request, WriteRequest) or not self.errors:
            return super().answer(endpoint, request)
        error = self.errors.pop(0)
        if error.applied == "unknown":
            super().answer(endpoint, request)
        return ErrorReply(request.request_id, with_reason(reason_in(str(error)), error))


def test_a_blocked_write_that_may_have_been_applied_keeps_its_identity():
    world = World(Refusing(shards=1)).ready()
    world.cluster.errors = [NotLeader(applied="unknown"), key_held(), key_held()]
    call = world.core.write(PUT, b"k", b"v", ANY_REVISION, world.deadline())
    world.pass_time(1)
    assert (call.done, call.error, world.cluster.applied) == (True, None, {b"v": 1})


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (InvalidArgument("the batch has a flag that this program does not know"), "a flag"),
        (Unavailable(OUTCOME_LOST, applied="unknown"), OUTCOME_LOST),
    ],
)
def test_a_batch_across_shards_is_not_retried_after_a_permanent_error(error, text):
    world = World(Refusing(shards=4))
    world.cluster.errors = [error]
    call = world.core.write_atomic([(PUT, b"%d/key" % n, b"", ANY_REVISION) for n in range(9)], world.deadline())
    world.settle()
    assert text in str(call.error)
    assert call.error.applied == error.applied
