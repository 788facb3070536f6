"""Finished calls are freed immediately.

Reference cycles would keep their keys and values until a garbage collection.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator, Sequence

import pytest

from shardraft.requests import Consistency
from shardraft_router.core.calls import Call
from tests.router.cluster import FakeCluster, World

KEYS = [b"key %d" % number for number in range(20)]


@pytest.fixture(autouse=True)
def _collector_at_rest() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


def calls(others: Sequence[Call] = ()) -> list[Call]:
    """Return all live ``Call`` objects except ``others``."""
    known = {id(other) for other in others}
    return [found for found in gc.get_objects() if isinstance(found, Call) and id(found) not in known]


@pytest.mark.parametrize(
    "begin",
    [
        lambda seen: seen.core.put_many(KEYS, KEYS, seen.deadline()),
        lambda seen: seen.core.read_many(KEYS, Consistency.LINEARIZABLE, seen.deadline()),
        lambda seen: seen.core.read_many(KEYS, Consistency.STALE, seen.deadline()),
    ],
)
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_multi_key_calls_leave_no_reference_cycles(begin: Callable[[World], Call], is_cancelled: bool) -> None:
    seen = World(FakeCluster(shards=4)).ready()
    before = calls()  # The errors of earlier tests may keep their calls alive.
    call = begin(seen)
    if is_cancelled:
        seen.core.cancel(call)
    seen.settle()
    seen.pass_time(1.0)
    assert call.done
    assert calls(before)
    seen.completed.clear()
    del call
    assert not calls(before)
