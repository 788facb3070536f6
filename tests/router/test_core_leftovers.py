"""What is done goes at once: calls that know each other would keep keys and values until the collector comes."""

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
    """Those that there are, but for ``others``."""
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
def test_many_keys_leave_nothing_behind(begin: Callable[[World], Call], is_cancelled: bool) -> None:
    seen = World(FakeCluster(shards=4)).ready()
    before = calls()  # Errors that other tests look at keep theirs.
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
