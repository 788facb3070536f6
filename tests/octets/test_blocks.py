"""The functions for the key index: both implementations agree with a sorted dictionary, and with each other."""

from __future__ import annotations

import random
from bisect import bisect_left
from contextlib import suppress

import pytest

from shardraft.octets import blocks
from tests.octets.test_functions import BOTH

IMPLEMENTATIONS = [blocks, *BOTH[1:]]
PREFIXES = (b"\0\0\0\1", b"\x80\0\0\0")
ALL = (b"", b"\xff" * 8)


@pytest.fixture(params=IMPLEMENTATIONS, ids=["python", "c"][: len(IMPLEMENTATIONS)])
def octets(request):
    return request.param


def some_user_key(chance):
    """Return a key that often differs from others only in its length, or around a multiple of seven bytes."""
    return b"k" * chance.choice((0, 5, 6, 7, 13, 14, 40)) + bytes(chance.choices(b"\0\1\xff", k=chance.randrange(4)))


def some_changes(chance, count):
    heads = [prefix + slot for prefix in PREFIXES for slot in (b"\0\0", b"\1\0")]
    return {chance.choice(heads) + some_user_key(chance): chance.choice((b"r", b"r", b"", None)) for _ in range(count)}


def packed(octets, changes, block_bytes_max):
    parts = [{key[4:]: record for key, record in changes.items() if key[:4] == prefix} for prefix in PREFIXES]
    columns = [(prefix, tuple(part), tuple(part.values())) for prefix, part in zip(PREFIXES, parts, strict=True)]
    return octets.pack_index(tuple(columns), block_bytes_max)


@pytest.mark.parametrize("seed", range(20))
def test_merged_blocks_have_the_newest_entries_in_the_order_of_user_keys(octets, seed):
    chance = random.Random(seed)
    layers = [some_changes(chance, chance.choice((1, 20, 300))) for _ in range(chance.randint(1, 4))]
    sources = tuple(packed(octets, layer, 1 << 20)[0][1] for layer in layers)
    start, end = sorted((some_user_key(chance), some_user_key(chance))) if seed % 2 else (b"", b"")
    bounds = chance.choice((ALL, (PREFIXES[0] + b"\1", PREFIXES[1] + b"\1")))
    newest = {key: (origin, layer[key]) for origin, layer in reversed(list(enumerate(layers))) for key in layer}
    keys = [
        key
        for key in sorted(newest, key=lambda key: (key[6:], key))
        if newest[key][1] and bounds[0] <= key < bounds[1] and start <= key[6:] and (not end or key[6:] < end)
    ]
    assert octets.list_index(sources, start, end, bounds) == (keys, bytes(newest[key][0] for key in keys))
    for evenly in (False, True):
        merged = octets.merge_index(sources, start, end, bounds, 400, evenly)
        assert merged == blocks.merge_index(sources, start, end, bounds, 400, evenly)
        listed = [octets.list_index((block,), b"", b"", ALL)[0] for _, block in merged]
        assert [key for each in listed for key in each] == keys
        assert [last for last, _ in merged] == sorted({each[-1][6:] for each in listed})
        assert all(len(block) <= 400 + 3 * (10 + len(last)) for last, block in merged)  # A user key has 4 entries.
    with_deletions = octets.merge_index(sources, b"", b"", None, 300, False)
    assert with_deletions == packed(octets, {key: record for key, (_, record) in newest.items()}, 300)
    later = [key[6:] for key in layers[0] if key[6:] >= end]
    assert octets.first_index_key(sources[0], end) == min(later, default=None)


def test_many_keys_are_sorted_like_few(octets):
    chance = random.Random(1)
    changes = {PREFIXES[0] + b"\0\0shared/%d" % chance.randrange(10**9): b"r" for _ in range(5000)}
    ((_, block),) = packed(octets, changes, 1 << 20)
    assert octets.list_index((block,), b"", b"", ALL)[0] == sorted(changes)


def test_a_user_key_is_found_among_routing_keys(octets):
    chance = random.Random(2)
    user_keys = sorted(some_user_key(chance) for _ in range(50))
    keys = [chance.randbytes(2) + key for key in user_keys]
    for key in [b"", b"z", *user_keys]:
        assert octets.seek_user_key(keys, key) == bisect_left(user_keys, key)


def test_a_key_without_a_slot_is_omitted_and_invalid_parts_are_refused(octets):
    assert octets.pack_index(((PREFIXES[0], (b"a",), (b"r",)),), 100) == []
    with pytest.raises(ValueError, match="a record for each key"):
        octets.pack_index(((PREFIXES[0], (b"abc",), ()),), 100)
    with pytest.raises(OverflowError):
        octets.pack_index(((PREFIXES[0], (bytes(65_536),), (b"r",)),), 100)


def test_a_malformed_block_is_never_read_beyond_its_end(octets):
    ((_, block),) = packed(octets, some_changes(random.Random(3), 8), 1 << 20)
    for size in range(len(block)):
        with pytest.raises(ValueError, match="no block"):
            octets.list_index((block[:size],), b"", b"", ALL)
    for bit in range(8 * 40):
        damaged = (int.from_bytes(block, "little") ^ 1 << bit).to_bytes(len(block), "little")
        with suppress(ValueError):
            assert sum(map(len, octets.list_index((damaged,), b"", b"", ALL)[0])) < len(block)
