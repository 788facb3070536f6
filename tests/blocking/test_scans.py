"""A short list of the blocking client enters the driver once."""

from unittest import mock

import pytest

from shardraft import testing
from shardraft_router.blocking import open_router
from shardraft_router.blocking.signals import SIGNALS

ENTRIES = {b"key/%d" % number: b"value" for number in range(5)}


@pytest.fixture(scope="module")
def router():
    with testing.cluster(hosts=1, shards=4) as cluster, open_router(cluster.endpoints, timeout_seconds=60) as opened:
        opened.put_many(ENTRIES)
        yield opened


def test_only_waiting_for_a_page_enters_the_driver(router):
    with mock.patch.object(SIGNALS, "hold", wraps=SIGNALS.hold) as hold:
        with router.scan(prefix="key/", limit=1) as scan:
            assert hold.call_count == 0
            items = scan.items()
            assert next(items).key == b"key/0"
            hold.reset_mock()
            assert list(items) == []
        assert hold.call_count == 0


def test_closing_a_scan_drops_its_fetched_rows(router):
    with router.scan(prefix="key/") as scan:
        assert next(scan) == (b"key/0", b"value")
    assert list(scan) == []
