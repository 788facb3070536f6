"""The order and the cost of a wait queue whose waiters have ranges."""

import sys
from random import Random

import pytest

from shardraft.host.transactions.wait_queue import Waiter, WaitQueue
from shardraft.kv.ranges import GrowingKeys, RangeQuery, RangeUnion
from shardraft.kv.transactions.steps import Prepare
from shardraft.kv.transactions.table import Hold
from shardraft.shards.keyspace import KeyRange
from tests.kv.replica import Replica, batch_of, put
from tests.kv.test_range_checks import FIRST, has


@pytest.mark.parametrize("seed", range(20))
def test_unions_of_ranges_and_of_keys_agree_with_comparing_each_pair(seed):
    random, names = Random(seed), [b"%02d" % number for number in range(40)]
    union, growing, queries, keys = RangeUnion(), GrowingKeys(), [], []
    for _ in range(16):
        first = random.randrange(len(names))
        start, end = names[first], [*names, *[b""] * 4][first + random.randint(1, 4)]
        by_user_key = RangeQuery(KeyRange(), KeyRange(start, end))
        query = random.choice((by_user_key, RangeQuery(KeyRange(b"s1" + start, end and b"s1" + end))))
        assert growing.any_in([query]) == any(map(query.holds, keys))
        queries.append(query)
        union.add(query)
        for key in [slot + name for slot in (b"s0", b"s1") for name in names]:
            assert union.holds(key) == any(each.holds(key) for each in queries)
        for _ in range(random.randrange(3)):
            keys.append(random.choice((b"s0", b"s1")) + random.choice(names))
            growing.add(keys[-1])


def calls_in_a_pass(count):
    """Return the number of function calls in a pass over ``count`` waiters, each blocked by a range hold of its own."""
    machine = Replica().machine
    queue = WaitQueue(machine)
    for number in range(count):
        start, end = b"%04d/" % number, b"%04d0" % number
        machine.transactions.add_hold(
            Hold((2, number), {}, number, machine.time_us, [RangeQuery(KeyRange(start, end))])
        )
        part = batch_of(has(0, start, end), put(start + b"key"), atomic=True)
        queue.add(Waiter(Prepare(3, FIRST + number, part), part, None, 0))
    assert queue.select(0, False) == ([], [])
    events = []
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        queue.select(0, False)
    finally:
        sys.setprofile(None)
    return len(events)


def test_a_pass_over_the_queue_does_not_compare_each_pair_of_waiters():
    assert calls_in_a_pass(200) <= 8 * calls_in_a_pass(50)
