"""Watches and in-memory replicas while the voters are gone, and while learners restart."""

from collections import Counter

import attrs
import pytest

from shardraft.errors import Unavailable
from shardraft.requests import ChangesRequest, Consistency, ScanRequest
from shardraft.shards.directory import Directory
from shardraft.shards.keyspace import prefix_range
from shardraft.sim.network import both_ways
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft_router.core.freshness import Demand
from shardraft_router.core.routing.proof_search import ProofNeed
from shardraft_router.core.watches.local_replica import ReplicaOptions
from tests.router.cluster import FakeCluster, World
from tests.sim.cluster import Cluster
from tests.sim.routing.test_letting_go import dials_of
from tests.sim.routing.test_replica_choice import VOTERS, client_in, read
from tests.sim.watches.test_local_replicas import is_local, open_replica
from tests.sim.watches.test_watches import LEARNER, SHORT_LOG, cut_logs, requests_to, take, watch

pytestmark = pytest.mark.heavy

FIVE_MINUTES = Demand(300_000_000)

# The numbers in docs/protocol/watches.md, docs/protocol/routing.md and docs/protocol/tree.md. They are not imported,
# so that a changed constant of the product fails these tests.
VISITS_MAX = 3
CHECKS_MAX = 32
LEARNERS_PER_PAUSE = 20
SEARCH_PAUSE_US_MIN = 5_000_000
LATE_SEARCH_INTERVAL_SECONDS_MIN = 30
OMITTED_SECONDS_MAX = 600
OMITTED_TRIES_MAX = 12
ALONE_ROUNDS_MIN = 2
RELEASE_SECONDS = 11
"""A connection hold expires after 5 s without use, and the router may notice that 5 s later."""


def tree(*learners, **options):
    cluster = Cluster(learners=learners, **options)
    cluster.write(b"w/a", b"1")
    cluster.settle()
    cluster.run(seconds=1)
    return cluster


def start_watch(client, **options):
    watcher = client.core.watches.open(prefix_range(b"w/"), lambda: None, **options)
    client.pump()
    return watcher


def fleet(cluster, size):
    clients = [client_in(cluster) for _ in range(size)]
    watchers = [start_watch(client) for client in clients]
    cluster.run(seconds=RELEASE_SECONDS + 1)
    return clients, watchers


def connections(cluster, *clients):
    """Return how many of ``clients`` are connected to each node."""
    endpoints = [endpoint for client in clients for endpoint, is_up in client.connections().items() if is_up]
    return Counter(cluster.world.process_at(endpoint).node for endpoint in endpoints)


def most_connections(cluster, clients, seconds):
    most = 0
    for _ in range(10 * seconds):
        cluster.run(seconds=0.1)
        most = max(most, connections(cluster, *clients).total())
    return most


def await_next_change(cluster, watchers, seconds_max):
    cluster.write(b"w/a", b"2")
    cluster.run_until(lambda: all(watcher.backlog for watcher in watchers), seconds_max=seconds_max)


@pytest.mark.parametrize(("parts", "seconds"), [(0, 60), (2, 30), pytest.param(0, 3_600, marks=pytest.mark.nightly)])
def test_a_fleet_keeps_its_connections_through_an_outage_of_all_voters(parts, seconds):
    cluster = tree(2, 2, shards=2, parts=parts)
    clients, watchers = fleet(cluster, 12)
    before = connections(cluster, *clients)
    cluster.crash(*VOTERS)
    assert most_connections(cluster, clients, 40) <= before.total() + VISITS_MAX * len(clients)
    cluster.run_until(lambda: connections(cluster, *clients) == before)
    dials = [dials_of(client) for client in clients]
    polls = [requests_to(cluster, node, ChangesRequest) for node in cluster.learners()]
    assert most_connections(cluster, clients, seconds) <= 2 * before.total()
    searches_max = 1 + seconds // LATE_SEARCH_INTERVAL_SECONDS_MIN
    assert max(each[node] for each in dials for node in [*VOTERS, *cluster.learners()]) <= searches_max
    assert sum(map(len, polls)) <= before.total() * seconds / 5
    cluster.restart(*VOTERS)
    await_next_change(cluster, watchers, 3)
    cluster.run(seconds=RELEASE_SECONDS + 4)
    assert connections(cluster, *clients) == before


