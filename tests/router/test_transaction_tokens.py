"""What a router's causal reads require after a transaction across shards."""

import pytest

from shardraft_router.core.freshness import UNKNOWN_INDEX, Frontier, reached_shards


def required(frontier, *shards):
    return [frontier.with_seen(0, shard) for shard in shards]


def test_the_part_indexes_cover_the_participants():
    frontier = Frontier()
    frontier.crossed(reached_shards([2, 3], (1, 10, 2, 20, 3, 30)), 5, 6)
    assert required(frontier, 1, 2, 3, 4) == [10, 20, 30, 0]
    assert not frontier.has_crossed_shards


def test_a_reply_without_part_indexes_makes_causal_reads_of_the_participants_linearizable():
    frontier = Frontier()
    frontier.crossed(reached_shards([2, 3], ()), 5, 6)
    assert required(frontier, 2, 3, 4) == [UNKNOWN_INDEX, UNKNOWN_INDEX, 0]
    assert frontier.has_crossed_shards


def test_a_coordinator_with_another_map_names_other_shards():
    frontier = Frontier()
    frontier.crossed(reached_shards([2], (1, 10, 7, 70)), 5, 6)
    assert required(frontier, 2, 7) == [UNKNOWN_INDEX, 70]


@pytest.mark.parametrize(("began_us", "expected"), [(7, 20), (6, UNKNOWN_INDEX), (0, UNKNOWN_INDEX)])
def test_a_transaction_covers_a_conflict_or_snapshot_read_only_if_it_began_later(began_us, expected):
    frontier = Frontier()
    frontier.crossed(reached_shards([2], ()), 0, 6)
    frontier.crossed(reached_shards([2], (1, 10, 2, 20)), began_us, 9)
    assert required(frontier, 2) == [expected]
