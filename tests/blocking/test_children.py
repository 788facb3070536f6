"""``children`` lists one level of keys, and reads few of the keys below it."""

from itertools import product
from random import Random

import anyio
import pytest

import shardraft_router
from shardraft import testing
from shardraft_router import InvalidArgument, Scan, children
from shardraft_router.blocking import open_router
from shardraft_router.children import KEYS_PER_CHILD, SCAN_KEYS_MIN


@pytest.fixture
def rows_read(monkeypatch):
    """The number of rows that each scan has fetched."""
    counts, read_page = {}, Scan._read_page

    async def counting(scan):
        rows = await read_page(scan)
        counts[scan] = counts.get(scan, 0) + len(rows)
        return rows

    monkeypatch.setattr(Scan, "_read_page", counting)
    return counts.values()


def test_children_are_the_keys_cut_off_behind_their_next_separator(router, monkeypatch):
    monkeypatch.setattr(children, "KEYS_PER_CHILD", 3)
    monkeypatch.setattr(children, "SCAN_KEYS_MIN", 2)
    random = Random(1)
    words = [b"\xff" + bytes(word) for length in range(5) for word in product(b"\0/0\xff", repeat=length)]
    keys = random.sample(words, 80)
    router.put_many(dict.fromkeys(keys, b""))
    for _ in range(60):
        prefix, separator = random.choice(words[:5]), random.choice([b"/", b"//", b"\xff", b"\0"])
        after, limit = random.choice([None, b"", random.choice(words)]), random.choice([None, None, 0, 1, 3])
        names = {b"".join(key[len(prefix) :].partition(separator)[:2]) for key in keys if key.startswith(prefix)}
        listed = [prefix + name for name in sorted(names) if name or not prefix.endswith(separator)]
        expected = [child for child in listed if child > (after or b"")][:limit]
        assert router.children(prefix, separator, after=after, limit=limit) == expected


def test_large_subtrees_are_skipped(router, rows_read):
    router.put_many({f"deep/{name}/{number}": b"" for name in "abcdefg" for number in range(KEYS_PER_CHILD + 1)})
    assert router.children("deep/") == [b"deep/%c/" % name for name in b"abcdefg"]
    short, long = SCAN_KEYS_MIN, KEYS_PER_CHILD
    assert list(rows_read) == [short, long, long, short, long, short, short, 0]


def test_small_subtrees_are_read_instead_of_skipped(router, rows_read):
    router.put_many({f"wide/{name:02}/{number}": b"" for name in range(40) for number in range(50)})
    assert len(router.children("wide/")) == 40
    assert len(rows_read) == 4


def test_scans_stay_short_where_hosts_read_the_values(rows_read):
    with (
        testing.cluster(hosts=1, partitioning="range") as hosts,
        open_router(hosts.endpoints, timeout_seconds=60) as router,
    ):
        router.put_many({f"wide/{name}/{number}": b"" for name in range(4) for number in range(50)})
        assert len(router.children("wide/")) == 4
    assert max(rows_read) == SCAN_KEYS_MIN


def test_a_flat_directory_takes_few_scans_of_a_bounded_size(router, rows_read, monkeypatch):
    monkeypatch.setattr(children, "SCAN_KEYS_MAX", 900)
    keys = [b"flat/%03d" % number for number in range(1000)]
    router.put_many(dict.fromkeys(keys, b""))
    assert router.children("flat/") == keys
    assert list(rows_read) == [SCAN_KEYS_MIN, 900, 100 - SCAN_KEYS_MIN]


def test_a_bucket_lists_text_without_its_prefix_in_both_clients(cluster, router):
    files = router.bucket("files/")
    files.put_many({"a": 1, "a/b": 2, "ü/": 3, "ü/c/d": 4})
    assert files.children(policy=router.causal()) == ["a", "a/", "ü/"]
    assert files.children(after="a", limit=1) == ["a/"]

    async def main():
        async with shardraft_router.open_router(cluster.endpoints, timeout_seconds=60) as other:
            return await other.bucket("files/").children("ü/")

    assert anyio.run(main) == ["ü/c/"]


@pytest.mark.parametrize(("name", "value"), [("separator", ""), ("separator", None), ("after", 1), ("limit", -1)])
def test_an_invalid_argument_is_named(router, name, value):
    with pytest.raises((TypeError, InvalidArgument), match=name):
        router.children("a/", **{name: value})
