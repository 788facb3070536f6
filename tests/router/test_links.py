"""The core's table of links, and its choice of links for watches."""

from random import Random

import pytest

from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft_router.core.routing import covers
from shardraft_router.core.routing.confirmation import ConfirmationAttempt
from shardraft_router.core.routing.covers import SECOND_HOSTS_MAX, cover_first
from shardraft_router.core.routing.holds import (
    FAILED_UNUSED_US_MAX,
    IDLE_US_MAX,
    MAPS,
    PROBE,
    RECONNECT,
    SEARCH,
    SEED,
    UNUSED_US_MAX,
)
from shardraft_router.core.routing.links import Links

START_US = 10 * IDLE_US_MAX


def map_of(hosts, shards=1):
    addresses = tuple(HostAddress(host, f"node{host}:7400") for host in range(1, hosts + 1))
    return ShardMap.bootstrap(bytes(16), addresses, shards, voters_max=3)


def links_to(shard_map):
    links = Links(["node1:7400"], Random(0))
    links.connected("node1:7400", 1, 0, 0)
    links.adopt(shard_map)
    return links


def keep(links, link, now_us):
    """Treat ``link`` as the leader of a call, as the core does."""
    link.kept_us = now_us
    links.keep(link, now_us)


def test_a_host_stays_reachable_when_a_balanced_address_leads_to_another():
    links = Links(["service:7400"], Random(0))
    seed = links.connected("service:7400", 2, 0, 0)
    links.adopt(map_of(3))
    links.disconnected(seed, "not needed")
    links.connected("service:7400", 3, 0, 0)
    assert [links.of(host).endpoint for host in (2, 3)] == ["node2:7400", "service:7400"]


@pytest.mark.parametrize(("idle_us", "is_kept"), [(IDLE_US_MAX - 1, True), (IDLE_US_MAX, False)])
def test_a_link_that_was_needed_again_is_kept_until_the_idle_limit(idle_us, is_kept):
    links = links_to(map_of(3))
    leader, again_us = links.of(2), START_US + UNUSED_US_MAX
    keep(links, leader, START_US)
    links.release_unused([], again_us)
    assert leader not in links.holds.leaders
    keep(links, leader, again_us)
    links.release_unused([], again_us + idle_us)
    assert (leader in links.holds.leaders) == is_kept


@pytest.mark.parametrize(("unused_us", "is_dialed"), [(FAILED_UNUSED_US_MAX - 1, True), (FAILED_UNUSED_US_MAX, False)])
def test_a_failed_host_is_dialed_only_while_a_recent_call_has_needed_it(unused_us, is_dialed):
    links = links_to(map_of(3))
    leader = links.of(2)
    keep(links, leader, START_US)
    assert leader.endpoint in links.wanted()
    links.disconnected(leader, "refused")
    links.release_unused([], START_US + unused_us)
    assert (leader.endpoint in links.wanted()) == is_dialed


def test_a_link_is_wanted_exactly_while_it_has_a_hold_or_an_unanswered_request():
    links = links_to(map_of(3))
    links.use(links.of(1), 0)
    link = links.connected("node2:7400", 2, 0, 0)
    links.dial(link, PROBE)
    links.dial(link, SEARCH)
    links.holds.drop(link, PROBE)
    assert link.endpoint in links.wanted()
    link.pending[1] = ConfirmationAttempt()
    links.holds.drop(link, SEARCH)
    assert link.endpoint in links.wanted()
    link.pending.clear()
    assert link.endpoint not in links.wanted()


def test_a_seed_is_held_for_the_start_then_for_maps_and_then_to_reconnect():
    links = Links(["node1:7400"], Random(0))
    (seed,) = links.seeds

    def purposes():
        links.wanted()
        return [purpose for purpose in (SEED, MAPS, RECONNECT) if seed in links.holds.of(purpose)]

    links.dial_seeds(0, 0)
    assert purposes() == [SEED]
    links.connected(seed.endpoint, 1, 0, 0)
    links.adopt(map_of(3))
    assert purposes() == [SEED]
    links.use(seed, 0)
    assert purposes() == []
    links.release_unused([], UNUSED_US_MAX)
    assert purposes() == [MAPS]
    links.disconnected(seed, "reset")
    assert purposes() == [RECONNECT]


def test_the_holds_of_a_failover_follow_the_voters():
    links = links_to(map_of(4))
    keep(links, links.of(4), START_US)
    links.keep_all_voters(START_US)
    for hosts in 3, 5:
        links.adopt(map_of(hosts))
        assert set(links.wanted()) == {address.endpoint for address in map_of(hosts).hosts}


@pytest.mark.replaces_code
def test_the_search_for_a_cover_tries_a_limited_number_of_second_hosts(monkeypatch):
    seconds, completed = set(), covers._completed
    monkeypatch.setattr(covers, "_completed", lambda start, held: seconds.add(start[1]) or completed(start, held))
    shard_map = map_of(3 * SECOND_HOSTS_MAX, shards=SECOND_HOSTS_MAX)
    cover = cover_first(links_to(shard_map).voter_links(), shard_map, 1)[:SECOND_HOSTS_MAX]
    assert len(seconds) == SECOND_HOSTS_MAX
    hosts = {link.host for link in cover}
    assert all(hosts & {member.host for member in each.membership.members} for each in shard_map.shards)
