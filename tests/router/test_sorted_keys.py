"""The order of an in-memory replica's keys agrees with a dictionary, and is sorted only when it must be."""

from random import Random

from shardraft.shards.keyspace import KeyRange
from shardraft_router.core.watches.sorted_keys import EDITS_MAX, SortedKeys


class CountedKeys(set):
    iterations = 0

    def __iter__(self):
        self.iterations += 1
        return super().__iter__()


def toggle(order, keys, key):
    keys ^= {key}
    order.record(key, key in keys)


def test_selections_agree_with_a_set_that_changes():
    random, order, keys = Random(1), SortedKeys(), set()
    for _ in range(500):
        toggle(order, keys, b"%d" % random.randrange(30))
        wanted = KeyRange(*[random.choice([b"", b"%d" % random.randrange(30)]) for _ in range(2)])
        limit, reverse = random.choice([None, 0, 1, 5, 100]), random.random() < 0.5
        assert order.select(keys, wanted, limit, reverse) == sorted(filter(wanted.holds, keys), reverse=reverse)[:limit]


def test_the_keys_are_sorted_again_only_after_too_many_edits_between_two_scans():
    order, keys = SortedKeys(), CountedKeys()
    for wave, (edits, iterations) in enumerate([(1, 1), (EDITS_MAX, 1), (EDITS_MAX, 1), (EDITS_MAX + 1, 2)]):
        for number in range(edits):
            toggle(order, keys, b"%d/%d" % (wave, number))
        assert len(order.select(keys, KeyRange(), None, False)) == len(keys)
        assert keys.iterations == iterations
