"""The estimate of a shard's size from samples of its write buffer."""

from random import Random

import pytest

from shardraft.kv.buffer import Layer
from shardraft.kv.size import SAMPLE_KEYS_MAX, SAMPLE_KEYS_MIN, SAMPLE_SHARE, SizeEstimate


class Shard:
    def __init__(self):
        self.estimate, self.flushed, self.layer, self.lookups = SizeEstimate(0), {}, Layer(), 0

    def former_bytes(self, key):
        self.lookups += 1
        return len(key) + len(self.flushed[key]) if self.flushed.get(key) else 0

    def write(self, changes):
        self.layer.install(changes)
        self.estimate.update(self.layer, self.former_bytes)

    def flush(self):
        self.flushed.update(self.layer.changes)
        self.layer = Layer()
        self.estimate.start_layer()

    def size_bytes(self):
        return sum(len(key) + len(record) for key, record in (self.flushed | self.layer.changes).items() if record)


def test_new_keys_and_overwrites_of_the_same_size_are_counted_exactly():
    shard, random = Shard(), Random(1)
    rows = {b"%d" % number: bytes(random.randrange(1, 999)) for number in range(1000)}
    for _ in range(2):
        shard.write(rows)
        assert (shard.estimate.size_bytes, shard.estimate.variance) == (shard.size_bytes(), 0)
        shard.flush()


def test_keys_that_are_deleted_before_a_flush_leave_nothing():
    shard, keys = Shard(), [b"%d" % number for number in range(100)]
    shard.write(dict.fromkeys(keys, b"record"))
    shard.write(dict.fromkeys(keys))
    assert shard.estimate.size_bytes == 0


@pytest.mark.parametrize("deletes", [0, 0.3])
def test_the_error_of_a_mixed_load_is_within_what_the_variance_predicts(deletes):
    shard, random, sizes = Shard(), Random(1), []
    for step in range(60):
        keys = [b"%d" % random.randrange(10_000) for _ in range(500)]
        shard.write({key: None if random.random() < deletes else bytes(100) for key in keys})
        sizes.append(shard.estimate.size_bytes)
        if step % 3 == 0:
            shard.flush()
    assert (sizes[-1] - shard.size_bytes()) ** 2 < 9 * shard.estimate.variance < (sizes[-1] // 4) ** 2
    assert deletes or sizes == sorted(sizes), "the size must not fall while keys are only written"


@pytest.mark.parametrize(
    ("keys", "lookups"), [(1, 1), (20, SAMPLE_KEYS_MIN), (9 * SAMPLE_SHARE, 9), (9999, SAMPLE_KEYS_MAX)]
)
def test_few_keys_are_looked_up_and_none_twice(keys, lookups):
    shard = Shard()
    for _ in range(2):
        shard.write({b"%d" % number: b"record" for number in range(keys)})
    assert shard.lookups == lookups
