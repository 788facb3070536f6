"""The dependency checker finds the known anomalies, and agrees with a search through all serial orders."""

from itertools import combinations, permutations
from random import Random

import pytest

from shardraft.sim.checks.serializable import Transaction, find_cycle


def transaction(text, began=0, ended=100):
    """Parse a transaction: ``rx0 wy1`` reads version 0 of x and writes version 1 of y.

    ``rx02`` reads version 0 or 2.
    """
    words = [(word[0], word[1].encode(), [int(digit) for digit in word[2:]]) for word in text.split()]
    reads = {key: versions for kind, key, versions in words if kind == "r"}
    return Transaction(text, began, ended, reads, {key: versions[0] for kind, key, versions in words if kind == "w"})


def history(items):
    return [transaction(item) if isinstance(item, str) else transaction(*item) for item in items]


ANOMALIES = {
    "write cycle": ["wx1 wy2", "wx2 wy1"],
    "circular information flow": ["wx1 ry1", "wy1 rx1"],
    "lost update": ["rx0 wx1", "rx0 wx2"],
    "read skew": ["wx1 wy1", "rx1 ry0"],
    "write skew": ["rx0 wy1", "ry0 wx1"],
    "long fork": ["wx1", "wy1", "rx1 ry0", "rx0 ry1"],
    "read-only anomaly": ["rx0 ry0 wx1", "ry0 wy1", "rx0 ry1"],
    "stale read": [("wx1", 1, 2), ("rx0", 3, 4)],
    "read from the future": [("rx1", 1, 2), ("wx1", 3, 4)],
    "causal reverse": [("wx1", 1, 2), ("wy1", 3, 4), "rx0 ry1"],
    "two gets see half of a transaction": ["wx1 wy1", ("rx1", 1, 2), ("ry0", 3, 4)],
    "two keys were never absent together": [("wx1", -2, -1), "wx2 wy1", "wx3 wy2", "wx4 wy3", "rx024 ry02"],
}
LEGAL = {
    "nothing": [],
    "serial updates": [("rx0 wx1", 1, 2), ("rx1 wx2", 3, 4)],
    "an old value during a write": [("wx1", 1, 4), ("rx0", 2, 3)],
    "equal positions are concurrent": [("wx1", 1, 2), ("rx0", 2, 3)],
    "concurrent gets": ["wx1 wy1", ("rx1", 1, 3), ("ry0", 2, 4)],
    "only the middle absence fits": ["wx1", "wx2 wy1", "wx3 wy2", "wx4", "rx024 ry1"],
}


@pytest.mark.parametrize("name", ANOMALIES)
def test_an_anomaly_is_found_once_its_last_transaction_is_added(name):
    assert find_cycle(history(ANOMALIES[name])) is not None
    assert find_cycle(history(ANOMALIES[name][:-1])) is None


@pytest.mark.parametrize("name", LEGAL)
def test_a_legal_history_passes(name):
    assert find_cycle(history(LEGAL[name])) is None


def test_the_description_names_each_dependency():
    cycle = find_cycle(history([*ANOMALIES["stale read"], "wz1"]))
    assert cycle == "wx1 -[real time]-> rx0 -[read-write b'x']-> wx1"


def is_serial(order):
    state = {b"x": 0, b"y": 0}
    for each in order:
        if any(state[key] not in versions for key, versions in each.reads.items()):
            return False
        if any(state[key] + 1 != version for key, version in each.writes.items()):
            return False
        state |= each.writes
    return not any(later.ended < earlier.began for earlier, later in combinations(order, 2))


def random_history(random):
    items = [Transaction("", began, began + random.randrange(9), {}, {}) for began in random.choices(range(5), k=4)]
    for key in (b"x", b"y"):
        writers = random.sample(items, random.randrange(3))
        for version, writer in enumerate(writers, 1):
            writer.writes[key] = version
        for reader in random.sample(items, 2):
            reader.reads[key] = [random.randrange(reader.writes.get(key, len(writers) + 1))]
    return items


def test_the_checker_agrees_with_trying_every_serial_order():
    verdicts = []
    for seed in range(400):
        items = random_history(Random(seed))
        verdicts.append(find_cycle(items) is None)
        assert verdicts[-1] == any(map(is_serial, permutations(items))), items
    assert 50 < sum(verdicts) < 350
