"""The removal records and the expectations in a stored shard map keep their format."""

from pathlib import Path

from shardraft.shards.marks import Mark, MarkKind
from shardraft.shards.removals import Removal
from shardraft.wire.maps import read_shard_map, write_shard_map
from shardraft.wire.schema import load
from shardraft.wire.stored import decode_shard_map


def test_the_sample_has_a_removed_and_a_readmitted_host():
    shard_map = decode_shard_map(Path(__file__).with_name("shard-map-removals.bin").read_bytes())
    assert (shard_map.removals, shard_map.removed_hosts()) == ((Removal(3, 2), Removal(4, 1)), {4})


def with_expectations():
    return decode_shard_map(Path(__file__).with_name("shard-map-expectations.bin").read_bytes())


def test_the_sample_has_an_expected_learner_an_undone_one_and_an_archive():
    assert with_expectations().marks == (
        Mark(MarkKind.RESHAPE, 0, 0, 1),
        Mark(MarkKind.EXPECTED_LEARNER, 101, 1, 1),
        Mark(MarkKind.EXPECTED_LEARNER, 201, 3, 0),
        Mark(MarkKind.EXPECTED_ARCHIVE, 0, 4, 300),
    )


def test_expectations_have_their_own_field_in_which_unknown_kinds_are_skipped():
    message = load("common").ShardMap.new_message()
    write_shard_map(message, with_expectations())
    assert [each.kind for each in (*message.marks, *message.laterMarks)] == [MarkKind.RESHAPE]
    message.expectations[2].kind = 255
    assert read_shard_map(message.as_reader()).marks == with_expectations().marks[:-1]
