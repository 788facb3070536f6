"""One voter answers the first page of a linearizable scan, unless the leaders would be faster."""

from collections import Counter

import attrs
import pytest

from shardraft.config import HostConfig, RaftConfig
from shardraft.errors import DeadlineExceeded, Overloaded, Unimplemented, Unreachable
from shardraft.kv.commands import ANY_REVISION, PUT_EXPIRING, with_ttl
from shardraft.requests import Consistency, ErrorReply
from shardraft.shards.keyspace import KeyRange
from shardraft.sim.network import LinkQuality
from shardraft.wire.client import decode_reply, encode_reply
from shardraft_router.core import RouterLimits
from shardraft_router.core.freshness import Demand
from shardraft_router.core.scans.first_pages import (
    AVOID_US,
    CHOICE_US,
    COMPARED_PAGES,
    IN_FLIGHT_MAX,
    LONG_RANGES_MAX,
    PAGES_AFTER_LONG,
    PAGES_AFTER_SLOW_MAX,
    SHORT_ROWS_MAX,
    WAIT_US_MAX,
)
from tests.sim.cluster import Cluster
from tests.sim.reads.read_scenarios import SCENARIOS, Lister, cluster_with_keys

LEADERS = {1, 2, 3}
WAIT_MS = RouterLimits().hedge_ms_min


@pytest.fixture
def cluster():
    return cluster_with_keys()


@pytest.fixture
def lister(cluster):
    return Lister(cluster)


def delay(cluster: Cluster, source, target, delay_us):
    cluster.world.network.special[source, target] = LinkQuality(delay_us=delay_us)


@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(name):
    SCENARIOS[name](1)


def test_routers_spread_over_the_voters_and_use_no_learner():
    cluster, voters = cluster_with_keys(learners=(1,)), Counter()
    for _ in range(18):
        lister = Lister(cluster)
        lister.core.prefer(cluster.world.learners()[0].endpoint)
        voters[lister.voter()] += 1
    assert set(voters) == LEADERS


def test_a_page_from_one_voter_has_an_age_and_advances_the_causal_token(cluster, lister):
    token = lister.core.token(Demand(is_causal=True), None)
    cluster.write(b"key/new", b"")
    began_us, cursor = lister.client.clock.now_us(), lister.plan()
    assert len(lister.read(cursor)) == 1
    assert began_us - 100 < cursor.as_of_us <= began_us
    assert lister.core.token(Demand(is_causal=True), None) != token


def test_five_voters_and_the_scans_of_transactions_use_the_leaders(lister):
    assert lister.list(allows_one_voter=False) == LEADERS
    lister.list(consistency=Consistency.STALE)
    other = Lister(cluster_with_keys(hosts=5))
    assert len(other.list()) > 1
    assert lister.core.first_pages.answered_count == other.core.first_pages.answered_count == 0


def test_unequally_near_voters_are_not_used(cluster):
    cluster.world.network.regions[3] = 1
    assert Lister(cluster).list() == LEADERS


def test_a_voter_that_leads_nothing_is_not_used():
    cluster = cluster_with_keys(shards=2)
    assert {Lister(cluster).voter() for _ in range(10)} == {cluster.leader(1), cluster.leader(2)}