@pytest.mark.replaces_code
@pytest.mark.parametrize(("connect_seconds", "seconds_max"), [(0, 15), (3, 90)])
def test_a_search_passes_silent_addresses_and_later_waits_for_a_slow_one(connect_seconds, seconds_max):
    cluster = tree(12)
    (client,), watchers = fleet_at_learners(cluster, 1, VOTERS, is_firewalled=True)
    (own,) = connections(cluster, client)
    last = [link.endpoint for link in client.core._replicas.ranking.order if link.tier and not link.up][-1]
    connect = client._connect
    client._connect = lambda each: each == last and cluster.world.agenda.after(connect_seconds * 10**6, connect, each)
    cluster.isolate(own)
    cluster.write(b"w/a", b"2")

    def has_change():
        assert len(client.connections()) <= 1 + VISITS_MAX
        return watchers[0].backlog

    cluster.run_until(has_change, seconds_max=seconds_max)


@pytest.mark.parametrize("is_firewalled", [False, True])
def test_watches_find_the_only_learner_that_is_not_cut_off(is_firewalled):
    cluster = tree(2, 2)
    clients = [client_in(cluster, seeds=cluster.learners()) for _ in range(6)]
    cluster.world.cut(both_ways([client.node for client in clients], VOTERS if is_firewalled else []))
    watchers = [start_watch(client) for client in clients]
    cluster.run(seconds=RELEASE_SECONDS)
    for learner in cluster.learners()[1:]:
        cluster.isolate(learner)
    await_next_change(cluster, watchers, 6.5)


@pytest.mark.parametrize("learners", [(), (2,)])
def test_a_fleet_does_not_stay_connected_to_a_voter_without_a_quorum(learners):
    cluster = tree(*learners, hosts=5)
    clients, watchers = fleet(cluster, 6)
    cluster.crash(1, 2, 3)
    cluster.run(seconds=25)
    for _ in range(6):
        cluster.run(seconds=5)
        cluster.run_until(lambda: connections(cluster, *clients).total() == len(clients), seconds_max=3)
    cluster.restart(1)
    await_next_change(cluster, watchers, 3)


@pytest.mark.parametrize(("fault", "seconds_max"), [("crash", 15), ("partition", 40), ("firewall", 90)])
def test_a_watch_leaves_a_learner_that_stays_cut_off_after_an_outage(fault, seconds_max):
    cluster = tree(2)
    client = client_in(cluster, seeds=cluster.learners())
    firewall = both_ways([client.node], VOTERS if fault == "firewall" else [])
    cluster.world.cut(firewall)
    watcher = start_watch(client)
    cluster.run(seconds=RELEASE_SECONDS + 1)
    (learner,) = connections(cluster, client)
    for voter in VOTERS:
        (cluster.isolate if fault == "partition" else cluster.crash)(voter)
    cluster.run(seconds=40)
    cluster.heal()
    cluster.world.cut(firewall)
    cluster.isolate(learner)
    await_next_change(cluster, [watcher], seconds_max)


def test_a_fleet_returns_after_all_learners_restart_during_an_outage():
    cluster = tree(2, 2)
    clients, watchers = fleet(cluster, 8)
    before = connections(cluster, *clients)
    cluster.crash(*VOTERS)
    cluster.run(seconds=15)
    cluster.crash(*cluster.learners())
    cluster.run(seconds=5)
    cluster.restart(*cluster.learners())
    cluster.run(seconds=60)
    assert connections(cluster, *clients) == before
    cluster.restart(*VOTERS)
    await_next_change(cluster, watchers, 3)


