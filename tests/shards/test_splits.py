"""Maps with splits, and the encoding of a list of splits."""

from random import Random

import attrs
import pytest

from shardraft.shards.keyspace import KeyRange, Partitioning
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.shards.splits import BOUNDARY_BYTES_MAX, SHARDS_MAX, Split, decode_splits, encode_splits, outside_tags

HOSTS = tuple(HostAddress(host, f"host{host}:1") for host in (1, 2, 3))


def founded(shards=2, partitioning=Partitioning.HASH):
    return ShardMap.bootstrap(b"c" * 16, HOSTS, shards, partitioning)


def slot(number):
    return number.to_bytes(2, "big")


def split_at(shard_map, boundary):
    split = Split(shard_map.epoch + 1, shard_map.shard_of(boundary).shard, shard_map.next_shard, boundary)
    return shard_map.with_splits((*shard_map.splits, split))


def test_the_child_gets_the_upper_part_and_the_members_of_its_parent():
    before = founded()
    after = split_at(before, slot(100))
    parent, child, other = after.shards
    assert (after.epoch, parent.shard, child.shard, other) == (2, 1, 3, before.shards[1])
    assert (parent.key_range, child.key_range) == (KeyRange(b"", slot(100)), KeyRange(slot(100), slot(512)))
    assert child.membership == parent.membership


@pytest.mark.parametrize("seed", range(5))
def test_with_splits_converts_between_any_two_maps_of_a_cluster(seed):
    maps = [founded()]
    for number in Random(seed).sample([*range(1, 512), *range(513, 1024)], 12):
        maps.append(split_at(maps[-1], slot(number)))
    latest = maps[-1]
    for earlier in maps:
        assert earlier.with_splits(latest.splits) == latest
        assert latest.with_splits(earlier.splits) == earlier
        assert earlier.joined_with(latest) == latest.joined_with(earlier) == latest
        newest = earlier.splits[-1].child if earlier.splits else 1
        assert latest.first_range(newest) == earlier.shard_by_id(newest).key_range
    assert decode_splits(encode_splits(latest.splits)) == latest.splits


def test_ancestors_are_listed_nearest_first():
    shard_map = founded()
    for number in (100, 700, 200, 300):
        shard_map = split_at(shard_map, slot(number))
    assert [shard_map.ancestors_of(shard) for shard in (1, 4, 6)] == [[], [2], [5, 3, 1]]


def test_a_skipped_epoch_skips_a_shard_id():
    assert attrs.evolve(founded(), epoch=3).next_shard == founded().next_shard + 2


@pytest.mark.parametrize(
    ("split", "cause"),
    [
        (Split(2, 9, 3, slot(100)), "there is no shard 9"),
        (Split(2, 1, 2, slot(100)), "already is a shard 2"),
        (Split(2, 2, 3, slot(512)), "inside the range of shard 2"),
        (Split(2, 1, 3, slot(512)), "inside the range of shard 1"),
        (Split(2, 1, 3, slot(100) + b"key"), "slot"),
        (Split(1, 1, 3, slot(100)), "must ascend"),
    ],
)
def test_an_impossible_split_is_refused(split, cause):
    with pytest.raises(ValueError, match=cause):
        founded().with_splits((split,))


def test_a_range_boundary_does_not_divide_a_tag():
    shard_map = founded(1, Partitioning.RANGE)
    with pytest.raises(ValueError, match="stay together"):
        split_at(shard_map, b".locks/{job}/5")
    divided = split_at(shard_map, outside_tags(b".locks/{job}/5"))
    assert divided.shard_of(b".locks/{job}/1") == divided.shard_of(b".locks/{job}/9") != divided.shard_of(b".locks/{a}")


def test_the_number_of_shards_is_limited():
    full = split_at(founded(SHARDS_MAX - 1, Partitioning.RANGE), b"some key")
    assert len(full.shards) == SHARDS_MAX
    with pytest.raises(ValueError, match=f"at most {SHARDS_MAX} shards"):
        split_at(full, b"some other key")


def test_malformed_splits_are_refused():
    one = encode_splits((Split(2, 1, 3, b"k" * BOUNDARY_BYTES_MAX),))
    too_long = encode_splits((Split(2, 1, 3, b"k" * (BOUNDARY_BYTES_MAX + 1)),))
    assert len(decode_splits(one * SHARDS_MAX)) == SHARDS_MAX
    for encoded in (one[:5], one[:-1], too_long, one * (SHARDS_MAX + 1)):
        with pytest.raises(ValueError, match="truncated or too long"):
            decode_splits(encoded)
