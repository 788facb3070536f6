"""When and where a host looks for peers that may have moved."""

from itertools import pairwise

import attrs
import pytest

from shardraft.host.control.address_search import (
    CONNECTED_PEERS_ASKED_MAX,
    PAUSE_POLLS_MAX,
    AddressChange,
    AddressSearch,
)
from shardraft.host.events import HostDiscovered
from shardraft.shards.shard_map import HostAddress
from tests.host.cluster import Cluster

CONNECTED = (2, 3, 4)


@pytest.fixture
def book():
    """The address book of host 1, in a cluster of five."""
    book = Cluster().processes[1].host.addresses
    for host in (4, 5):
        book.host_discovered(HostDiscovered(0, host, f"old:{host}"))
    return book


def test_nothing_is_asked_about_connected_or_fenced_peers_or_after_a_brief_disconnect(book):
    search = AddressSearch(book, ("seed:1",))
    assert not any(search.poll(connected) for connected in (book.others, CONNECTED, book.others, book.others))
    book.is_fenced = lambda host: host == 5
    assert not any(search.poll(CONNECTED) for _ in range(3))


def test_searches_for_a_dead_host_back_off_until_it_announces_an_address(book):
    search = AddressSearch(book, ())
    polls = [number for number in range(50) if search.poll(CONNECTED)]
    assert [later - earlier for earlier, later in pairwise(polls)] == [1, 2, 4, 8, PAUSE_POLLS_MAX, PAUSE_POLLS_MAX]
    search.hello_received(5, "new:5")
    assert "new:5" in search.poll(CONNECTED)


def test_connected_peers_are_asked_in_rotation(book):
    search = AddressSearch(book, ("seed:1",))
    _, first, second = (set(search.poll(CONNECTED)) for _ in range(3))
    assert len(first - {"seed:1", "old:5"}) == CONNECTED_PEERS_ASKED_MAX
    assert first | second == {"seed:1", *map(book.endpoint_of, book.others)}


def test_only_a_hosts_own_map_changes_its_address(book):
    search = AddressSearch(book, ())
    search.poll(CONNECTED)
    received = attrs.evolve(book.shard_map, hosts=(*book.shard_map.hosts[:4], HostAddress(5, "new:5")))
    assert [search.further_endpoints(received) for _ in range(2)] == [["new:5"], []]
    assert search.change_in(2, received) is None
    assert search.change_in(5, received) == AddressChange(5, "old:5", "new:5")


def test_a_late_result_neither_replaces_a_newer_address_nor_adds_a_host(book):
    assert book.replace_address(5, "old:5", "new:5")
    assert not book.replace_address(5, "old:5", "late:5")
    assert not book.replace_address(6, "", "late:6")
    assert (book.endpoint_of(5), book.knows(6)) == ("new:5", False)