def test_watchers_do_not_dial_the_learners_that_the_directory_omits():
    cluster = tree(1, 5)
    clients, watchers = fleet(cluster, 8)
    _, last, *departed = cluster.learners()
    cluster.crash(*departed)
    cluster.run(seconds=45)
    assert connections(cluster, *clients)[last]
    dials = [dials_of(client) for client in clients]
    cluster.crash(last)
    await_next_change(cluster, watchers, 1)
    cluster.crash(*VOTERS)
    cluster.run(seconds=40)
    assert not any(each[node] for each in dials for node in departed)


def watch_after_a_departure(seconds):
    """Return a cluster, a client that reaches only ``LEARNER``, its watcher, and a learner that has been down."""
    cluster = tree(2, hosts=1)
    client, other = client_in(cluster, seeds=[LEARNER]), cluster.learners()[1]
    cluster.world.cut(both_ways([client.node], [1]))
    watcher = start_watch(client)
    cluster.run(seconds=3)
    cluster.crash(other)
    cluster.run(seconds=seconds)
    return cluster, client, watcher, other


@pytest.mark.parametrize(("fault", "seconds_max"), [("crash", 5), ("silence", 20), ("cut-off", 90)])
def test_a_watch_finds_a_rebooted_learner_that_is_not_listed_again_yet(fault, seconds_max):
    cluster, client, watcher, other = watch_after_a_departure(70)
    cluster.restart(other)
    (cluster.crash if fault == "crash" else cluster.isolate)(LEARNER)
    cluster.world.cut(both_ways([client.node], [LEARNER] if fault == "silence" else []))
    await_next_change(cluster, [watcher], seconds_max)


@pytest.mark.parametrize("margin_seconds", [-10, 70])
def test_a_search_tries_a_learner_only_if_it_departed_shortly_before_the_outage(margin_seconds):
    cluster, client, _, other = watch_after_a_departure(OMITTED_SECONDS_MAX + margin_seconds)
    cluster.crash(LEARNER)
    cluster.run(seconds=90)
    dials = dials_of(client)
    cluster.run(seconds=45)
    assert bool(dials[other]) == (margin_seconds < 0)


@pytest.mark.heavy
def test_a_search_after_a_large_scale_in_tries_only_a_few_departed_learners_at_a_time():
    cluster = tree(1, OMITTED_TRIES_MAX + 4, hosts=1)
    client, departed = client_in(cluster, seeds=[LEARNER]), cluster.learners()[1:]
    cluster.world.cut(both_ways([client.node], [1]))
    start_watch(client)
    cluster.run(seconds=3)
    cluster.crash(*departed)
    cluster.run(seconds=90)
    dials = dials_of(client)
    cluster.crash(LEARNER)
    cluster.run_until(
        lambda: any(need.is_repeated for need in client.core._replicas.proof_search.needs), seconds_max=45
    )
    assert len([node for node in departed if dials[node]]) == OMITTED_TRIES_MAX
    cluster.run_until(lambda: all(dials[node] for node in departed), seconds_max=300)


@pytest.mark.parametrize("is_reopened", [False, True])
def test_a_search_includes_the_learners_that_a_list_omits_just_before_the_proofs_end(is_reopened):
    cluster = tree(2)
    client = client_in(cluster, seeds=[LEARNER])
    cluster.world.cut(both_ways([client.node], VOTERS))
    client.core.prefer(cluster.process(LEARNER).endpoint)
    watcher = start_watch(client)
    cluster.run(seconds=3)
    # A voter that has not noticed its partition yet lists only the learners that are still below it.
    link = client.core._replicas.preferred
    link.map_reply = attrs.evolve(link.map_reply, directory=Directory(link.map_reply.directory.entries[:1]))
    client.core._map_received(link, link.map_reply, client.clock.now_us())
    client.pump()
    cluster.isolate(LEARNER)
    if is_reopened:
        watcher.close()
        cluster.run(seconds=15)
        watcher = start_watch(client, token=watcher.token)
    await_next_change(cluster, [watcher], 15)