def test_short_timeouts_and_slow_leaders_leave_no_time_for_a_voter(cluster, lister):
    delay(cluster, 1, lister.client.node, WAIT_US_MAX // 3)
    assert lister.list(timeout_ms=3 * WAIT_MS) == LEADERS
    assert lister.list() == LEADERS


@pytest.mark.parametrize("error", [Overloaded("busy"), Unimplemented("too old")])
def test_a_refusal_goes_to_the_leaders_at_once_and_the_voter_is_avoided(cluster, lister, error):
    refusing = []
    for _ in LEADERS:
        cursor = lister.plan()
        page = lister.step(cursor)
        ((link, request_id),) = lister.requests()
        refusing.append(link.host)
        lister.core.received(link.endpoint, ErrorReply(request_id, error), lister.client.clock.now_us())
        assert lister.read(cursor) == LEADERS
        assert page.error is None
        assert lister.list() == LEADERS
        cluster.run(seconds=1.1)
    assert set(refusing) == lister.list() == LEADERS
    cluster.run(seconds=AVOID_US / 1e6)
    lister.list()  # The router has closed its idle connections.
    assert len(lister.list()) == 1


@pytest.mark.parametrize("fault", ["paused", "isolated", "crashed"])
def test_a_failed_follower_delays_one_list(cluster, lister, fault):
    voter = lister.voter()
    for shard in (1, 2, 3):
        if cluster.leader(shard) == voter:
            cluster.answer(cluster.transfer(voter % 3 + 1, shard))
    cursor, began_ms = lister.plan(), cluster.now_ms
    if fault == "paused":
        cluster.world.processes[voter].pause(5_000_000)
    else:
        {"isolated": cluster.isolate, "crashed": cluster.crash}[fault](voter)
    assert voter in lister.read(cursor)
    assert cluster.now_ms - began_ms < 2 * WAIT_MS
    began_ms = cluster.now_ms
    lister.list()
    assert cluster.now_ms - began_ms < WAIT_MS / 2


def test_an_unanswered_page_goes_to_the_leaders_and_a_late_reply_is_ignored(cluster, lister):
    cluster.world.processes[lister.voter()].pause(4_000 * WAIT_MS)
    assert lister.list() == LEADERS
    assert lister.core.first_pages.answered_count == 1
    cluster.run(seconds=1.1)
    assert lister.list() == LEADERS, "the leaders were slow too"


def test_a_voter_that_is_slower_than_the_leaders_is_avoided(cluster, lister):
    voter = lister.voter()
    delay(cluster, voter % 3 + 1, voter, 10_000)
    for _ in range(2 * COMPARED_PAGES):
        lister.list()
    assert lister.voter() != voter


@pytest.mark.parametrize("limit", [None, 20])
def test_the_leaders_answer_a_range_for_as_long_as_it_has_ttls(cluster, lister, limit):
    def list_offers():
        cursor = lister.plan(limit=limit, keys=KeyRange(b"offer/", b"offer0"))
        page, asked = lister.step(cursor), len(lister.requests())
        cluster.wait(page)
        lister.step(cursor)
        return asked, [round(ttl_ms / 1000) for *_, ttl_ms in cursor.take_rows()]

    cluster.wait(
        *[cluster._write(PUT_EXPIRING, b"offer/%d" % n, with_ttl(5_000), ANY_REVISION, None, 10) for n in range(12)]
    )
    cluster.run(seconds=2)
    assert list_offers() == (1, [3] * 12)
    for _ in range(PAGES_AFTER_LONG + 1):
        assert list_offers() == (3, [3] * 12)
    assert len(lister.list()) == 1, "other ranges still go to one voter"
    cluster.run(seconds=3.5)
    assert [list_offers(), list_offers()] == [(3, []), (1, [])]


def test_leaders_with_leases_answer_every_list():
    lister = Lister(cluster_with_keys(config=HostConfig(raft=RaftConfig(lease_ms=400))))
    assert [lister.list() for _ in range(3)] == [LEADERS] * 3
    assert decode_reply(encode_reply(lister.core._links.of(1).map_reply)).uses_leases


def test_voters_are_tried_ever_more_rarely_while_all_are_slower():
    cluster = cluster_with_keys(config=HostConfig(raft=RaftConfig(lease_ms=400)))
    lister = Lister(cluster)
    for link in lister.core._links.voter_links():  # Otherwise the router would not try the voters at all.
        link.map_reply = attrs.evolve(link.map_reply, uses_leases=False)
    for host in LEADERS:
        delay(cluster, host % 3 + 1, host, 10_000)
    pages = lister.core.first_pages
    pages._pages_after_slow = PAGES_AFTER_SLOW_MAX // 2
    for expected in (PAGES_AFTER_SLOW_MAX // 2, PAGES_AFTER_SLOW_MAX, PAGES_AFTER_SLOW_MAX):
        assert [len(lister.list()) for _ in range(COMPARED_PAGES + 1)] == [1] * COMPARED_PAGES + [3]
        assert pages._leader_pages_due == expected
        pages._leader_pages_due = 0


def test_an_outage_raises_the_same_error_as_at_the_leaders(cluster):
    listers = {True: Lister(cluster), False: Lister(cluster)}
    for host in LEADERS:
        cluster.isolate(host)
    cluster.run(seconds=2)
    for allows_one_voter, lister in listers.items():
        with pytest.raises(Unreachable):
            lister.list(timeout_ms=500, allows_one_voter=allows_one_voter)


def test_closing_fails_the_sent_and_the_unsent_pages(lister):
    pages = [lister.step(lister.plan()), lister.plan().step(lister.client.clock.now_us() + 10**6)]
    lister.core.close()
    assert all(isinstance(page.error, DeadlineExceeded) for page in pages)


@pytest.mark.heavy
def test_long_lists_go_to_the_leaders(cluster, lister):
    cluster.wait(*[cluster.put(b"key/long-%d" % number, b"") for number in range(SHORT_ROWS_MAX)])
    assert len(lister.list()) == 1
    assert [len(lister.list(limit=SHORT_ROWS_MAX)) for _ in range(PAGES_AFTER_LONG + 1)] == [3] * PAGES_AFTER_LONG + [1]
    assert [len(lister.list(limit=limit)) for limit in (None, 5, None, 5)] == [3, 1, 3, 1]
    answered_count = lister.core.first_pages.answered_count
    for number in range(LONG_RANGES_MAX):
        cluster.wait(lister.step(lister.plan(keys=KeyRange(b"key/", b"z%d" % number))))
    assert len(lister.core.first_pages._voter_limits) == LONG_RANGES_MAX
    assert lister.core.first_pages.answered_count <= answered_count + 1


def test_a_burst_overflows_to_the_leaders(cluster, lister):
    cluster.wait(*[lister.step(lister.plan()) for _ in range(IN_FLIGHT_MAX + 3)])
    assert lister.core.first_pages.answered_count == IN_FLIGHT_MAX


def test_the_leaders_are_asked_again_at_intervals(cluster, lister):
    lister.voter()
    cluster.run(seconds=1.1 * CHOICE_US / 1e6)
    assert [len(lister.list()) for _ in range(COMPARED_PAGES + 1)] == [1] * (COMPARED_PAGES - 1) + [3, 1]