def test_watches_that_fail_one_after_another_do_not_each_cause_a_search():
    cluster = tree(1)
    client = client_in(cluster)
    watchers = [start_watch(client, outage_us_max=seconds * 10**6) for seconds in range(60, 120, 3)]
    cluster.run(seconds=2)
    cluster.crash(*VOTERS)
    cluster.run(seconds=60)
    dials = dials_of(client)
    cluster.run(seconds=65)
    assert all(isinstance(watcher.error, Unavailable) for watcher in watchers)
    assert dials[1] <= 4


def test_a_search_begins_when_a_call_finds_that_a_voter_has_returned():
    cluster = tree(1)
    cluster.client().core.prefer(cluster.process(LEARNER).endpoint)  # Otherwise the ranking might move the watch.
    watcher = watch(cluster)
    cluster.crash(*VOTERS)
    cluster.isolate(LEARNER)
    cluster.run(seconds=50)
    (need,) = cluster.client().core._replicas.proof_search.needs
    cluster.run_until(lambda: need.search_us > cluster.client().clock.now_us() + 25_000_000, seconds_max=45)
    cluster.restart(*VOTERS)
    await_next_change(cluster, [watcher], 12)


def test_a_watch_tries_all_learners_before_it_fails():
    cluster = tree(8)
    clients, _ = fleet_at_learners(cluster, 4, VOTERS, is_firewalled=True)
    watchers = [start_watch(client, outage_us_max=1_000_000) for client in clients]
    cluster.run(seconds=1)
    for learner in cluster.learners()[1:]:
        cluster.isolate(learner)
    await_next_change(cluster, watchers, 15)
    cluster.isolate(cluster.learners()[0])
    cluster.run_until(lambda: all(isinstance(each.error, Unavailable) for each in watchers), seconds_max=15)


def test_a_watch_searches_once_more_before_it_fails():
    cluster = tree(1)
    clients = [client_in(cluster) for _ in range(4)]
    watchers = [start_watch(client, outage_us_max=60_000_000) for client in clients]
    cluster.run(seconds=RELEASE_SECONDS)
    cluster.crash(*VOTERS)
    cluster.isolate(LEARNER)
    cluster.run(seconds=53)
    cluster.restart(*VOTERS)
    await_next_change(cluster, watchers, 15)


def test_a_watch_leaves_a_learner_that_hangs_during_an_outage():
    cluster = tree(2)
    (client,), _ = fleet(cluster, 1)
    cluster.crash(*VOTERS)
    cluster.run(seconds=20)
    (hung,) = connections(cluster, client)
    cluster.process(hung).pause(30_000_000)
    (other,) = set(cluster.learners()) - {hung}
    cluster.run_until(lambda: cluster.host(other).polls.count == 1, seconds_max=3)


def test_an_outage_counts_toward_the_limit_of_a_watch_until_a_proof_arrives():
    cluster = tree(1)
    client = cluster.client()
    impatient, patient = watch(cluster, outage_us_max=15_000_000), watch(cluster, outage_us_max=30_000_000)
    replica = open_replica(cluster, client)
    cluster.crash(*VOTERS)
    cluster.run(seconds=20)
    assert isinstance(impatient.error, Unavailable)
    assert not is_local(client, replica)
    cluster.restart(*VOTERS)
    cluster.settle()
    cluster.run_until(lambda: is_local(client, replica), seconds_max=2)
    cluster.run(seconds=20)
    assert patient.error is None


def test_watchers_spread_evenly_after_a_rolling_restart_without_dialing_a_voter():
    cluster = tree(2, 2)
    clients, watchers = fleet(cluster, 40)
    for learner in cluster.learners():
        cluster.run(seconds=5)
        cluster.crash(learner)
        cluster.run(seconds=10)
        cluster.restart(learner)
    dials = [dials_of(client) for client in clients]
    cluster.run(seconds=60)
    after = connections(cluster, *clients)
    assert after.total() == len(clients)
    assert all(3 <= after[learner] <= 18 for learner in cluster.learners()), after
    assert not any(each[voter] for each in dials for voter in VOTERS)
    await_next_change(cluster, watchers, 1)


@pytest.mark.parametrize("fault", ["crash", "isolate"])
def test_a_bounded_replica_opens_without_the_voters_only_within_its_bound(fault):
    cluster = tree(1)
    open_replica(cluster, cluster.client())
    for voter in VOTERS:
        getattr(cluster, fault)(voter)
    cluster.run(seconds=3)
    client = client_in(cluster, seeds=[LEARNER])
    began_ms = cluster.now_ms
    replica = open_replica(cluster, client, FIVE_MINUTES)
    assert cluster.now_ms - began_ms < 3_000
    assert is_local(client, replica, FIVE_MINUTES)
    assert not is_local(client, replica, Demand(3_000_000))
    strict = client.core.open_replica(ReplicaOptions(b"w/", Demand(3_000_000), 1_000_000), lambda: None)
    client.pump()
    cluster.run(seconds=10)
    assert not strict.is_loaded


def test_a_bounded_replica_opens_without_the_voters_within_a_short_timeout():
    cluster = tree(1)
    open_replica(cluster, cluster.client()).close()
    for voter in VOTERS:
        cluster.isolate(voter)
    cluster.run(seconds=3)
    client = client_in(cluster, seeds=[LEARNER])
    options = ReplicaOptions(b"w/", FIVE_MINUTES, 1_000_000, open_timeout_us=1_000_000)
    replica = client.core.open_replica(options, lambda: None)
    client.pump()
    cluster.run_until(lambda: replica.is_loaded, seconds_max=1)


def test_a_bounded_replica_opens_with_the_current_state_beside_a_learner_that_is_cut_off():
    cluster = tree(1)
    open_replica(cluster, cluster.client()).close()
    cluster.isolate(LEARNER)
    cluster.write(b"w/a", b"2")
    client = client_in(cluster, seeds=[LEARNER])
    client.core.prefer(cluster.process(LEARNER).endpoint)
    assert open_replica(cluster, client, FIVE_MINUTES).store.values == {b"w/a": b"2"}


def test_follow_starts_from_a_stale_listing_without_the_voters_and_continues_without_a_gap():
    cluster = tree(1)
    cluster.isolate(LEARNER)
    cluster.write(b"w/a", b"2")
    cluster.wait(cluster.delete(b"w/a"))
    cluster.crash(*VOTERS)
    watcher = start_watch(client_in(cluster, seeds=[LEARNER]), follows=True, policy=Consistency.STALE)
    assert take(cluster, watcher, 1) == [(b"w/a", b"1")]
    cluster.run(seconds=30)
    cluster.heal()
    assert take(cluster, watcher, 2) == [(b"w/a", b"2"), (b"w/a", None)]


def test_the_simulator_checks_follow_from_stale_listings():
    options = SimulationOptions(seed=1, watchers=4, shards=2, learners=(1, 1), seconds=3)
    assert simulate(options).checked["stale_listings"] > 0


def test_a_later_listing_of_a_stale_follow_is_current():
    cluster = tree(1, config=SHORT_LOG)
    cluster.isolate(LEARNER)
    cluster.wait(cluster.delete(b"w/a"))
    cut_logs(cluster)
    cluster.client().core.prefer(cluster.process(LEARNER).endpoint)
    watcher = watch(cluster, follows=True, policy=Consistency.STALE)
    assert take(cluster, watcher, 2) == [(b"w/a", b"1"), (b"w/a", None)]


@pytest.mark.parametrize(("learners", "seconds_max"), [(3, 6.5), (7, 6.5)])
def test_watches_behind_a_firewall_find_the_last_learner_of_a_tier(learners, seconds_max):
    cluster = tree(learners)
    clients = [client_in(cluster, seeds=cluster.learners()) for _ in range(8)]
    cluster.world.cut(both_ways([client.node for client in clients], VOTERS))
    watchers = [start_watch(client) for client in clients]
    cluster.run(seconds=RELEASE_SECONDS)
    for learner in cluster.learners()[1:]:
        cluster.isolate(learner)
    await_next_change(cluster, watchers, seconds_max)


@pytest.mark.parametrize("are_seeds", [False, True])
def test_a_router_with_a_watch_stops_reading_from_a_learner_that_is_cut_off(are_seeds):
    cluster = tree(2)
    cluster.write(b"key", b"old")
    client = client_in(cluster, seeds=cluster.learners() if are_seeds else ())
    start_watch(client)
    cluster.run(seconds=RELEASE_SECONDS + 1)
    cluster.isolate(*connections(cluster, client))
    cluster.run(seconds=60)
    cluster.write(b"key", b"value")
    client.core.watches.close()  # Otherwise its reports would show that the learner lags.
    cluster.run(seconds=1)
    assert read(cluster, client, 12, pause=1).total() == 12


def fleet_at_learners(cluster, size, voter_seeds=(), is_firewalled=False):
    clients = [client_in(cluster, seeds=[*voter_seeds, *cluster.learners()]) for _ in range(size)]
    cluster.world.cut(both_ways([client.node for client in clients], VOTERS if is_firewalled else []))
    watchers = [start_watch(client) for client in clients]
    cluster.run(seconds=RELEASE_SECONDS + 1)
    return clients, watchers


def test_a_search_asks_a_replica_without_proofs_about_a_limited_number_of_shards():
    cluster = tree(2, shards=CHECKS_MAX + 4)
    (client,), (watcher,) = fleet_at_learners(cluster, 1, is_firewalled=True)
    (own,) = connections(cluster, client)
    (other,) = set(cluster.learners()) - {own}
    cluster.isolate(own)
    cut_us = client.clock.now_us()
    cluster.run_until(lambda: watcher.as_of_us > cut_us, seconds_max=7)
    checks = requests_to(cluster, own, ScanRequest)
    cluster.isolate(other)
    cluster.run(seconds=7)
    assert len(checks) == CHECKS_MAX


def test_the_pause_between_searches_grows_in_a_large_tree():
    learners = dict.fromkeys(range(100, 100 + 3 * LEARNERS_PER_PAUSE), 1)
    world = World(FakeCluster(shards=1, learners=learners)).ready()
    world.refuse = lambda endpoint, request: Unavailable("no proof") if isinstance(request, ScanRequest) else None
    replicas, need = world.core._replicas, ProofNeed(1, 0)
    replicas.need()
    replicas.proof_search.add(need, world.now_us, world.now_us)
    world.pass_time(1)
    assert len(world.sent) == len(learners) + len(VOTERS)
    assert need.search_us - need.searched_us == 3 * SEARCH_PAUSE_US_MIN


def test_a_watch_does_not_return_to_a_learner_that_is_still_cut_off():
    cluster = tree(2)
    (client,), watchers = fleet_at_learners(cluster, 1)
    (own,) = connections(cluster, client)
    cluster.isolate(own)
    await_next_change(cluster, watchers, 6)
    polls = requests_to(cluster, own, ChangesRequest)
    cluster.run(seconds=50)
    assert not polls
    cluster.heal()
    cluster.run_until(lambda: polls, seconds_max=45)


def test_without_any_proof_a_watch_gets_the_changes_of_a_learner_that_is_ahead():
    cluster = tree(2)
    (client,), (watcher,) = fleet_at_learners(cluster, 1)
    before = connections(cluster, client)
    cluster.isolate(*before)
    cluster.run(seconds=0.1)
    cluster.write(b"w/a", b"2")
    cluster.run(seconds=0.1)
    cluster.crash(*VOTERS)
    cluster.run_until(lambda: watcher.backlog, seconds_max=15)
    cluster.run_until(lambda: connections(cluster, client) == before, seconds_max=20)


def test_a_router_reports_a_long_outage_and_its_end_once():
    cluster = tree(2, shards=2)
    (client,), (watcher,) = fleet(cluster, 1)
    replica, reports = open_replica(cluster, client), []
    client.core.watches.report_outages(lambda *report: reports.append(report))
    for seconds, expected in (5, []), (30, [True, False]):
        cluster.crash(*VOTERS)
        cluster.run(seconds=seconds)
        cluster.restart(*VOTERS)
        cluster.run(seconds=8)
        assert [has_begun for has_begun, _ in reports] == expected
    assert "again" in reports[1][1]
    cluster.crash(*VOTERS)
    cluster.run(seconds=15)
    watcher.close()
    replica.close()
    client.pump()
    dials = dials_of(client)
    cluster.run(seconds=30)
    assert (len(reports), "have ended" in reports[-1][1]) == (4, True)
    assert not any(dials[node] for node in cluster.learners())


@pytest.mark.parametrize("tiers", [(12,), (3, 9)])
def test_a_watch_starts_behind_a_firewall_although_most_learners_are_cut_off(tiers):
    cluster = tree(*tiers)
    for learner in cluster.learners()[1:]:
        cluster.isolate(learner)
    clients = [client_in(cluster, seeds=cluster.learners()) for _ in range(8)]
    cluster.world.cut(both_ways([client.node for client in clients], VOTERS))
    watchers = [start_watch(client, follows=True) for client in clients]
    cluster.run_until(lambda: all(watcher.backlog for watcher in watchers))


@pytest.mark.parametrize(("parts", "survivors"), [(0, ()), (2, ()), (0, (1,))])
def test_routers_that_are_given_only_learners_dial_them_rarely_during_an_outage(parts, survivors):
    cluster = tree(2, 1, shards=2, parts=parts)
    clients, watchers = fleet_at_learners(cluster, 4)
    cluster.crash(*VOTERS.difference(survivors))
    cluster.run(seconds=20)
    dials = [dials_of(client) for client in clients]
    cluster.run(seconds=45)
    assert max(each[node] for each in dials for node in cluster.learners()) <= 3
    cluster.restart(*VOTERS.difference(survivors))
    await_next_change(cluster, watchers, 3)
    cluster.run(seconds=10)
    assert not any(link.is_guest for node in cluster.learners() for link in parent_links(cluster, node))


@pytest.mark.replaces_code
@pytest.mark.parametrize(("dead", "hellos_max"), [(0, 11), (2, 15)])
def test_a_learner_asks_about_one_sibling_per_round_during_an_outage(monkeypatch, dead, hellos_max):
    cluster = tree(5)
    (client,), _ = fleet_at_learners(cluster, 1)
    (learner,) = connections(cluster, client)
    siblings = [node for node in cluster.learners() if node != learner]
    cluster.crash(*VOTERS, *siblings[:dead])
    cluster.run(seconds=15)
    process, dialed = cluster.process(learner), []
    dial = process.on_dial
    monkeypatch.setattr(process, "on_dial", lambda endpoint: (dialed.append(endpoint), dial(endpoint)))
    for _ in range(30):
        cluster.run(seconds=1)
        assert cluster.host(learner).tree.learner.siblings._alone_rounds < ALONE_ROUNDS_MIN
    hellos = [dialed.count(cluster.process(node).endpoint) for node in siblings]
    assert min(hellos) > 0
    assert sum(hellos) <= hellos_max


def parent_links(cluster, node):
    return cluster.host(node).tree.learner._links.values()


@pytest.mark.parametrize("voter_seeds", [(), (1, 2, 3)])
@pytest.mark.parametrize("reaches_sibling", [False, True])
def test_behind_a_firewall_a_watch_leaves_its_cut_off_learner_soon_after_a_long_outage(voter_seeds, reaches_sibling):
    cluster = tree(2)
    (client,), watchers = fleet_at_learners(cluster, 1, voter_seeds, is_firewalled=True)
    cluster.crash(*VOTERS)
    cluster.run(seconds=60)
    (learner,) = connections(cluster, client)
    if reaches_sibling:
        cluster.world.cut(both_ways([learner], VOTERS))
    else:
        cluster.isolate(learner)
    cluster.restart(*VOTERS)
    await_next_change(cluster, watchers, 20)
